"""A low-level Nacos gRPC client. It sends nothing automatically, so tests control every message."""

import asyncio
import contextlib
import json

import grpc
import grpc.aio
from tests.support.timeouts import TIMEOUT

from rollbook_common.nacos import payload
from rollbook_common.nacos.payload import Payload


def encode_nacos_message(kind, client_ip="", **body):
    """Encode a Nacos payload with a JSON body."""
    return payload.encode_payload(Payload(kind, json.dumps(body).encode(), client_ip=client_ip))


def decode_nacos_message(data):
    """Decode a Nacos payload into its type and body."""
    found = payload.decode_payload(data)
    return found.type, json.loads(found.body)


def an_instance(port=8080, **fields):
    return {"ip": "10.0.0.1", "port": port, "metadata": {}, **fields}


class RawGrpcClient:
    """One HTTP/2 connection, with at most one stream."""

    def __init__(self, port, host="127.0.0.1", authority=None, options=()):
        # By default, gRPC channels to the same address share a connection.
        where = {"target": f"{host}:{port}", "options": [("grpc.use_local_subchannel_pool", 1), *options]}
        if authority is None:
            self.channel = grpc.aio.insecure_channel(**where)
        else:
            trusted = grpc.ssl_channel_credentials(authority.pem.encode())
            self.channel = grpc.aio.secure_channel(credentials=trusted, **where)
        self._request = self.channel.unary_unary("/Request/request")
        self._streams = self.channel.stream_stream("/BiRequestStream/requestBiStream")
        self.call = None

    async def send(self, data):
        """Send raw bytes as a request, and return the response's type and body."""
        return decode_nacos_message(await self._request(data, timeout=TIMEOUT))

    async def ask(self, kind, **body):
        return await self.send(encode_nacos_message(kind, **body))

    async def about(self, kind, service="orders", **body):
        """Send a request about a service."""
        body = {"namespace": "public", "serviceName": service, "groupName": "DEFAULT_GROUP", **body}
        return await self.ask(kind, **body)

    async def register(self, *ports, service="orders", **fields):
        (port,) = ports
        return await self.about(
            "InstanceRequest", service, type="registerInstance", instance=an_instance(port, **fields)
        )

    async def batch(self, *ports, service="orders"):
        return await self.about(
            "BatchInstanceRequest",
            service,
            type="batchRegisterInstance",
            instances=[an_instance(port) for port in ports],
        )

    async def deregister(self, port=8080, service="orders"):
        return await self.about(
            "InstanceRequest", service, type="deregisterInstance", instance=an_instance(port)
        )

    async def subscribe(self, service="orders", clusters="", *, subscribe=True, first=True):
        """Subscribe or unsubscribe. Unless ``first`` is false, subscribing also consumes the first push."""
        answer = await self.about("SubscribeServiceRequest", service, subscribe=subscribe, clusters=clusters)
        if subscribe and first and answer[0] == "SubscribeServiceResponse":
            info = await self.pushed()
            assert info == answer[1]["serviceInfo"] or not info["hosts"]
        return answer

    async def stream(self):
        """Open a stream without sending a message."""
        call = self._streams()
        await call.wait_for_connection()
        return call

    async def set_up(self, **fields):
        """Open the stream, send the setup request, and return the server's reply."""
        self.call = await self.stream()
        await self.call.write(encode_nacos_message("ConnectionSetupRequest", abilityTable={}, **fields))
        return await self.hear()

    async def hear(self, kind=None):
        """Return the type and body of the next message on the stream."""
        async with asyncio.timeout(TIMEOUT):
            data = await self.call.read()
        assert data is not grpc.aio.EOF, "the stream has ended"
        found = decode_nacos_message(data)
        assert kind is None or found[0] == kind, found
        return found

    async def say(self, kind, **body):
        await self.call.write(encode_nacos_message(kind, **body))

    async def pushed(self, *, acknowledge=True):
        """Return the ``serviceInfo`` of the next push, acknowledging the push by default."""
        _, body = await self.hear("NotifySubscriberRequest")
        if acknowledge:
            await self.acknowledge(body["requestId"])
        return body["serviceInfo"]

    async def acknowledge(self, request_id):
        await self.say("NotifySubscriberResponse", requestId=request_id, resultCode=200, errorCode=0)

    async def keep_alive(self):
        """Send health checks until the connection ends, because the registry disconnects idle clients."""
        with contextlib.suppress(grpc.aio.AioRpcError, grpc.aio.UsageError):
            while True:
                await asyncio.sleep(3)
                await self.ask("HealthCheckRequest")

    async def over(self):
        """Wait until the stream ends, and return its status."""
        async with asyncio.timeout(TIMEOUT):
            with contextlib.suppress(grpc.aio.AioRpcError):
                while await self.call.read() is not grpc.aio.EOF:
                    pass
            return await self.call.code()

    async def close(self):
        await self.channel.close()
        self.call = None  # gRPC keeps the connection open for as long as a call object exists.


@contextlib.asynccontextmanager
async def connected(port, authority=None, *, options=(), **fields):
    """Yield a client that has completed connection setup. Passing a CA enables TLS."""
    raw = RawGrpcClient(port, authority=authority, options=options)
    try:
        await raw.set_up(**fields)
        yield raw
    finally:
        await raw.close()


def ports(info):
    return sorted(host["port"] for host in info["hosts"])

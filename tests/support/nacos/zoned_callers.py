"""Hundreds of relayed Spring callers, which reach the registry's handlers without sockets or sidecars."""

import asyncio
import time

from tests.support.nacos.grpc_client import decode_nacos_message
from tests.support.nacos.shop import JAVA
from tests.support.nacos.zoned_pods import find_uid, make_report, report

from rollbook_common.grpc.compressed_message import CompressedMessage
from rollbook_common.nacos import messages
from rollbook_registry.api.nacos.grpc.client_state import GrpcPeer, NacosConnection
from rollbook_registry.api.nacos.grpc.instance_handlers import NamingRequestHandlers
from rollbook_registry.api.nacos.grpc.list_pushes import PushId
from rollbook_registry.api.nacos.relayed_pods import RelayedPod
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT


def decode_list(message):
    data = message.decompress() if isinstance(message, CompressedMessage) else message
    return decode_nacos_message(data)[1]["serviceInfo"]


class ZonedCaller:
    """The stream of one caller, which records its pushes and acknowledges them."""

    is_writing, accepts_gzip = False, True

    def __init__(self, context, ip):
        self._context, self.pushes = context, []
        pod = RelayedPod(find_uid(ip), "web", ip, None, context.relayed_pods, runs_spring=True)
        peer = GrpcPeer(ip, 1, JAVA, pod=pod)
        self.connection = NacosConnection(context, id_=ip, peer=peer, stream=self, clock=time.monotonic)

    def send_payload(self, data):
        self.pushes.append(data)
        ((key, subscription),) = self.connection._subscribers[""].subscriptions.items()
        revision = self._context.registry.subscriptions.format_revision(subscription.sent_version)
        push_id = str(PushId(revision, key, ""))
        asyncio.get_running_loop().call_soon(self.connection.handle_push_response, push_id)

    async def subscribe(self):
        """Subscribe to ``orders``, and return the encoded response."""
        request = messages.SubscribeRequest(
            namespace="public", service_name="orders", group_name="DEFAULT_GROUP", subscribe=True
        )
        handlers = NamingRequestHandlers(self._context)
        response = await handlers.handle_subscribe_request(self.connection, UNRESTRICTED_CLIENT, request)
        return response if isinstance(response, bytes) else messages.encode_message(response)


async def add_zoned_callers(shop, zones):
    """Report one pod of the workload ``web`` for each character in ``zones``, and return their streams."""
    ips = [f"10.1.{n // 250}.{n % 250 + 1}" for n in range(len(zones))]
    await report(shop.operator, *(make_report(ip, "web", z) for ip, z in zip(ips, zones, strict=True)))
    return [ZonedCaller(shop.registry.server.nacos_context, ip) for ip in ips]

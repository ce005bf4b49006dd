"""The throughput and latency of durable writes with three replicas and a three-member etcd cluster.

For throughput, clients register persistent instances with one replica, each with one request in flight. For
latency, an override is written to one replica and timed until it reaches a subscriber on another. The
baseline sends the same transactions directly to etcd. All servers share one core and one disk.
"""

import asyncio
import json
import time
from functools import partial
from itertools import count, cycle
from typing import Final

import msgspec

from benchmarks.clients.http_load import HttpLoad, request
from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.etcd import MEMBERS, Etcd
from benchmarks.harness.replicas import COUNT, Replicas
from benchmarks.harness.report import Result, Row, Spread
from benchmarks.registry.push_latency import percentile
from rollbook import protocol
from rollbook.model.records import Check, PersistentInstance
from rollbook_registry.naming.model.record_kinds import Override, OverrideChange, PersistentInstanceChange
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.record_kind import RecordChange
from rollbook_registry.storage.etcd.core import json_codec

WRITERS: Final = (1, 100)
INSTANCES: Final = 1000
"""The writers cycle through this many instances."""

CHANGES: Final = 200
WARM_UP: Final = 20
SERVICE: Final = "orders"
TIMEOUT: Final = 10.0

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


def _registration_request(number: int) -> bytes:
    """Return the request that registers a persistent instance."""
    entry = sample_instances.entry(number, f"stock-{number // sample_instances.PER_SERVICE}")
    body = {
        "ip": entry.ip,
        "port": entry.port,
        "instance_id": entry.instance_id,
        "metadata": entry.metadata,
        "ephemeral": False,
        "check": {"type": "none"},
    }
    return request("POST", f"/services/{entry.service}/instances", json.dumps(body).encode())


def _transaction(change: RecordChange) -> bytes:
    """Return the etcd request that the registry would send for a change."""
    body = json_codec.encode_txn_request([([RECORD_CODEC.encode_record(change)], {})], prefix=b"/limit/")
    return request("POST", json_codec.TXN_PATH, body)


def _etcd_request(number: int) -> bytes:
    entry = msgspec.structs.replace(
        sample_instances.entry(number, f"stock-{number // sample_instances.PER_SERVICE}"), ephemeral=False
    )
    return _transaction(
        PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry, check=Check(type="none")))
    )


class _HttpConnection:
    """An HTTP connection that sends one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def ask(self, request: bytes) -> None:
        """Send a request and wait for the response. Raise `RuntimeError` unless the status is 200."""
        self._writer.write(request)
        head = await self._reader.readuntil(b"\r\n\r\n")
        body = await self._reader.readexactly(int(head.lower().split(b"content-length: ")[1].split(b"\r")[0]))
        if not head.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"expected 200, got {head!r} {body!r}")

    def close(self) -> None:
        self._writer.close()


async def _open_http_connection(port: int) -> _HttpConnection:
    return _HttpConnection(*await asyncio.open_connection("127.0.0.1", port))


class _Subscriber:
    """A subscriber that records when a change arrives."""

    def __init__(self) -> None:
        self.arrived_at = 0.0
        self.changed = asyncio.Event()
        self._socket: WebSocket | None = None

    async def start(self, port: int) -> None:
        self._socket = await connect(port, self._on_message)
        self._socket.write(masked(_encode(protocol.Subscribe(id=1, service=SERVICE))))
        await self.changed.wait()

    def _on_message(self, socket: WebSocket, payload: bytes) -> None:
        now = time.perf_counter()
        answer = _codec.decode_registry_frame(payload)
        if isinstance(answer, protocol.Snapshot | protocol.Delta):
            socket.write(masked(_encode(protocol.Ack(service=SERVICE, revision=answer.revision))))
            self.arrived_at = now
            self.changed.set()

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()


async def _measure_notifications(replicas: Replicas, etcd: Etcd, options: Options) -> list[Row]:
    """Measure how long an override takes to reach a subscriber on another replica."""
    one, other, _ = replicas.all
    await sample_instances.register(one.port, range(1), SERVICE)
    key = f"{sample_instances.address(0)}:{sample_instances.PORT}:DEFAULT"
    entry = sample_instances.entry(0, SERVICE)
    subscriber, ours, limit = (
        _Subscriber(),
        await _open_http_connection(one.port),
        await _open_http_connection(etcd.members[0].port),
    )
    found: list[list[float]] = []
    bare: list[list[float]] = []
    async with asyncio.timeout(TIMEOUT):
        await subscriber.start(other.session_port)
    weights = count(2)
    for round_ in range(options.rounds + 1):
        found.append([])
        bare.append([])
        for _ in range(CHANGES // options.rounds if round_ else WARM_UP):
            weight = next(weights)
            body = json.dumps({"weight": weight}).encode()
            subscriber.changed.clear()
            began = time.perf_counter()
            async with asyncio.timeout(TIMEOUT):
                await ours.ask(request("PUT", f"/services/{SERVICE}/instances/{key}/override", body))
                await subscriber.changed.wait()
            found[-1].append((subscriber.arrived_at - began) * 1000)
            override = Override(weight=weight, at=time.time())
            began = time.perf_counter()
            await limit.ask(_transaction(OverrideChange(entry.ref, override)))
            bare[-1].append((time.perf_counter() - began) * 1000)
    for end in (subscriber, ours, limit):
        end.close()
    return [
        Row(
            name=f"an override until another replica's subscriber has it: {name}",
            unit="ms",
            ours=Spread(tuple(percentile(r, share) for r in found[1:])),
            limit=Spread(tuple(percentile(r, share) for r in bare[1:])),
        )
        for name, share in (("p50", 0.5), ("p99", 0.99))
    ]


async def run(options: Options) -> Result:
    ours = [_registration_request(n) for n in range(INSTANCES)]
    theirs = [_etcd_request(n) for n in range(INSTANCES)]
    rows = []
    with (
        Etcd() as etcd,
        Replicas({**sample_instances.LONG_TIMEOUTS, "ROLLBOOK_ETCD_ENDPOINTS": etcd.endpoints}) as replicas,
    ):
        replica, member = replicas.all[0], etcd.members[0]
        rows += [
            await compare(
                f"persistent instances, {writers} at a time",
                Side(replica, partial(HttpLoad, replica.port, cycle(ours), 201, connections=writers)),
                Side(member, partial(HttpLoad, member.port, cycle(theirs), connections=writers)),
                options,
            )
            for writers in WRITERS
        ]
        rows += await _measure_notifications(replicas, etcd, options)
    return Result(
        rows=rows,
        limit="the same transactions sent directly to etcd; for overrides, the etcd response time",
        notes=[
            f"{COUNT} replicas and {MEMBERS} members on one core and one disk; each commit is flushed",
            f"{CHANGES} overrides, one at a time",
        ],
    )

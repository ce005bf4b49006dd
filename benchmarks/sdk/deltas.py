"""The cost of applying a change to a subscriber's copy of a list."""

import time
from typing import Final

import msgspec

from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread
from rollbook import protocol
from rollbook.model import Instance
from rollbook.model.digest import compute_instance_digest, compute_list_digest, format_digest
from rollbook.model.identifiers import ServiceKey, format_instance_key
from rollbook.service_view import ServiceView

SIZES: Final = (10, 100, 1_000)
CHANGES: Final = 500
SERVICE: Final = ServiceKey("public", "DEFAULT_GROUP", "orders")


def _instance(n: int) -> Instance:
    ip = sample_instances.address(n)
    return Instance(
        key=format_instance_key(ip=ip, port=sample_instances.PORT, cluster="DEFAULT"),
        ip=ip,
        port=sample_instances.PORT,
    )


def _deltas(size: int) -> tuple[float, float]:
    view = ServiceView(SERVICE)
    instances = [_instance(n) for n in range(size)]
    total = compute_list_digest(instances)
    view.apply_snapshot(
        protocol.Snapshot(
            service="orders", revision="b.0", digest=format_digest(total), settled=True, instances=instances
        )
    )
    codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)
    sent = []
    for n in range(CHANGES):
        old = instances[n % size]
        new = instances[n % size] = msgspec.structs.replace(old, weight=float(n + 2))
        total ^= compute_instance_digest(old) ^ compute_instance_digest(new)
        sent.append(
            codec.encode_frame(
                protocol.Delta(
                    service="orders",
                    base=f"b.{n}",
                    revision=f"b.{n + 1}",
                    digest=format_digest(total),
                    put=[new],
                )
            )
        )
    began = time.process_time()
    deltas = [codec.decode_registry_frame(data) for data in sent]
    decoded = time.process_time()
    for delta in deltas:
        if isinstance(delta, protocol.Delta):
            view.apply_delta(delta)
    applied = time.process_time()
    if view.revision != f"b.{CHANGES}":
        raise RuntimeError("not every delta was applied")
    return CHANGES / (applied - decoded), CHANGES / (decoded - began)


async def run(options: Options) -> Result:
    found: dict[int, list[tuple[float, float]]] = {size: [] for size in SIZES}
    for n in range(options.rounds + 1):
        for size, rates in found.items():
            measured = _deltas(size)
            if n:  # the first round warms up
                rates.append(measured)
    return Result(
        rows=[
            Row(
                name=f"delta of one, to a list of {size:,}",
                unit="/s",
                ours=Spread(tuple(ours for ours, _ in rates)),
                limit=Spread(tuple(limit for _, limit in rates)),
            )
            for size, rates in found.items()
        ],
        limit="decoding the frame",
        notes=["rates are per CPU second"],
    )

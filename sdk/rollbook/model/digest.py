"""Digests that let clients and replicas compare instance lists without transferring them.

Digests are part of the wire protocol, so the algorithm must never change. For that reason, a digest does not
include an instance's ``pod_zone``.
"""

from collections.abc import Iterable

import msgspec
import xxhash

from rollbook.model import Instance

_encode_digest_input = msgspec.msgpack.Encoder().encode


def compute_instance_digest(instance: Instance) -> int:
    """Hash an instance using xxh64 with seed 0. The field order is fixed, and metadata is sorted by key."""
    return xxhash.xxh64_intdigest(
        _encode_digest_input(
            (
                instance.key,
                instance.ip,
                instance.port,
                instance.cluster,
                float(instance.weight),
                instance.enabled,
                instance.healthy,
                instance.ready,
                instance.alive,
                instance.unconfirmed,
                instance.ephemeral,
                instance.instance_id,
                instance.owner,
                sorted(instance.metadata.items()),
            )
        )
    )


def compute_list_digest(instances: Iterable[Instance]) -> int:
    """Combine the instance digests with XOR, which allows a list's digest to be updated incrementally."""
    result = 0
    for instance in instances:
        result ^= compute_instance_digest(instance)
    return result


def format_digest(value: int) -> str:
    """Format a digest as 16 hexadecimal digits."""
    return f"{value:016x}"

"""How many bytes a batch of instances adds to the messages that Nacos nodes exchange.

Nacos replicates all instances of a connection in one message whenever any of them changes. The message
contains their JSON in Base64, and the other nodes reject it above 10 MiB and keep their old state.
"""

from typing import Final, NamedTuple

import msgspec

from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_bridge.services.copy_rules import Copies

MAX_SHARED_BYTES: Final = 4 * 2**20
"""The limit for a connection with several services. Smaller messages make each change cheaper for Nacos."""

MAX_SERVICE_BYTES: Final = 8 * 2**20
"""The limit for one service. Splitting it would not help, because subscribers receive it in one message."""

MAX_CONNECTION_BYTES: Final = 9 * 2**20
"""The limit that also applies to temporary batches, such as those of a repair."""

# These cover the field names, the numbers, and the punctuation.
_SERVICE_OVERHEAD: Final = 160
_INSTANCE_OVERHEAD: Final = 200
_BELOW_FOUR_BYTE_LEAD: Final = bytes(range(0xF0))


class BatchSize(NamedTuple):
    entries: int = 0
    size: int = 0


def measure_batch(service: ServiceKey, copies: Copies) -> BatchSize:
    if not copies:
        return BatchSize()
    size = sum(_measure(service, copy) for copy in copies.values())
    return BatchSize(len(copies), _measure_service(service) + size)


def find_excess(service: ServiceKey, copies: Copies, max_entries: int) -> list[Instance]:
    """Return the copies that do not fit into one batch. All replicas choose the same copies."""
    ordered, size = [copies[key] for key in sorted(copies)], _measure_service(service)
    for count, copy in enumerate(ordered):
        size += _measure(service, copy)
        if count == max_entries or size > MAX_SERVICE_BYTES:
            return ordered[count:]
    return []


def _measure_service(service: ServiceKey) -> int:
    return _measure_encoded(service, _SERVICE_OVERHEAD)


def _measure(service: ServiceKey, copy: Instance) -> int:
    # The key approximates the Nacos metadata ID. A push repeats the service name in every instance.
    texts = copy.metadata, copy.instance_id, copy.ip, copy.cluster, copy.key, service.group, service.name
    return _measure_encoded(texts, _INSTANCE_OVERHEAD)


def _measure_encoded(value: object, overhead: int) -> int:
    data = msgspec.json.encode(value)
    # Java escapes a four-byte character, such as an emoji, as a surrogate pair of twelve bytes.
    escapes = 0 if data.isascii() else 8 * len(data.translate(None, _BELOW_FOUR_BYTE_LEAD))
    return (len(data) + escapes + overhead) * 4 // 3

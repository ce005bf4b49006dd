"""Parses ``--peers``, which maps replica ordinals to addresses."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from rollbook.errors import bad_value

MAX_REPLICAS: Final = 15
"""The cluster is kept small because every change is sent to every other replica."""

PEERS_FORMAT: Final = (
    "a comma-separated list with ordinal=host:port for every replica (0=a:7848,1=b:7848,2=c:7848), or an "
    "address pattern combined with --replicas (rollbook-{ordinal}.peers:7848)"
)

_ORDINAL_PLACEHOLDER: Final = "{ordinal}"
_PEER_PATTERN = re.compile(r"(?P<ordinal>[0-9]{1,4})=(?P<where>.+)")
_ADDRESS_PATTERN = re.compile(r"(?P<host>\[[0-9A-Fa-f:.]+\]|[0-9A-Za-z._-]+):(?P<port>[0-9]{1,5})")
_HOST_NAME_PATTERN = re.compile(r"[0-9A-Za-z._-]*?-(?P<ordinal>[0-9]{1,4})")


class PeerAddress(NamedTuple):
    host: str
    port: int


def parse_peer_addresses(text: str, replicas: int) -> Mapping[int, PeerAddress]:
    if _ORDINAL_PLACEHOLDER in text:
        return {
            n: _parse_peer_address(text.replace(_ORDINAL_PLACEHOLDER, str(n)), text) for n in range(replicas)
        }
    found: dict[int, PeerAddress] = {}
    for part in text.split(","):
        listed = _PEER_PATTERN.fullmatch(part.strip())
        if listed is None or int(listed["ordinal"]) in found:
            raise bad_value("--peers", text, PEERS_FORMAT)
        found[int(listed["ordinal"])] = _parse_peer_address(listed["where"], text)
    if len(found) > MAX_REPLICAS:
        raise bad_value("--peers", text, f"a list of at most {MAX_REPLICAS} replicas")
    if replicas not in {1, len(found)}:
        raise bad_value(
            "--replicas", replicas, f"{len(found)} (the number of replicas in --peers), or omitted"
        )
    return found


def _parse_peer_address(address: str, text: str) -> PeerAddress:
    found = _ADDRESS_PATTERN.fullmatch(address.strip())
    if found is None or not 1 <= int(found["port"]) <= 65535:  # noqa: PLR2004
        raise bad_value("--peers", text, PEERS_FORMAT)
    return PeerAddress(found["host"].strip("[]"), int(found["port"]))


def parse_ordinal(host: str) -> int | None:
    """Return the ordinal at the end of a StatefulSet pod's host name, or ``None`` if there is none."""
    found = _HOST_NAME_PATTERN.fullmatch(host.partition(".")[0])
    return int(found["ordinal"]) if found is not None else None

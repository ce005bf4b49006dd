"""What each kind of Nacos client needs so that it never keeps a wrong instance list."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final, NamedTuple

from rollbook.caches import bounded_cache


class Placeholder(StrEnum):
    """The entry that a client receives in place of an empty list, if all instances are offline."""

    NONE = "none"
    DISABLED = "disabled"  # The client accepts any list that is not empty.
    ENABLED = "enabled"  # The client, or its framework, needs an enabled and healthy entry with a weight.


class ClientKind(NamedTuple):
    grpc_placeholder: Placeholder = Placeholder.NONE
    http_placeholder: Placeholder = Placeholder.NONE


_KINDS: Final = {
    # The Node.js client claims to be Java 1.0.0.
    r"Nacos-Java-Client:v1\.0\.0": ClientKind(http_placeholder=Placeholder.DISABLED),
    "Nacos-Go-Client": ClientKind(Placeholder.ENABLED, Placeholder.ENABLED),
    "Nacos-Python-Client": ClientKind(Placeholder.DISABLED),
    "Nacos-Rust-Client": ClientKind(Placeholder.ENABLED),
}
"""The first pattern that matches the start of a user agent applies."""


@bounded_cache(256)
def find_client_kind(user_agent: str) -> ClientKind:
    return next((kind for pattern, kind in _KINDS.items() if re.match(pattern, user_agent)), ClientKind())

"""The gRPC status codes. They are separate from the framing, so that using them does not load it."""

from __future__ import annotations

import enum


class GrpcStatus(enum.IntEnum):
    OK = 0
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14

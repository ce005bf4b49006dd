"""The gRPC status codes, in their own module so that importing them does not load the framing code."""

import enum


class GrpcStatus(enum.IntEnum):
    OK = 0
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14

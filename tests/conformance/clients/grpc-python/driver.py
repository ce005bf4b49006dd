"""A grpcio client that calls each target on standard input. See ../../README.md."""

import functools
import sys

import grpc

connect = functools.cache(grpc.insecure_channel)

for line in sys.stdin:
    target, _, count = line.strip().partition(" ")
    method = connect(target).unary_unary("/shop.Orders/GetName")
    calls = [method.future(b"", timeout=60) for _ in range(int(count or 1))]
    for call in calls:
        if error := call.exception():
            print("error", error.code().name, repr(error.details()), flush=True)
        else:
            # The response is a short google.protobuf.StringValue: a tag, a length, and the text.
            print("ok", call.result()[2:].decode(), flush=True)

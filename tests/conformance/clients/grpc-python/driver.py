"""A grpcio client that makes one call for each target on standard input. See ../../README.md."""

import functools
import sys

import grpc

connect = functools.cache(grpc.insecure_channel)

for line in sys.stdin:
    try:
        response = connect(line.strip()).unary_unary("/shop.Orders/GetName")(b"", timeout=60)
    except grpc.RpcError as error:
        print("error", error.code().name, repr(error.details()), flush=True)
    else:
        # The response is a short google.protobuf.StringValue: a tag, a length, and the text.
        print("ok", response[2:].decode(), flush=True)

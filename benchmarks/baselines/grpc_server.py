"""The baseline for the Nacos gRPC API: a ``grpc.aio`` server that returns or broadcasts a fixed payload.

Run it as ``python -m benchmarks.baselines.grpc_server PORT BYTES``. It implements the same two methods as
Nacos, but does not parse the messages.
"""

import asyncio
import sys
from typing import Any

import grpc
import grpc.aio
import uvloop


async def serve(port: int, size: int) -> None:
    streams: set[Any] = set()
    push, answer = bytes(size), bytes(64)

    async def request(data: bytes, _: Any) -> bytes:
        if data == b"read":
            return push
        for context in streams:
            asyncio.ensure_future(context.write(push))  # noqa: RUF006  # the stream keeps a reference
        return answer

    async def stream(_: Any, context: Any) -> None:
        streams.add(context)
        try:
            while await context.read() is not grpc.aio.EOF:
                pass
        finally:
            streams.discard(context)

    server = grpc.aio.server(options=(("grpc.so_reuseport", 0),))
    server.add_generic_rpc_handlers(
        (
            grpc.method_handlers_generic_handler(
                "Request", {"request": grpc.unary_unary_rpc_method_handler(request)}
            ),
            grpc.method_handlers_generic_handler(
                "BiRequestStream", {"requestBiStream": grpc.stream_stream_rpc_method_handler(stream)}
            ),
        )
    )
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), int(sys.argv[2])))

"""A gRPC server for the xDS clients: ``server.py HOST DELAY PORT...``. See ../../README.md.

Each port responds with its own address after DELAY seconds. On SIGTERM the process exits without finishing
its calls, so they fail unless the clients have already stopped sending any.
"""

import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

host, delay, *ports = sys.argv[1:]


def serve(port):
    def get_name(_request, _context):
        time.sleep(float(delay))
        return bytes([0x0A, len(address)]) + address.encode()  # a google.protobuf.StringValue

    methods = {"GetName": grpc.unary_unary_rpc_method_handler(get_name)}
    handler = grpc.method_handlers_generic_handler("shop.Orders", methods)
    server = grpc.server(ThreadPoolExecutor(8), [handler], options=[("grpc.so_reuseport", 0)])
    address = f"{host}:{server.add_insecure_port(f'{host}:{port}')}"
    server.start()
    print(address, flush=True)
    return server


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
servers = [serve(port) for port in ports]
servers[0].wait_for_termination()

"""A gRPC server that responds to every call with its name. Usage: server.py NAME PORT."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

name, port = sys.argv[1:]
hello = grpc.unary_unary_rpc_method_handler(lambda _request, _context: name.encode())
handler = grpc.method_handlers_generic_handler("demo.Greeter", {"Hello": hello})
server = grpc.server(ThreadPoolExecutor(), [handler])
server.add_insecure_port(f"127.0.0.1:{port}")
server.start()
server.wait_for_termination()

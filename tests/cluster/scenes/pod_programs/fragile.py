"""Runs in a pod: an application that exits when its configuration is invalid.

It first fails its health check and keeps serving for a few seconds, as a server that shuts down gracefully
does. No registry can save the requests that are in flight when a process dies without warning.
"""

import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CONFIG = Path("/etc/rollbook/configs/app.yaml")
SHUTDOWN_SECONDS = 10
is_failing = False


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond(500 if is_failing else 200)

    def do_POST(self):
        self.respond(200)

    def respond(self, status):
        body = os.environ["POD_IP"].encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def is_config_valid():
    try:
        content = CONFIG.read_text()
    except FileNotFoundError:  # The files are being replaced.
        return True
    return "pool: 0" not in content


if is_config_valid():
    server = ThreadingHTTPServer(("", 8080), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while is_config_valid():
        time.sleep(0.2)
    is_failing = True
    time.sleep(SHUTDOWN_SECONDS)
raise SystemExit("the pool must not be empty")

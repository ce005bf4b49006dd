"""Runs in a pod: an application that reads its configuration only when it starts, and serves it.

It exits if the pool is empty. After a POST, it returns 500 until it restarts, to simulate a delayed failure.
"""

from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

CONTENT = Path("/etc/rollbook/configs/app.yaml").read_bytes()
status = 200


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(CONTENT)

    def do_POST(self):
        global status  # noqa: PLW0603
        self.do_GET()
        status = 500

    def log_message(self, *_):
        pass


if b"pool: 0" in CONTENT:
    raise SystemExit("the pool must not be empty")
HTTPServer(("", 8080), Handler).serve_forever()

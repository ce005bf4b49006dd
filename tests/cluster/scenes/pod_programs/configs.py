"""A pod application that logs changes to its configuration files and each reload notification."""

import json
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

FILES = Path("/etc/rollbook/configs")


def read_files():
    return {path.name: path.read_text() for path in FILES.iterdir() if not path.name.startswith(".")}


def log_json(event, files):
    # Use a single write so that output from the two threads is not interleaved.
    line = json.dumps({"t": time.time(), "event": event, "files": files}) + "\n"
    os.write(1, line.encode())


class Reload(BaseHTTPRequestHandler):
    def do_POST(self):
        log_json("notified", read_files())
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


log_json("start", last := read_files())
threading.Thread(target=HTTPServer(("127.0.0.1", 8080), Reload).serve_forever, daemon=True).start()
while True:
    time.sleep(0.005)
    try:
        files = read_files()
    except FileNotFoundError:  # The files are being replaced.
        continue
    if files != last:
        log_json("change", last := files)

"""Watches directories with inotify. It runs in a pod, and the unit tests import it.

In a pod, it watches `/rollbook` and `/configmap`, and it answers each GET request with what it has seen in
them since the previous request. `GET /hold` opens one of Rollbook's files, and `GET /release` closes all
such descriptors.
"""

import ctypes
import json
import os
import re
import struct
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

EVENTS = {
    0x2: "MODIFY",
    0x4: "ATTRIB",
    0x8: "CLOSE_WRITE",
    0x40: "MOVED_FROM",
    0x80: "MOVED_TO",
    0x100: "CREATE",
    0x200: "DELETE",
    0x400: "DELETE_SELF",
    0x800: "MOVE_SELF",
}
HEADER = struct.Struct("iIII")
HELD = []
LIBC = ctypes.CDLL(None, use_errno=True)


def hide_timestamps(text):
    return re.sub(r"\.\.\d{4}(_\d\d){5}\.\d+", "..GENERATION", text)


class Watch:
    """An inotify watch that is renewed each time its events are read, as a program that reloads would do."""

    def __init__(self, path):
        self._path = path
        self._descriptor = LIBC.inotify_init1(os.O_NONBLOCK)
        self.read()

    def read(self):
        try:
            data = os.read(self._descriptor, 1 << 20)
        except BlockingIOError:
            data = b""
        events = []
        while data:
            _, mask, _, size = HEADER.unpack_from(data)
            name = hide_timestamps(data[HEADER.size : HEADER.size + size].rstrip(b"\0").decode())
            events += [f"{event} {name}".strip() for bit, event in EVENTS.items() if mask & bit]
            data = data[HEADER.size + size :]
        assert LIBC.inotify_add_watch(self._descriptor, os.fsencode(self._path), sum(EVENTS)) > 0
        return events

    def close(self):
        os.close(self._descriptor)


def walk(root):
    """Return the content of every file that a recursive copy would find."""
    paths = [Path(parent, name) for parent, _, names in os.walk(root, followlinks=True) for name in names]
    return {hide_timestamps(str(path.relative_to(root))): path.read_text() for path in paths}


class Report(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/hold":
            HELD.append(Path("/rollbook/app.yaml").open())  # noqa: SIM115
            report = HELD[-1].read(8)
        elif self.path == "/release":
            report = HELD.clear()
        else:
            report = {
                root: {"files": walk(root), "events": {name: each.read() for name, each in watches.items()}}
                for root, watches in WATCHES.items()
            }
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(report).encode())

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    WATCHES = {
        root: {name: Watch(f"{root}/{name}") for name in (".", "app.yaml", "conf", "conf/db.yaml")}
        for root in ("/rollbook", "/configmap")
    }
    HTTPServer(("", 8080), Report).serve_forever()

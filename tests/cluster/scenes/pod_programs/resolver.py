"""Runs in a pod: ``resolver.py A|AAAA|SRV NAME`` prints the records from cluster DNS as a JSON list.

The C library cannot look up SRV records, and the test images contain no DNS library.
"""

import json
import re
import socket
import struct
import sys
from pathlib import Path

SRV, INTERNET = 33, 1


def resolve_addresses(name, family):
    try:
        return {found[4][0] for found in socket.getaddrinfo(name, None, family)}
    except socket.gaierror:
        return set()


def read_name(message, at):
    """Return a possibly compressed name and the offset that follows it."""
    size = message[at]
    if size == 0:
        return "", at + 1
    if size >= 0xC0:
        return read_name(message, (size & 0x3F) << 8 | message[at + 1])[0], at + 2
    rest, end = read_name(message, at + 1 + size)
    return f"{message[at + 1 : at + 1 + size].decode()}.{rest}", end


def resolve_srv(name):
    """Yield ``ADDRESS:PORT`` for each SRV record, after resolving its target."""
    server = re.search(r"^nameserver (\S+)", Path("/etc/resolv.conf").read_text(), re.MULTILINE)[1]
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack("!6H", 1, 0x0100, 1, 0, 0, 0) + labels + struct.pack("!2H", SRV, INTERNET)
    with (
        socket.create_connection((server, 53), timeout=30) as connection,
        connection.makefile("rb") as reader,
    ):
        connection.sendall(struct.pack("!H", len(query)) + query)
        message = reader.read(int.from_bytes(reader.read(2)))
    at = len(query)
    for _ in range(int.from_bytes(message[6:8])):
        at = read_name(message, at)[1]
        size, port = struct.unpack_from("!8xH4xH", message, at)
        for address in resolve_addresses(read_name(message, at + 16)[0], socket.AF_INET):
            yield f"{address}:{port}"
        at += 10 + size


kind, name = sys.argv[1:]
families = {"A": socket.AF_INET, "AAAA": socket.AF_INET6}
print(json.dumps(sorted(resolve_srv(name) if kind == "SRV" else resolve_addresses(name, families[kind]))))

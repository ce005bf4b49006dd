"""Sample instances for benchmarks, and the HTTP requests that register and renew them."""

import json
from typing import Final

from benchmarks.clients.http_load import HttpLoad, request
from rollbook import Entry

LONG_TIMEOUTS: Final = {"ROLLBOOK_UNHEALTHY_AFTER": "10m", "ROLLBOOK_REMOVE_AFTER": "10m"}
"""Keeps instances from expiring while the baseline is measured and no heartbeats are sent."""

PORT: Final = 8080
PER_SERVICE: Final = 10
METADATA: Final = {"version": "1.4.2", "zone": "eu-1a"}


def address(number: int) -> str:
    return f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


def service(number: int) -> str:
    """Return the service of the nth instance. Each service has ten instances."""
    return f"orders-{number // PER_SERVICE}"


def entry(number: int, service: str) -> Entry:
    """Return the nth instance as an entry that a session can register."""
    return Entry(
        service=service, ip=address(number), port=PORT, instance_id=f"{service}-{number}", metadata=METADATA
    )


def registration(number: int, service: str = "") -> bytes:
    """Return a registration request for the nth instance. By default, each service gets ten instances."""
    name = service or f"orders-{number // PER_SERVICE}"
    body = {"ip": address(number), "port": PORT, "instance_id": f"{name}-{number}", "metadata": METADATA}
    return request("POST", f"/services/{name}/instances", json.dumps(body).encode())


def heartbeat(number: int) -> bytes:
    """Return a heartbeat request without a body for the nth instance."""
    key = f"{address(number)}:{PORT}:DEFAULT"
    return request("PUT", f"/services/orders-{number // PER_SERVICE}/instances/{key}/beat?term=1")


async def register(port: int, numbers: range, service: str = "") -> None:
    """Register each instance once."""
    ours = [registration(n, service) for n in numbers]
    await HttpLoad(port, iter(ours), 201).until(len(ours))

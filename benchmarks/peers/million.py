"""Registers a million services with one instance each, and then looks up random services.

The scenario follows the capacity test that Nacos published for version 2.0. No heartbeats are sent.
To expose periodic pauses, the benchmark scrapes the metrics once during the lookups and makes Rollbook run a
full garbage collection at least once a minute.
"""

import asyncio
import random
import time
from collections.abc import Iterator
from typing import Final

from benchmarks.clients.http_load import HttpLoad, get
from benchmarks.peers.requests import Requests

SETTINGS: Final = {
    "ROLLBOOK_COLLECT_INTERVAL": "25s",  # under load, a full collection runs every 50 seconds
    "ROLLBOOK_MAX_INSTANCES": "2000000",
    "ROLLBOOK_MAX_SERVICES": "2000000",
    "ROLLBOOK_MAX_METADATA_BYTES": str(4 * 1024**3),
}
CONNECTIONS: Final = 8


def name_service(number: int) -> str:
    return f"orders-{number:07}"


def look_up_oldest(port: int) -> bytes:
    return get(port, f"/nacos/v1/ns/instance/list?serviceName={name_service(0)}")


async def register_services(port: int, requests: Iterator[bytes], *, seconds: float) -> int:
    """Send the registrations until the time is up, and return how many were sent.

    r-nacos slows down as its catalog grows, so it may never finish on a slow machine.
    """
    deadline, sent = time.perf_counter() + seconds, 0

    def count_requests() -> Iterator[bytes]:
        nonlocal sent
        for request in requests:
            sent += 1
            yield request
            if time.perf_counter() >= deadline:
                return

    load = HttpLoad(port, count_requests())
    try:
        await load.start()
        async with asyncio.timeout(seconds + 60):
            while load.done() < sent:
                await asyncio.sleep(0.1)
    finally:
        await load.stop()
    return sent


async def find_longest_lookup(port: int, work: asyncio.Task[int]) -> float:
    """Look up a service 20 times per second until ``work`` is done, and return the longest duration."""
    longest = 0.0
    while not work.done():
        began = time.perf_counter()
        await asyncio.to_thread(look_up_oldest, port)
        longest = max(longest, time.perf_counter() - began)
        await asyncio.wait([work], timeout=0.05)
    return longest


async def look_up_services(port: int, requests: Requests, *, services: int, seconds: float) -> list[float]:
    """Return the duration of every lookup in seconds."""
    placeholder, rng = name_service(0), random.Random(0)
    head, _, tail = requests.list_instances(placeholder).partition(placeholder.encode())
    durations: list[float] = []
    deadline = time.perf_counter() + seconds
    running = CONNECTIONS

    def time_lookups() -> Iterator[bytes]:
        # A connection takes its next request as soon as it has received the previous response.
        nonlocal running
        while (began := time.perf_counter()) < deadline:
            yield head + name_service(rng.randrange(services)).encode() + tail
            durations.append(time.perf_counter() - began)
        running -= 1

    loads = [HttpLoad(port, time_lookups(), connections=1) for _ in range(CONNECTIONS)]
    try:
        await asyncio.gather(*(load.start() for load in loads))
        async with asyncio.timeout(seconds + 60):
            await asyncio.to_thread(get, port, "/metrics")
            while running:
                await asyncio.sleep(0.1)
                for load in loads:
                    load.done()  # Raises an error if a lookup has failed.
    finally:
        await asyncio.gather(*(load.stop() for load in loads))
    return durations

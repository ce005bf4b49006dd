"""CPU time of listing and searching 2,000 and 20,000 YAML configurations of 2 KB each.

The baseline of each row is the same operation on the smaller catalog, so a ratio of 10 is linear growth.
"""

import random
from collections import defaultdict
from typing import Final

import aiohttp

from benchmarks.clients.http_load import HttpLoad, request
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Registry
from benchmarks.harness.report import Result, Row, Spread

SMALL: Final = 2000
LARGE: Final = 20_000
CONTENT_BYTES: Final = 2000
LISTINGS: Final = 5
"""A small list takes only a few clock ticks, so each result is the mean of several lists."""

SEARCHES: Final = {
    "The first search for a key": "spring.redis.host",
    "The same search again": "spring.redis.host",
    "A search for another key": "SPRING_DATASOURCE_USERNAME",
}
_WORDS: Final = ("order", "user", "pay", "stock", "cart", "ship", "mail", "price", "coupon", "audit", "risk")
_KEYS: Final = ("enabled", "timeout", "retries", "url", "queue-size", "min-idle", "topic", "region", "mode")


def _make_content(number: int) -> bytes:
    rng = random.Random(number)
    text = (
        f"spring:\n  datasource:\n    url: jdbc:mysql://db-{number}.internal:3306/shop\n    username: shop\n"
        f"    password: {rng.getrandbits(64):x}\n  redis:\n    host: cache-{number}.internal\n"
    )
    while len(text) < CONTENT_BYTES:
        first, second = rng.sample(_WORDS, 2)
        text += f"{first}-{second}-{len(text)}:\n  # settings of the {first} {second} client\n"
        for key in rng.sample(_KEYS, 6):
            values = ("true", "false", rng.randrange(10_000), f"http://{first}.internal/api/{second}", first)
            text += f"  {key}: {rng.choice(values)}\n"
    return text.encode()


async def _count_results(http: aiohttp.ClientSession, path: str, field: str, **query: str) -> int:
    """Fetch all pages, and return the number of items in ``field``."""
    found = 0
    while query.get("after") != "":
        async with http.get(path, params=query) as response:
            page = await response.json()
        found, query["after"] = found + len(page[field]), page["next"]
    return found


async def _measure(registry: Registry, count: int) -> dict[str, float]:
    """Return the registry's CPU time for each operation, in milliseconds."""
    times, found = {}, set()
    async with aiohttp.ClientSession(f"http://127.0.0.1:{registry.port}", raise_for_status=True) as http:
        before = registry.cpu_seconds or 0.0
        for _ in range(LISTINGS):
            # These are the requests of `rollbook config list -A`.
            found.add(await _count_results(http, "/configs", "configs", size="1000"))
            await _count_results(http, "/configs", "configs", size="1000", gray="true")
        times["config list -A"] = 1000 * ((registry.cpu_seconds or 0.0) - before) / LISTINGS
        for name, text in SEARCHES.items():
            before = registry.cpu_seconds or 0.0
            found.add(await _count_results(http, "/config-search", "matches", text=text))
            times[name] = 1000 * ((registry.cpu_seconds or 0.0) - before)
    if found != {count}:
        raise RuntimeError(f"expected {count} results, got {found}")
    return times


async def _measure_rounds(count: int, rounds: int) -> dict[str, Spread]:
    times = defaultdict(list)
    with Registry() as registry:
        requests = (request("PUT", f"/configs/{n}.yaml", _make_content(n)) for n in range(count))
        await HttpLoad(registry.port, requests, 201, connections=100).until(count)
        for _ in range(rounds):
            # A restart empties the cache of parsed configurations.
            registry.stop_and_keep_data()
            registry.start()
            registry.wait_ready()
            for name, milliseconds in (await _measure(registry, count)).items():
                times[name].append(milliseconds)
    return {name: Spread(tuple(values)) for name, values in times.items()}


async def run(options: Options) -> Result:
    small, large = [await _measure_rounds(count, options.rounds) for count in (SMALL, LARGE)]
    return Result(
        rows=[Row(name=name, unit="ms", ours=large[name], limit=small[name]) for name in large],
        limit=f"the same operation on {SMALL:,} configurations instead of {LARGE:,}",
        notes=["all configurations match, and every page of results is fetched"],
    )

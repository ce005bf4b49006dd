"""CPU time of a search for a key in 3,000 YAML configurations of 300 lines each.

The baseline is the first search in a new registry, which has to parse the configurations.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import aiohttp

from benchmarks.clients.http_load import HttpLoad, request
from benchmarks.harness.process import Registry
from benchmarks.harness.report import Result, Row, Spread

if TYPE_CHECKING:
    from benchmarks.harness.comparison import Options

CONFIGS: Final = 3000
SEARCHES: Final = {"The same key": "spring.redis.host", "Another key": "SPRING_REDIS_POOL_MAX_ACTIVE"}


def _make_content(number: int) -> bytes:
    routes = "".join(
        f"    - id: service-{number}-{n}\n      uri: lb://backend-{n}\n      predicates:\n"
        f"        - Path=/api/{n}/**\n      filters:\n        - StripPrefix=1\n"
        for n in range(49)
    )
    redis = f"  redis:\n    host: cache-{number}\n    password: p{number}\n    pool:\n      max-active: 8\n"
    return f"spring:\n  routes:\n{routes}{redis}".encode()


async def _measure_search(registry: Registry, text: str) -> float:
    """Fetch all pages of a search, and return the registry's CPU time in milliseconds."""
    before, found, query = registry.cpu_seconds or 0.0, 0, {"text": text}
    async with aiohttp.ClientSession(f"http://127.0.0.1:{registry.port}", raise_for_status=True) as http:
        while query.get("after") != "":
            async with http.get("/config-search", params=query) as response:
                page = await response.json()
            found, query["after"] = found + len(page["matches"]), page["next"]
    if found != CONFIGS:
        raise RuntimeError(f"expected {CONFIGS} matches, got {found}")
    return 1000 * ((registry.cpu_seconds or 0.0) - before)


async def run(options: Options) -> Result:
    first: list[float] = []
    repeated: dict[str, list[float]] = {name: [] for name in SEARCHES}
    for _ in range(options.rounds):
        with Registry() as registry:
            requests = (request("PUT", f"/configs/{n}.yaml", _make_content(n)) for n in range(CONFIGS))
            await HttpLoad(registry.port, requests, 201, connections=100).until(CONFIGS)
            first.append(await _measure_search(registry, SEARCHES["The same key"]))
            for name, text in SEARCHES.items():
                repeated[name].append(await _measure_search(registry, text))
    return Result(
        rows=[
            Row(name=name, unit="ms", ours=Spread(tuple(times)), limit=Spread(tuple(first)))
            for name, times in repeated.items()
        ],
        limit="the first search in the same registry",
        notes=[f"all {CONFIGS:,} configurations match, and every page of results is fetched"],
    )

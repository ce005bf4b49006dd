"""Finds the service for a DNS name. DNS names are case-insensitive, but service names are not.

The sidecar asks the registry for the exact service name before it subscribes, so unknown names never enter
the cache. Lookups are batched, with one request in flight, which limits the load from a flood of queries.
"""

import asyncio
import contextlib
import enum
from typing import Final

import structlog

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey, fold_service_key
from rollbook.protocol import MAX_FOUND_SERVICES
from rollbook_sidecar.discovery.cache import ServiceCache
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot

log = structlog.get_logger("rollbook.sidecar")

BATCH_INTERVAL: Final = 0.02
MAX_REMEMBERED_NAMES: Final = 4096

type Candidates = tuple[ServiceKey, ...]


class Absent(enum.Enum):
    """The result of looking up a name that matches no service that the sidecar can read."""

    UNKNOWN = enum.auto()
    PARENT = enum.auto()  # Services exist below this name, so it must not receive NXDOMAIN.


class ServiceFinder:
    def __init__(self, client: Client, cache: ServiceCache, *, timeout: float) -> None:
        self._client, self._cache, self._timeout = client, cache, timeout
        self._known: dict[Candidates, ServiceKey] = {}
        self._waiting: dict[asyncio.Future[ServiceKey | Problem | Absent], Candidates] = {}
        self._has_waiting = asyncio.Event()
        self._cached_spellings: dict[ServiceKey, ServiceKey] | None = None

    def get_list(self, candidates: Candidates) -> ListSnapshot | None:
        """Return the cached instances. An empty service is a cache miss, because it may have been renamed."""
        service = self._known.get(candidates)
        cached = self._cache.get_cached_service(service) if service else None
        if cached is None or cached.error is not None or not cached.current_snapshot.instances:
            return None
        return cached.snapshot

    async def find_list(self, candidates: Candidates) -> ListSnapshot | Absent:
        """Return the instances of the first candidate that exists.

        Raises:
            Problem: the sidecar cannot determine whether the service exists.
        """
        service = await self._ask_registry(candidates)
        if isinstance(service, Problem):
            service = self._find_in_cache(candidates, service)
        if isinstance(service, Absent):
            return service
        if len(self._known) >= MAX_REMEMBERED_NAMES:
            del self._known[next(iter(self._known))]
        self._known[candidates] = service
        cached = await self._cache.wait_for_initial_list(service)
        is_forbidden = cached.error and cached.error.code == "forbidden"
        return Absent.UNKNOWN if is_forbidden or cached.snapshot is None else cached.snapshot

    async def _ask_registry(self, candidates: Candidates) -> ServiceKey | Problem | Absent:
        result: asyncio.Future[ServiceKey | Problem | Absent] = asyncio.get_running_loop().create_future()
        self._waiting[result] = candidates
        self._has_waiting.set()
        try:
            return await asyncio.wait_for(result, self._timeout)
        except TimeoutError:
            return Problem("registry_unreachable", "the registry has not responded")
        finally:
            self._waiting.pop(result, None)

    def _find_in_cache(self, candidates: Candidates, problem: Problem) -> ServiceKey:
        if self._cached_spellings is None:
            # Looking up a name in the wrong case leaves an empty list in the cache, so prefer the spelling
            # that has the most instances.
            snapshots = sorted(self._cache.list_snapshots(), key=lambda snapshot: len(snapshot.instances))
            self._cached_spellings = {fold_service_key(*each.service): each.service for each in snapshots}
            asyncio.get_running_loop().call_later(0.1, setattr, self, "_cached_spellings", None)
        for candidate in candidates:
            if candidate in self._cached_spellings:
                return self._cached_spellings[candidate]
        raise problem

    async def send_batches(self) -> None:
        while True:
            await self._has_waiting.wait()
            oldest = list(self._waiting)[: MAX_FOUND_SERVICES // 2]  # A name has at most two candidates.
            batch = {result: self._waiting.pop(result) for result in oldest}
            if not self._waiting:
                self._has_waiting.clear()
            found, parents, reason = {}, set(), "no registry is reachable"
            with contextlib.suppress(Problem):
                wanted = {service for candidates in batch.values() for service in candidates}
                done = await self._client._find_services(wanted)  # noqa: SLF001  # internal to Rollbook
                found = _index_by_folded_key(done.services)
                parents = set(done.parents)
                reason = "" if done.complete else "the registry is in initial sync"
            for result, candidates in batch.items():
                if not result.done():
                    absent = Absent.UNKNOWN if parents.isdisjoint(candidates) else Absent.PARENT
                    otherwise = Problem("not_ready", reason) if reason else absent
                    result.set_result(next((found[c] for c in candidates if c in found), otherwise))
            await asyncio.sleep(BATCH_INTERVAL)


def _index_by_folded_key(services: tuple[tuple[str, str, str], ...]) -> dict[ServiceKey, ServiceKey]:
    """Index services by case-folded key. If names differ only in case, the lowercase one takes precedence."""
    found: dict[ServiceKey, ServiceKey] = {}
    for service in sorted(map(ServiceKey._make, services)):
        folded = fold_service_key(*service)
        if folded in found:
            log.warning(
                "dns_name_ambiguous", served=str(service), hidden=str(found[folded]), remedy="rename one"
            )
        found[folded] = service
    return found

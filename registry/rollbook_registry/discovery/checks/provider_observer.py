"""Observes Nacos and HTTP providers, so that the registry's next pod can tell which of them have stopped.

Observations are meaningful only in comparison with earlier ones. An address that fails a probe may always
have been blocked, and a client that connects from a provider's address may be another process on that host.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pacing import paced
from rollbook_registry.discovery.checks.core.verdict import INCONCLUSIVE_OUTCOMES, ProbeOutcome, ProbeTarget

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from rollbook_registry.discovery.checks.checker import ProbeFunction
    from rollbook_registry.discovery.registry import Registry

PROBE_TIMEOUT: Final = 1.0

ROUND_TIMEOUT: Final = 3.0
"""Maximum seconds for one round of probes."""

Address = tuple[str, int]


class Connection(Protocol):
    """A Nacos gRPC connection."""

    lease_id: LeaseId | None

    @property
    def lasting_name(self) -> str: ...

    @property
    def has_restored_instances(self) -> bool: ...


class ProviderBaseline(msgspec.Struct):
    """The observations that are saved with the copy of the snapshot.

    Attributes:
        clients: For each lease, the name of its client and the number of connections with that name.
        reachable: Addresses that have passed a TCP probe.
    """

    clients: dict[LeaseId, tuple[str, int]] = {}
    reachable: set[Address] = set()


class ProviderObserver:
    """Records the baseline for the next pod, and keeps the ``previous`` baseline for comparison."""

    def __init__(
        self,
        registry: Registry,
        probe: ProbeFunction,
        list_connections: Callable[[], Iterable[Connection]],
        *,
        concurrency: int,
    ) -> None:
        self._registry = registry
        self._probe = probe
        self._concurrency = concurrency
        self._list_connections = list_connections
        self._probe_results: dict[Address, bool] = {}
        self._final: ProviderBaseline | None = None
        self.previous = ProviderBaseline()

    def record_baseline(self) -> ProviderBaseline:
        if self._final is not None:
            return self._final
        connections = [(each.lease_id, each.lasting_name) for each in self._list_connections()]
        counts = Counter(name for _, name in connections)
        # Include the clients of the previous pod that have not registered again yet.
        leases = self._registry.catalog.leases.by_id
        clients = {lease: client for lease, client in self.previous.clients.items() if lease in leases}
        clients.update({lease: (name, counts[name]) for lease, name in connections if lease is not None})
        return ProviderBaseline(clients, {address for address, ok in self._probe_results.items() if ok})

    def freeze_baseline(self) -> None:
        """Record the final baseline. This must run at shutdown, before the clients are disconnected."""
        self._final = self.record_baseline()

    def list_reconnected_leases(self) -> set[LeaseId]:
        """Return the previous pod's leases whose clients are back and have had time to register again.

        Connections with the same name cannot be told apart, so all of them must be back.
        """
        counts = Counter(c.lasting_name for c in self._list_connections() if c.has_restored_instances)
        return {lease for lease, (name, count) in self.previous.clients.items() if counts[name] >= count}

    async def probe_new_instances(self) -> None:
        """Probe the instances that have no result yet, but only in services that have a traffic split."""
        catalog = self._registry.catalog
        addresses: set[Address] = set()
        async for lease in paced(list(catalog.leases.by_id.values())):
            for ref in lease.entries if lease.kind.is_nacos_or_http else ():
                if catalog.durable_records.subscriber_settings(ref.service_key).balancing.split:
                    addresses.add((ref.ip, ref.port))
        results = dict.fromkeys(self.previous.reachable, True) | self._probe_results
        self._probe_results = {address: results[address] for address in addresses & results.keys()}
        self._probe_results |= await self.probe_addresses(addresses - results.keys())

    async def probe_addresses(self, addresses: Iterable[Address]) -> dict[Address, bool]:
        """Return which addresses accept connections. Addresses without a conclusive result are omitted."""
        queue, reachable = iter(addresses), {}

        async def probe_next_addresses() -> None:
            for address in queue:
                result = await self._probe(ProbeTarget("tcp", *address), timeout=PROBE_TIMEOUT)
                if result.outcome not in INCONCLUSIVE_OUTCOMES | {ProbeOutcome.FORBIDDEN}:
                    reachable[address] = result.outcome is ProbeOutcome.PASSED

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ROUND_TIMEOUT):
                workers = [probe_next_addresses() for _ in range(self._concurrency)]
                await asyncio.gather(*workers, return_exceptions=True)
        return reachable

"""Detects whether only this replica has lost access to etcd, or etcd is down for all replicas.

A replica cannot distinguish these cases on its own. In an outage, every replica should serve its last known
records. A replica that alone has lost etcd must stop, because it would serve old content and accept revoked
credentials.

A peer with a higher revision does not settle the question, because replicas can stop at slightly different
revisions when etcd goes down. A replica that lags therefore asks for a *witness*: a peer that reaches etcd
after it has received the request. The replica is *outdated* if it still lags some time after that. It stays
outdated until it has confirmed with etcd that it is current, even if etcd then goes down for everyone.

The opposite case also occurs. If etcd has lost its data, a replica that starts without a local copy is
current but empty. It counts as outdated for as long as a peer has the records, because it would tell clients
that their configurations are gone, and its first write would make the peers discard their copies too.

A replica that has no records at all, because it started without a local copy during an outage, leaves service
only if a peer has records. Otherwise, service discovery would stop along with etcd.

The requests and their answers travel in pings.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from rollbook_registry.replication.core.membership import Membership
from rollbook_registry.replication.core.messages import StoreReport
from rollbook_registry.replication.core.store_comparison import StoreComparison
from rollbook_registry.runtime.availability import Availability, OutOfService
from rollbook_registry.storage.core.interface import StorePosition

ASK_AFTER: Final = 0.5
"""Seconds for which a lag is normal, because the replicas receive each commit at slightly different times."""

CATCH_UP_TIME: Final = 3.0
"""Seconds to catch up once a witness has reached etcd. This is enough to switch to another etcd member."""


@dataclass
class _Lag:
    """A revision that a peer has and this replica lacks, or ``None`` if etcd was restored or replaced."""

    revision: int | None
    since: float
    request: int = 0
    witnessed_at: float | None = None


class StoreLag:
    """One replica's side of the witness exchange. The caller must probe etcd whenever `needs_probe` is true.

    Attributes:
        read_position: Returns this replica's position in etcd, or ``None`` if it does not use etcd.
        availability: Where this class records its reasons for taking the replica out of service.
        is_moving: Whether this replica uses a different store from its peers on purpose.
    """

    def __init__(self, membership: Membership, rng: random.Random) -> None:
        self._membership = membership
        self._rng = rng
        self.read_position: Callable[[], StorePosition | None] = lambda: None
        self.availability = Availability()
        self.is_moving = False
        self._comparison = StoreComparison()
        self._has_missed_writes = False
        self._lacks_records = False
        self._lag: _Lag | None = None
        self._witnessed: list[int] = []
        self._outdated_peers: set[int] = set()
        self._has_loaded = False

    def find_reason_not_to_serve(self, now: float) -> OutOfService | None:
        # A replica that has started from its local copy may be arbitrarily far behind. It waits for a
        # possible witness before it serves anyone.
        is_waiting = self._lag is not None and not self._has_loaded and now - self._lag.since < CATCH_UP_TIME
        return self.availability.store_reason or (OutOfService.BEHIND_STORE if is_waiting else None)

    def make_report(self) -> StoreReport | None:
        position = self.read_position()
        if position is None and self.availability.store_reason is None:
            return None
        return StoreReport(
            **(position._asdict() if position is not None else {"is_unknown": True}),
            request=self._lag.request if self._lag is not None else 0,
            witnessed=self._witnessed,
            is_outdated=self.availability.store_reason is not None,
            reason=self.availability.store_reason or "",
            has_agreed=self._comparison.has_agreed,
            outdated_peers=sorted(self._outdated_peers),
        )

    def update_lag(self, now: float) -> None:
        """Compare this replica with its peers. Call this after each ping, and periodically."""
        own, reports = self.read_position(), self._collect_reports(now)
        must_yield = self._comparison.must_yield(own, reports.values(), now) and not self.is_moving
        self.availability.set_reason(OutOfService.OTHER_STORE, applies=must_yield)
        if own is None:
            return
        self._has_loaded |= bool(own.cluster)
        # Revisions under another prefix say nothing about this replica's records.
        reports = {ordinal: r for ordinal, r in reports.items() if r.prefix in {"", own.prefix}}
        has_no_records = own.is_unknown and any(not report.is_unknown for report in reports.values())
        self.availability.set_reason(OutOfService.NO_RECORDS, applies=has_no_records)

        # An outdated replica forgets its state when it restarts, so its peers remember it.
        for ordinal, report in reports.items():
            if report.is_outdated and report.reason == OutOfService.BEHIND_STORE:
                self._outdated_peers.add(ordinal)
            elif report.cluster and not report.failure:
                self._outdated_peers.discard(ordinal)
        if not self._has_loaded and any(
            self._membership.ordinal in r.outdated_peers for r in reports.values()
        ):
            self._has_missed_writes = True

        self._lacks_records = not own.has_records and any(
            r.is_lost and r.has_records for r in reports.values()
        )
        if self._has_missed_writes:
            self._lag = None
        else:
            self._follow_lag(own, list(reports.values()), now)
        self._announce_change()

    def _follow_lag(self, own: StorePosition, reports: list[StoreReport], now: float) -> None:
        # Step 1: Follow one revision at a time, so that a busy replica that keeps up never counts as lagging.
        lag, has_diverged = self._lag, any(_has_diverged(own, report) for report in reports)
        if lag is not None and (not has_diverged if lag.revision is None else own.revision >= lag.revision):
            lag = None
        if lag is None:
            newest = max((r.changed_at for r in reports if _is_comparable(own, r)), default=0)
            if newest > own.revision:
                lag = _Lag(newest, since=now)
            elif has_diverged:
                lag = _Lag(None, since=now)
        self._lag = lag
        if lag is None:
            return

        # Step 2: Ask for a witness. The request is random, so that an old answer cannot match it.
        if not lag.request and now - lag.since >= ASK_AFTER:
            lag.request = self._rng.getrandbits(62) + 1
        if lag.witnessed_at is None and any(lag.request in report.witnessed for report in reports):
            lag.witnessed_at = now

        # Step 3: A witness has reached etcd, so this replica is outdated unless it catches up in time. A
        # replica that has loaded only its local copy gets no grace period.
        if lag.witnessed_at is not None and (now - lag.witnessed_at >= CATCH_UP_TIME or not self._has_loaded):
            self._has_missed_writes, self._lag = True, None

    def list_requests(self, now: float) -> list[int]:
        return [report.request for report in self._collect_reports(now).values() if report.request]

    def needs_probe(self, now: float) -> bool:
        """Return whether this replica has to find out if it is current, for itself or as a witness."""
        is_lagging = self._lag is not None and bool(self._lag.request)
        return (
            self._has_missed_writes or is_lagging or not set(self.list_requests(now)) <= set(self._witnessed)
        )

    def record_success(self, requests: list[int]) -> None:
        """Record a successful probe. ``requests`` is what `list_requests` returned before the probe began."""
        self._witnessed, self._lag, self._has_missed_writes = requests, None, False
        self._announce_change()

    def _announce_change(self) -> None:
        is_outdated = self._has_missed_writes or self._lacks_records
        self.availability.set_reason(OutOfService.BEHIND_STORE, applies=is_outdated)

    def _collect_reports(self, now: float) -> dict[int, StoreReport]:
        membership = self._membership
        heard = (peer for peer in membership.peers.values() if membership.hears_peer(peer.ordinal, now))
        return {peer.ordinal: peer.store for peer in heard if peer.store is not None}


def _is_comparable(own: StorePosition, peer: StoreReport) -> bool:
    """Return whether a higher revision on the peer means newer records, rather than an etcd that is empty."""
    if own.is_lost or not peer.cluster or own.cluster not in {"", peer.cluster}:
        return False
    return peer.has_records or peer.cluster == own.cluster


def _has_diverged(own: StorePosition, peer: StoreReport) -> bool:
    """Return whether the peer seems to follow an etcd that was restored while this replica was cut off."""
    if not own.failure or peer.failure or not peer.has_records:
        return False
    return own.is_lost or peer.cluster != own.cluster or peer.revision < own.changed_at

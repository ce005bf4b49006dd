"""Detects whether only this replica has lost access to etcd, or etcd is down for all replicas.

A replica cannot distinguish these cases on its own. In an outage, every replica should serve its last known
records. A replica that alone has lost etcd must stop, because it would serve old content and accept revoked
credentials.

A peer with a higher revision does not settle the question, because replicas can stop at slightly different
revisions when etcd goes down. A replica that lags therefore asks for a *witness*: a peer that reaches etcd
after it has received the request. The replica is *outdated* if it still lags some time after that. It stays
outdated until it has confirmed with etcd that it is current, even if etcd then goes down for everyone.

The requests and their answers travel in pings. Older replicas send neither, so they are never witnesses.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from rollbook_registry.replication.core.messages import StoreReport

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from rollbook_registry.replication.core.membership import Membership
    from rollbook_registry.storage.core.interface import StorePosition

ASK_AFTER: Final = 0.5
"""Seconds for which a lag is normal, because the replicas receive each commit at slightly different times."""

CATCH_UP_TIME: Final = 3.0
"""Seconds to catch up once a witness has reached etcd. This is enough to switch to another etcd member."""


@dataclass
class _Lag:
    """A revision that a peer has and this replica lacks."""

    revision: int
    since: float
    request: int = 0
    witnessed_at: float | None = None


class StoreLag:
    """One replica's side of the exchange. Its owner probes etcd whenever `needs_probe` says so.

    Attributes:
        read_position: Returns this replica's position in etcd, or ``None`` if it has none to compare.
        is_outdated: Whether this replica is known to have missed writes that its peers have.
        on_change: Called as soon as ``is_outdated`` has changed.
    """

    def __init__(self, membership: Membership, rng: random.Random) -> None:
        self._membership = membership
        self._rng = rng
        self.read_position: Callable[[], StorePosition | None] = lambda: None
        self.is_outdated = False
        self.on_change: Callable[[], None] = lambda: None
        self._lag: _Lag | None = None
        self._witnessed: list[int] = []
        self._has_loaded = False

    def must_not_serve(self, now: float) -> bool:
        # A replica that has started from its local copy may be arbitrarily far behind. It waits for a
        # possible witness before it serves anyone.
        is_waiting = self._lag is not None and not self._has_loaded and now - self._lag.since < CATCH_UP_TIME
        return self.is_outdated or is_waiting

    def make_report(self) -> StoreReport | None:
        if (position := self.read_position()) is None:
            return None
        return StoreReport(
            cluster=position.cluster,
            revision=position.revision,
            failure=position.failure,
            request=self._lag.request if self._lag is not None else 0,
            witnessed=self._witnessed,
            is_outdated=self.is_outdated,
        )

    def update_lag(self, now: float) -> None:
        """Compare this replica with its peers. Call this after each ping, and periodically."""
        own = self.read_position()
        if own is None or self.is_outdated:
            self._lag = None
            return
        self._has_loaded |= bool(own.cluster)
        reports = self._list_reports(now)

        # Step 1: Follow one revision at a time, so that a busy replica that keeps up never counts as lagging.
        if self._lag is not None and own.revision >= self._lag.revision:
            self._lag = None
        if self._lag is None:
            # Revisions of different etcd clusters are not comparable. The other cluster may even be empty.
            ahead = [r.revision for r in reports if r.cluster and own.cluster in {"", r.cluster}]
            if max(ahead, default=0) <= own.revision:
                return
            self._lag = _Lag(max(ahead), since=now)
        lag = self._lag

        # Step 2: Ask for a witness. The request is random, so that an old answer cannot match it.
        if not lag.request and now - lag.since >= ASK_AFTER:
            lag.request = self._rng.getrandbits(62) + 1
        if lag.witnessed_at is None and any(lag.request in report.witnessed for report in reports):
            lag.witnessed_at = now

        # Step 3: A witness has reached etcd, so this replica is outdated unless it catches up in time. A
        # replica that has loaded only its local copy gets no grace period.
        if lag.witnessed_at is not None and (now - lag.witnessed_at >= CATCH_UP_TIME or not self._has_loaded):
            self.is_outdated, self._lag = True, None
            self.on_change()

    def list_requests(self, now: float) -> list[int]:
        return [report.request for report in self._list_reports(now) if report.request]

    def needs_probe(self, now: float) -> bool:
        """Return whether this replica has to find out if it is current, for itself or as a witness."""
        if self.read_position() is None:
            return False
        is_lagging = self._lag is not None and bool(self._lag.request)
        return self.is_outdated or is_lagging or not set(self.list_requests(now)) <= set(self._witnessed)

    def record_success(self, requests: list[int]) -> None:
        """Record a successful probe. ``requests`` is what `list_requests` returned before the probe began."""
        self._witnessed, self._lag = requests, None
        if self.is_outdated:
            self.is_outdated = False
            self.on_change()

    def _list_reports(self, now: float) -> list[StoreReport]:
        membership = self._membership
        heard = (peer for peer in membership.peers.values() if membership.hears_peer(peer.ordinal, now))
        return [peer.store for peer in heard if peer.store is not None]

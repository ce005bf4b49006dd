"""Protocol instances with one broken rule, which the simulation has to detect."""

from __future__ import annotations

import dataclasses

import msgspec

from rollbook_registry.replication.core.distro import DistroProtocol
from rollbook_registry.replication.core.messages import (
    PODS_ORIGIN,
    PROTOCOL_VERSION,
    RefusalReason,
    ReplicaRank,
)


def _mutation(change):
    def make(**arguments) -> DistroProtocol:
        distro = DistroProtocol(**arguments)
        change(distro)
        return distro

    return make


def _without_pulling_gaps(distro: DistroProtocol) -> None:
    """A lost change is not pulled; later ones are applied anyway."""
    following = distro.anti_entropy
    changed = following.handle_change

    def jump(peer, change, now):
        stream = following.streams.get(peer.ordinal)
        if stream is not None and stream.boot == change.boot and stream.complete:
            stream.seq = max(stream.seq, change.seq - len(change.writes))
        changed(peer, change, now)

    following.handle_change = jump
    pull = following.start_pull

    def only_whole(source, origin, now, *, position=None):
        if position is None:
            pull(source, origin, now)

    following.start_pull = only_whole


def _without_telling_marks(distro: DistroProtocol) -> None:
    """Terminating and fenced pods are not replicated."""
    written = distro.replicate_writes
    distro.replicate_writes = lambda writes, _pods, now: written(writes, [], now)
    pull = distro.anti_entropy.start_pull

    def other(source, origin, now, *, position=None):
        if origin != PODS_ORIGIN or not distro.rank.serves:
            pull(source, origin, now, position=position)

    distro.anti_entropy.start_pull = other


def _resurrecting(distro: DistroProtocol) -> None:
    """Leases of terminating or fenced pods are accepted from peers."""
    catalog = distro._catalog
    replicate = catalog.replicated_writes.apply_lease_writes

    def forgetful(writes, *, origin, now):
        catalog.replicated_writes._pods = type(catalog.pods)()
        try:
            return replicate(writes, origin=origin, now=now)
        finally:
            catalog.replicated_writes._pods = catalog.pods

    catalog.replicated_writes.apply_lease_writes = forgetful


def _hiding_at_once(distro: DistroProtocol) -> None:
    """Orphans are hidden at once."""
    distro.orphans._config = dataclasses.replace(distro._config, orphan_ttl=0.0)


def _hiding_in_a_minority(distro: DistroProtocol) -> None:
    """A single replica counts as a majority."""
    distro.membership.is_majority = lambda _replicas: True


def _trusting_its_disk(distro: DistroProtocol) -> None:
    """A restarted replica is ready at once, without its peers' data."""
    if not distro.rank.serves:
        distro.bootstrap._restore_from_disk(0.0)
        distro.bootstrap._change_rank(ReplicaRank.READY, distro.bootstrap.reason, 0.0)


def _without_its_own_set(distro: DistroProtocol) -> None:
    """A restarted replica does not pull its own leases."""
    distro.anti_entropy.on_own_leases = lambda _part, _now: None
    distro.bootstrap._finish_own_leases = lambda _rank, _now: None


def _keeping_what_a_set_lacks(distro: DistroProtocol) -> None:
    """Leases that a full copy lacks stay."""
    following = distro.anti_entropy
    make = following._make_stream

    def stream(boot, origin):
        made = make(boot, origin)
        finish = made.finish_full_sync

        def keep():
            arrived = made._synced_leases
            made._synced_leases = {*(arrived or ()), *made.copies}
            return finish()

        made.finish_full_sync = keep
        return made

    following._make_stream = stream


def _without_one_step(distro: DistroProtocol) -> None:
    """A peer that only other replicas receive from counts as lost."""
    distro.membership.peers_linked_to = lambda _ordinal, _now: []


def _without_forwarding(distro: DistroProtocol) -> None:
    """Heartbeats of plain HTTP clients are not forwarded."""
    distro.heartbeat_forwarder.send_heartbeat_batches = distro.heartbeat_forwarder._batches.clear


def _without_orphans(distro: DistroProtocol) -> None:
    """Leases of a lost replica are treated as if it were alive."""
    distro._catalog.orphans.mark_replica_lost = lambda _origin, _now: None
    distro.orphans._hide_expired_orphans = lambda _now: None


def _forgetting_operators(distro: DistroProtocol) -> None:
    """Operators' entries of a lost replica are hidden like all others."""
    distro._catalog.orphans.take_over_operators = lambda _origin, _now: None


def _ending_what_is_yielded(distro: DistroProtocol) -> None:
    """A lease that moves to another replica ends."""
    catalog = distro._catalog
    replicate = catalog.replicated_writes.apply_lease_writes

    def end(writes, *, origin, now):
        released = [msgspec.structs.replace(w, reason="released") if w.yielded else w for w in writes]
        return replicate(released, origin=origin, now=now)

    catalog.replicated_writes.apply_lease_writes = end


def _losing_a_write(distro: DistroProtocol) -> None:
    """Some writes are not applied to the catalog."""
    following = distro.anti_entropy
    apply = following._update_catalog
    counter = iter(range(1_000_000))

    def careless(stream, news, now):
        apply(stream, [write for write in news if write is None or next(counter) % 13 != 12], now)

    following._update_catalog = careless


def _losing_content(distro: DistroProtocol) -> None:
    """Some writes only increase the stream's number."""
    following = distro.anti_entropy
    make = following._make_stream
    counter = iter(range(1_000_000))

    def stream(boot, origin):
        made = make(boot, origin)
        take = made._apply_write
        made._apply_write = lambda write: None if next(counter) % 17 == 16 else take(write)
        return made

    following._make_stream = stream


def _taking_any_record(distro: DistroProtocol) -> None:
    """The last record of a lease counts, regardless of its term."""
    catalog = distro._catalog

    def replicate(writes, *, origin, now):
        writes = list(writes)
        for write in writes:
            lease = catalog.get_lease(write.id)
            if lease is not None and write.whole and lease.origin not in {origin, catalog.ordinal}:
                lease.term = 0
                for held in lease.entries.values():
                    held.order = 0
        return real(writes, origin=origin, now=now)

    real = catalog.replicated_writes.apply_lease_writes
    catalog.replicated_writes.apply_lease_writes = replicate


def _believing_hearsay(distro: DistroProtocol) -> None:
    """Two replicas keep a dead one alive by quoting each other."""
    members = distro.membership
    direct = members.linked_ordinals

    def links(now):
        indirect = {o for link in direct(now) for o in members.peers[link].linked_peers}
        return sorted({*direct(now), *indirect} - {members.ordinal})

    members.linked_ordinals = links


def _judging_whom_it_sent_on(distro: DistroProtocol) -> None:
    """An isolated replica removes clients that it has redirected."""
    distro._catalog.orphans.suspend_session_expiry = lambda _now: None


def _without_forbearance(distro: DistroProtocol) -> None:
    """Timeouts of plain HTTP clients do not grow while a replica is unreachable."""
    distro._catalog.expiry.set_http_silence_factor = lambda _times: None


def _refusing_the_next_version(distro: DistroProtocol) -> None:
    """Adjacent protocol versions are refused."""
    refusal = distro._check_hello

    def refused(peer, hello, now):
        return refusal(peer, hello, now) if hello.proto == PROTOCOL_VERSION else RefusalReason.PROTO_TOO_NEW

    distro._check_hello = refused


MUTATIONS = {
    change.__name__[1:]: _mutation(change)
    for change in (
        _without_pulling_gaps,
        _without_telling_marks,
        _resurrecting,
        _hiding_at_once,
        _hiding_in_a_minority,
        _trusting_its_disk,
        _without_its_own_set,
        _keeping_what_a_set_lacks,
        _without_one_step,
        _without_forwarding,
        _without_orphans,
        _forgetting_operators,
        _ending_what_is_yielded,
        _losing_a_write,
        _losing_content,
        _taking_any_record,
        _believing_hearsay,
        _judging_whom_it_sent_on,
        _without_forbearance,
        _refusing_the_next_version,
    )
}

"""Mutations of the replication protocol. Each breaks one rule, which the simulation must detect."""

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
    """Skip over lost changes instead of pulling them."""
    anti_entropy = distro.anti_entropy
    changed = anti_entropy.handle_change

    def jump(peer, change, now):
        stream = anti_entropy.streams.get(peer.ordinal)
        if stream is not None and stream.boot == change.boot and stream.complete:
            stream.seq = max(stream.seq, change.seq - len(change.writes))
        changed(peer, change, now)

    anti_entropy.handle_change = jump
    pull = anti_entropy.start_pull

    def only_whole(source, origin, now, *, position=None):
        if position is None:
            pull(source, origin, now)

    anti_entropy.start_pull = only_whole


def _without_telling_marks(distro: DistroProtocol) -> None:
    """Do not replicate which pods are terminating or fenced."""
    written = distro.replicate_writes
    distro.replicate_writes = lambda writes, _pods, now: written(writes, [], now)
    pull = distro.anti_entropy.start_pull

    def other(source, origin, now, *, position=None):
        if origin != PODS_ORIGIN or not distro.rank.serves:
            pull(source, origin, now, position=position)

    distro.anti_entropy.start_pull = other


def _resurrecting(distro: DistroProtocol) -> None:
    """Accept replicated leases for terminating or fenced pods."""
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
    """Hide orphaned leases immediately."""
    distro.orphans._config = dataclasses.replace(distro._config, orphan_ttl=0.0)


def _hiding_in_a_minority(distro: DistroProtocol) -> None:
    """Treat any number of replicas as a quorum."""
    distro.membership.is_majority = lambda _replicas: True


def _trusting_its_disk(distro: DistroProtocol) -> None:
    """Become ready immediately after a restart, without syncing from peers."""
    if not distro.rank.serves:
        distro.bootstrap._restore_from_disk(0.0)
        distro.bootstrap._change_rank(ReplicaRank.READY, distro.bootstrap.reason, 0.0)


def _without_recovering_own_leases(distro: DistroProtocol) -> None:
    """Do not recover the replica's own leases from its peers after a restart."""
    distro.anti_entropy.on_own_leases = lambda _part, _now: None
    distro.bootstrap._finish_own_leases = lambda _rank, _now: None


def _keeping_leases_missing_from_sync(distro: DistroProtocol) -> None:
    """Keep leases that are missing from a full sync."""
    anti_entropy = distro.anti_entropy
    make = anti_entropy._make_stream

    def stream(boot, origin):
        made = make(boot, origin)
        finish = made.finish_full_sync

        def keep():
            arrived = made._synced_leases
            made._synced_leases = {*(arrived or ()), *made.copies}
            return finish()

        made.finish_full_sync = keep
        return made

    anti_entropy._make_stream = stream


def _ignoring_indirect_links(distro: DistroProtocol) -> None:
    """Treat a peer as lost even if other replicas can still reach it."""
    distro.membership.peers_linked_to = lambda _ordinal, _now: []


def _without_forwarding(distro: DistroProtocol) -> None:
    """Do not forward HTTP heartbeats to the lease's owner."""
    distro.heartbeat_forwarder.send_heartbeat_batches = distro.heartbeat_forwarder._batches.clear


def _without_orphans(distro: DistroProtocol) -> None:
    """Never mark a lost replica's leases as orphaned."""
    distro._catalog.orphans.mark_replica_lost = lambda _origin, _now: None
    distro.orphans._hide_expired_orphans = lambda _now: None


def _forgetting_operators(distro: DistroProtocol) -> None:
    """Hide a lost replica's operator leases instead of taking them over."""
    distro._catalog.orphans.take_over_operators = lambda _origin, _now: None


def _releasing_moved_leases(distro: DistroProtocol) -> None:
    """Release a lease when it moves to another replica."""
    catalog = distro._catalog
    replicate = catalog.replicated_writes.apply_lease_writes

    def end(writes, *, origin, now):
        released = [msgspec.structs.replace(w, reason="released") if w.yielded else w for w in writes]
        return replicate(released, origin=origin, now=now)

    catalog.replicated_writes.apply_lease_writes = end


def _losing_a_write(distro: DistroProtocol) -> None:
    """Drop some writes before they reach the catalog."""
    anti_entropy = distro.anti_entropy
    apply = anti_entropy._update_catalog
    counter = iter(range(1_000_000))

    def careless(stream, news, now):
        apply(stream, [write for write in news if write is None or next(counter) % 13 != 12], now)

    anti_entropy._update_catalog = careless


def _losing_content(distro: DistroProtocol) -> None:
    """Advance the stream's sequence number for some writes without storing them."""
    anti_entropy = distro.anti_entropy
    make = anti_entropy._make_stream
    counter = iter(range(1_000_000))

    def stream(boot, origin):
        made = make(boot, origin)
        take = made._apply_write
        made._apply_write = lambda write: None if next(counter) % 17 == 16 else take(write)
        return made

    anti_entropy._make_stream = stream


def _ignoring_lease_terms(distro: DistroProtocol) -> None:
    """Let the most recently received record of a lease win, regardless of its term."""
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


def _reporting_indirect_links_as_direct(distro: DistroProtocol) -> None:
    """Report indirect links as direct, so that two replicas convince each other that a dead peer is alive."""
    members = distro.membership
    direct = members.linked_ordinals

    def links(now):
        indirect = {o for link in direct(now) for o in members.peers[link].linked_peers}
        return sorted({*direct(now), *indirect} - {members.ordinal})

    members.linked_ordinals = links


def _expiring_redirected_sessions(distro: DistroProtocol) -> None:
    """Let an isolated replica expire the sessions that it has redirected."""
    distro._catalog.orphans.suspend_session_expiry = lambda _now: None


def _without_extending_http_timeouts(distro: DistroProtocol) -> None:
    """Do not extend the timeouts of HTTP clients while a replica is unreachable."""
    distro._catalog.expiry.set_http_silence_factor = lambda _times: None


def _refusing_the_next_version(distro: DistroProtocol) -> None:
    """Reject peers that use an adjacent protocol version."""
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
        _without_recovering_own_leases,
        _keeping_leases_missing_from_sync,
        _ignoring_indirect_links,
        _without_forwarding,
        _without_orphans,
        _forgetting_operators,
        _releasing_moved_leases,
        _losing_a_write,
        _losing_content,
        _ignoring_lease_terms,
        _reporting_indirect_links_as_direct,
        _expiring_redirected_sessions,
        _without_extending_http_timeouts,
        _refusing_the_next_version,
    )
}

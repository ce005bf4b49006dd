"""Implements ``rollbook cluster``, which shows whether the registry's replicas are in sync.

Each replica reports only its own view of the cluster, including digests of its data. The command queries
every replica that it can reach and compares the digests.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

import click

from rollbook_cli.connection.api_client import REPLICA_TIMEOUT, ApiClient
from rollbook_cli.output.formats import output_option, print_result, select_fields
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.cluster_view import ClusterView, MemberView, StreamView
from rollbook_common.program.tables import format_table

_SERVING_RANKS: Final = ("provisional", "ready")


@api_command("cluster")
@output_option
async def show_cluster(api: ApiClient, output: str) -> None:
    """Show whether the registry's replicas are in sync.

    The command gets the list of replicas from the registry that it connects to, and then queries each replica
    on the same port. If a replica is unreachable, for example because you are using port forwarding, its row
    shows what the first registry reports about it.

    Exits with code 1 if any replica is out of service.
    """
    first = await api.fetch_json("/cluster", ClusterView, scoped=False)
    statuses = await fetch_replica_views(api, first)
    print_result(
        output,
        [_select_status_fields(status) for _, status in sorted(statuses.items())],
        lambda: format_cluster_status(statuses, first.ordinal),
    )
    if states := _find_replicas_out_of_service(statuses, first):
        raise click.ClickException(
            "; ".join(f"replica {n} is out of service: {state}" for n, state in sorted(states.items()))
        )


def _find_replicas_out_of_service(statuses: Mapping[int, ClusterView], first: ClusterView) -> dict[int, str]:
    """Return the state of each replica that is not serving.

    For a replica that did not respond, the state is taken from ``first``, the view of the replica that the
    command connected to.
    """
    states = {n: _format_replica_state(status) for n, status in statuses.items() if not status.ready}
    # After a scale-down, a replica still lists the removed peers, which had the highest ordinals.
    configured = sorted([first.ordinal, *(peer.ordinal for peer in first.members)])[: first.replicas]
    for peer in first.members:
        is_serving = peer.heard and peer.rank in _SERVING_RANKS and not (peer.is_outdated or peer.why)
        if peer.ordinal in configured and peer.ordinal not in statuses and not is_serving:
            states[peer.ordinal] = _format_peer_state(peer, first.streams.get(peer.ordinal))
    return states


async def fetch_replica_views(api: ApiClient, first: ClusterView) -> dict[int, ClusterView]:
    """Return ``first`` and the view of each of its peers that responds, by ordinal."""
    peers = [peer for peer in first.members if peer.address]
    answers = await asyncio.gather(*(_fetch_replica_status(api.for_replica(p.address)) for p in peers))
    statuses = {first.ordinal: first}
    for peer, status in zip(peers, answers, strict=True):
        if status is not None and status.ordinal == peer.ordinal:
            statuses[peer.ordinal] = status
    return statuses


def _select_status_fields(status: ClusterView) -> dict[str, Any]:
    return {
        **select_fields(status, "ordinal", "ready", "why", "rank", "majority"),
        "members": [
            select_fields(peer, "ordinal", "address", "heard", "linked", "rank", "behind")
            for peer in status.members
        ],
        "streams": {
            owner: select_fields(stream, "leases", "digest", "complete", "orphaned")
            for owner, stream in status.streams.items()
        },
        "visible": status.visible,
    }


async def _fetch_replica_status(api: ApiClient) -> ClusterView | None:
    try:
        async with asyncio.timeout(REPLICA_TIMEOUT):
            return await api.fetch_json("/cluster", ClusterView, scoped=False)
    except click.ClickException, TimeoutError:
        return None


def format_cluster_status(statuses: Mapping[int, ClusterView], first_ordinal: int) -> str:
    """Format a comparison of the replicas, using the first replica's view of any that did not respond."""
    first = statuses[first_ordinal]
    if not first.members:
        return f"Standalone mode: {'ready' if first.ready else _format_replica_state(first)}"
    peers = {peer.ordinal: peer for peer in first.members}
    ordinals = sorted({first_ordinal, *peers})
    rows = [("REPLICA", "STATE", "QUORUM", "DATA", "LEASES", "BEHIND", "DIGEST")]
    for ordinal in ordinals:
        status = statuses.get(ordinal)
        owned = (status or first).streams.get(ordinal)
        leases = str(owned.leases) if owned is not None else "-"
        if status is None:
            peer = peers[ordinal]
            state, behind = _format_peer_state(peer, owned), peer.behind
            rows.append((str(ordinal), state, "-", peer.rank or "-", leases, str(behind), "-"))
        else:
            state, majority = _format_replica_state(status), "yes" if status.majority else "no"
            behind = sum(p.behind for s in statuses.values() for p in s.members if p.ordinal == ordinal)
            rows.append((str(ordinal), state, majority, status.rank, leases, str(behind), status.visible))
    digests = format_table(_make_digest_rows(statuses, ordinals))
    return "\n\n".join((format_table(rows), digests, _summarize_replicas(statuses, ordinals)))


def _format_replica_state(status: ClusterView) -> str:
    return f"{'ready' if status.ready else 'not ready'} ({status.why})"


def _format_peer_state(peer: MemberView, owned: StreamView | None) -> str:
    if owned is not None and owned.orphaned is not None:
        return f"unreachable for {owned.orphaned:.0f} s"
    if peer.is_outdated or peer.why:
        return f"not ready ({peer.why or 'behind_store'})"
    if peer.heard and peer.rank not in _SERVING_RANKS:
        return "not ready (starting)"
    return "connected" if peer.linked else "one-way connection" if peer.heard else "unreachable"


def _make_digest_rows(statuses: Mapping[int, ClusterView], ordinals: list[int]) -> list[list[str]]:
    rows = [["LEASE OWNER", *(f"DIGEST ON REPLICA {ordinal}" for ordinal in sorted(statuses))]]
    for owner in ordinals:
        copies = [status.streams.get(owner) for _, status in sorted(statuses.items())]
        cells = ["-" if c is None else c.digest + ("" if c.complete else " (syncing)") for c in copies]
        rows.append([str(owner), *cells])
    return rows


def _summarize_replicas(statuses: Mapping[int, ClusterView], ordinals: list[int]) -> str:
    sentences = []
    if len({status.visible for status in statuses.values() if status.ready}) > 1:
        sentences.append(
            "The replicas have different instance lists, which is normal while changes are in flight. "
            "If the difference persists, see docs/guides/high-availability.md."
        )
    elif len(statuses) > 1:
        sentences.append("The replicas' instance lists are in sync.")
    if unreachable := [str(ordinal) for ordinal in ordinals if ordinal not in statuses]:
        sentences.append(f"Replicas that are unreachable from this machine: {', '.join(unreachable)}.")
    return " ".join(sentences)

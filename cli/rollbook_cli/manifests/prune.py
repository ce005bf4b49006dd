"""Deletes the records that are no longer in the manifests, for ``rollbook apply --prune``.

The IDs of the applied records are stored in an inventory (see ``prune_inventory``). A record is kept if
another set or the operator has taken it over.
"""

import click

from rollbook.model.identifiers import check_config_group, check_namespace
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.manifests.changes import Change, plan_changes, write_change, write_changes
from rollbook_cli.manifests.prune_inventory import SET_NAME, PruneSet


def check_prune_options(name: str, *, namespace: str, group: str) -> None:
    if not SET_NAME.fullmatch(name):
        raise click.UsageError(
            f"invalid --prune {name!r}: must be 1 to 100 letters, digits, '_', '.' or '-', starting with a "
            "letter or digit"
        )
    check_namespace(namespace, "--namespace")
    if group not in {".", ".."}:  # These two group names are valid for services but not configurations.
        check_config_group(group, "--group")


async def skip_foreign_records(prune_set: PruneSet, deletions: list[Change]) -> list[Change]:
    """Return the deletions, except for records that another set or the operator has taken over."""
    owners = await prune_set.find_other_owners() if deletions else {}
    remaining = []
    for change in deletions:
        if change.present is not None and change.present.source:
            click.echo(f"{change.identity} kept: it is managed by {change.present.source}")
        elif change.identity in owners:
            click.echo(f"{change.identity} kept: it also belongs to the set {owners[change.identity]}")
        else:
            remaining.append(change)
    return remaining


async def prune_records(api: ApiClient, prune_set: PruneSet, deletions: list[Change]) -> int:
    """Delete records and remove them from the inventory. Return the number of records that were deleted.

    Another set can claim a record at any time, and the registry cannot make a deletion conditional on that.
    The other inventories are therefore checked both before and after, and a record that was claimed in
    between is restored. A set that claims it any later finds it missing and writes it again.
    """
    deletions = await skip_foreign_records(prune_set, deletions)
    await write_changes(api, deletions)
    owners = await prune_set.find_other_owners() if deletions else {}
    claimed = {
        each.identity: each.present.record for each in deletions if each.present and each.identity in owners
    }
    for change in await plan_changes(api, claimed, frozenset()):
        if change.present is None:
            await write_change(api, change)
            click.echo(
                f"{change.identity} restored: the set {owners[change.identity]} has just taken it over"
            )
    await prune_set.remove_gone()
    return len(deletions) - len(claimed)

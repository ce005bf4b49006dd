"""The ``rollbook apply`` command.

The registry has no transactions that span several kinds of records. To make partial results unlikely,
``apply`` validates every change with a dry run and checks the quotas before it writes anything. It writes
only the records that differ, so an interrupted run can be completed by running the command again.

For ``--prune``, the IDs of the applied records are stored in an inventory (see ``inventory``). Records that
are in the inventory but no longer in the manifests are deleted.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

import click
import msgspec

from rollbook.errors import Problem
from rollbook.model.identifiers import check_group, check_namespace
from rollbook_cli.api_client import RefusedError
from rollbook_cli.configs.content import warn_of_syntax_error
from rollbook_cli.configs.diff import format_text_diff
from rollbook_cli.manifests.file_loading import escape_unprintable, read_manifests
from rollbook_cli.manifests.prune_inventory import SET_NAME, PruneSet
from rollbook_cli.manifests.registry_requests import (
    StoredRecord,
    delete_record,
    fetch_records,
    map_in_parallel,
    write_record,
)
from rollbook_cli.manifests.schema import (
    KINDS,
    Configuration,
    ExternalInstance,
    GrayRelease,
    Namespace,
    Record,
    ServicePolicy,
    make_spec,
    record_id,
)
from rollbook_cli.output.yaml_output import format_yaml
from rollbook_cli.subcommand_base import api_command
from rollbook_common.program.wording import format_count

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook_cli.api_client import ApiClient

_PLANNED_FIELDS: Final = ("service", "namespace", "group", "ip", "port", "cluster", "metadata")
"""The instance fields that the quota check needs."""

files_option = click.option(
    "--file",
    "-f",
    "files",
    multiple=True,
    type=click.Path(),
    metavar="PATH",
    help="Manifest file, directory of manifests, or '-' for standard input. Can be repeated.",
)


class Change(NamedTuple):
    """A planned change to one record. ``new`` is ``None`` if the record is to be deleted."""

    present: StoredRecord | None
    new: Record | None

    @property
    def identity(self) -> str:
        record = self.new if self.new is not None else self.present and self.present.record
        return record_id(record) if record else ""

    @property
    def result(self) -> str:
        return "deleted" if self.new is None else "created" if self.present is None else "changed"


@api_command("apply")
@files_option
@click.option(
    "--dry-run", is_flag=True, help="Validate the manifests and print the changes without applying them."
)
@click.option(
    "--prune",
    metavar="NAME",
    help="Delete records that were included in the previous `apply --prune NAME` but are no longer in the "
    "manifests. Each combination of NAME, --namespace and --group is a separate set, and records that "
    "another set also contains are kept.",
)
async def apply_manifests(
    api: ApiClient, files: tuple[str, ...], prune: str | None, *, dry_run: bool
) -> None:
    """Create or update records from manifest files.

    Only records that differ from the registry are written. Use `rollbook export` to generate manifests, and
    `rollbook diff -f` to preview the changes.

    All records are validated first. If the registry rejects any of them, the command exits with 1 without
    making changes. If the command is interrupted, run it again to apply the remaining changes.
    """
    if not files:
        raise click.UsageError("no manifests specified; pass a file or directory with -f PATH")
    if prune is not None:
        _check_prune_options(prune, **api.scope)
    wanted, places = read_manifests(files, **api.scope)
    prune_set = PruneSet(api, prune, wanted) if prune is not None else None
    if prune_set is not None:
        await prune_set.load()
    changes = await plan_changes(api, wanted, prune_set.gone if prune_set is not None else frozenset())
    writes = [change for change in changes if change.new is not None]
    deletions = [change for change in changes if change.new is None]
    if prune_set is not None and (deletions := await _skip_foreign_records(prune_set, deletions)):
        await prune_set.check_can_prune([change.identity for change in deletions])
    _warn_of_syntax_errors(writes, wanted)
    await validate_changes(api, [*writes, *deletions], places, prints_plan=dry_run)
    if dry_run:
        click.echo(_summarize(len(wanted), len(writes) + len(deletions), "would change"))
        return
    if prune_set is not None:
        # A record that was up to date may have been pruned by its previous set before this set claimed it.
        unchecked = await prune_set.add_wanted() - {change.identity for change in writes}
        writes += await plan_changes(api, {each: wanted[each] for each in sorted(unchecked)}, frozenset())
    await write_changes(api, writes, later=deletions)
    deleted = await _prune(api, prune_set, deletions) if prune_set is not None else 0
    click.echo(_summarize(len(wanted), len(writes) + deleted, "changed"))


def _check_prune_options(name: str, *, namespace: str, group: str) -> None:
    if not SET_NAME.fullmatch(name):
        raise click.UsageError(
            f"invalid --prune {name!r}: must be 1 to 100 letters, digits, '_', '.' or '-', starting with a "
            "letter or digit"
        )
    try:
        check_namespace(namespace, "--namespace")
        check_group(group, "--group")
    except Problem as problem:
        raise click.UsageError(problem.detail) from None


async def _skip_foreign_records(prune_set: PruneSet, deletions: list[Change]) -> list[Change]:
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


async def _prune(api: ApiClient, prune_set: PruneSet, deletions: list[Change]) -> int:
    """Delete records and remove them from the inventory. Return the number of records that were deleted.

    Another set can claim a record at any time, and the registry cannot make a deletion conditional on that.
    The other inventories are therefore checked both before and after, and a record that was claimed in
    between is restored. A set that claims it any later finds it missing and writes it again.
    """
    deletions = await _skip_foreign_records(prune_set, deletions)
    await write_changes(api, deletions)
    owners = await prune_set.find_other_owners() if deletions else {}
    claimed = {
        each.identity: each.present.record for each in deletions if each.present and each.identity in owners
    }
    for change in await plan_changes(api, claimed, frozenset()):
        if change.present is None:
            await _write(api, change)
            click.echo(
                f"{change.identity} restored: the set {owners[change.identity]} has just taken it over"
            )
    await prune_set.remove_gone()
    return len(deletions) - len(claimed)


def _warn_of_syntax_errors(writes: Sequence[Change], wanted: dict[str, Record]) -> None:
    for record in (change.new for change in writes):
        if isinstance(record, Configuration):
            warn_of_syntax_error(record.data_id, record.text.encode(), record.effective_type)
        elif isinstance(record, GrayRelease):
            # A gray release has the type of its regular version.
            default = Configuration(namespace=record.namespace, group=record.group, data_id=record.data_id)
            regular = wanted.get(record_id(default), default)
            if isinstance(regular, Configuration):
                warn_of_syntax_error(record.data_id, record.text.encode(), regular.effective_type)


async def validate_changes(
    api: ApiClient,
    changes: Sequence[Change],
    places: dict[str, str],
    *,
    prints_plan: bool,
    verb: str = "apply",
) -> None:
    refusals = await _find_refusals(api, changes)
    if prints_plan:
        for change in changes:
            if change.identity not in refusals:
                click.echo(f"{change.identity} would be {change.result}")
    for identity, reason in refusals.items():
        place = f" (defined at {places[identity]})" if identity in places else ""
        click.echo(escape_unprintable(f"cannot {verb} {identity}: {reason}{place}"), err=True)
    if refusals:
        raise click.ClickException(
            f"validation failed, so nothing was {'written' if verb == 'apply' else 'deleted'}"
        )
    await _check_quotas(api, changes)


def _summarize(total: int, changed: int, verb: str) -> str:
    if changed:
        return f"{format_count(changed, 'record')} {verb} ({total} in the manifests)"
    return f"No changes: {format_count(total, 'record')} already up to date"


async def plan_changes(api: ApiClient, wanted: dict[str, Record], gone: frozenset[str]) -> list[Change]:
    """Compare the desired records with the registry, and return the changes in the order to apply them."""
    writes: list[Change] = []
    deletions: list[Change] = []
    for name, kind in KINDS.items():
        identities = {i.partition("/")[2] for i in {*wanted, *gone} if i.startswith(f"{name}/")}
        if not identities:
            continue
        namespaces = {i.partition("/")[0] for i in identities}
        namespace = namespaces.pop() if len(namespaces) == 1 else None
        stored = await fetch_records(api, kind, namespace=namespace, identities=identities)
        present = {record_id(each.record): each for each in stored}
        for identity, record in wanted.items():
            found = present.get(identity)
            if not isinstance(record, kind):
                continue
            new = record if found is None else _keep_details(record, found.record)
            if found is None or found.record != new:
                writes.append(Change(found, new))
        deletions += [Change(present[i], None) for i in sorted(gone & present.keys())]
    return [*writes, *reversed(deletions)]


def _keep_details(record: Record, present: Record) -> Record:
    """Preserve the optional fields of an existing configuration that its manifest does not set."""
    if not isinstance(record, Configuration) or not isinstance(present, Configuration):
        return record
    kept = present.optional_details
    if record.text != present.text:
        # The data key belongs to the old content and cannot decrypt the new content.
        kept.pop("encrypted_data_key", None)
    return msgspec.structs.replace(record, **kept | record.optional_details)


async def _find_refusals(api: ApiClient, changes: Sequence[Change]) -> dict[str, str]:
    """Send each change as a dry run, and return the reasons for any rejections, keyed by record ID."""
    trial = api.for_dry_run()
    new_quotas = {change.new.name for change in changes if isinstance(change.new, Namespace)}

    async def find_refusal(change: Change) -> str:
        if change.present is not None and change.present.source:
            return f"it is managed by {change.present.source}; make the change there instead"
        try:
            await _write(trial, change)
        except RefusedError as error:
            # Ignore a quota error if this run also updates the namespace. Namespaces are written first,
            # so the quota may be higher by the time this record is written.
            is_raised = error.code == "limit_reached" and getattr(change.new, "namespace", "") in new_quotas
            # Older registries reject the dry_run parameter, which reveals nothing about the record itself.
            return "" if is_raised or error.field == "query" else error.message
        return ""

    reasons = await map_in_parallel(find_refusal, changes)
    return {change.identity: reason for change, reason in zip(changes, reasons, strict=True) if reason}


async def _check_quotas(api: ApiClient, changes: Sequence[Change]) -> None:
    """Check the records against the quotas as a whole, because each dry run considers only one record."""
    records = [change.new for change in changes]
    planned = {
        "instances": [
            {name: getattr(each, name) for name in _PLANNED_FIELDS}
            for each in records
            if isinstance(each, ExternalInstance)
        ],
        "services": [
            {"service": each.service, "namespace": each.namespace, "group": each.group}
            for each in records
            if isinstance(each, ServicePolicy)
        ],
        "namespaces": [
            {"namespace": each.name, "max_services": each.max_services, "max_instances": each.max_instances}
            for each in records
            if isinstance(each, Namespace)
        ],
    }
    if not planned["instances"] and not planned["services"]:
        return
    try:
        await api.send_json("POST", "/quotas/check", msgspec.Raw, planned, scoped=False)
    except RefusedError as error:
        if error.code == "limit_reached":
            raise click.ClickException(
                f"applying these records would exceed a quota: {error.message}"
            ) from None
        if error.code == "too_large":
            click.echo(
                "Warning: there are too many records to check the quotas in advance; each write is still "
                "checked",
                err=True,
            )
        # Older registries do not have this endpoint.
        elif error.code not in {"not_found", "method_not_allowed"}:
            raise


async def write_changes(api: ApiClient, changes: Sequence[Change], *, later: Sequence[Change] = ()) -> None:
    """Apply the changes in order. If one fails, report those that were not applied, including ``later``.

    Raises:
        ClickException: the registry rejected a change despite the dry run, or became unreachable.
    """
    for n, change in enumerate(changes):
        try:
            await _write(api, change)
        except (click.ClickException, asyncio.CancelledError) as error:
            state = (
                "was not applied" if isinstance(error, RefusedError) else "may or may not have been applied"
            )
            click.echo(f"{change.identity} {state}", err=True)
            for missing in (*changes[n + 1 :], *later):
                click.echo(f"{missing.identity} was not applied", err=True)
            click.echo("Run the same command again to apply the remaining changes.", err=True)
            raise
        click.echo(f"{change.identity} {change.result}")


async def _write(api: ApiClient, change: Change) -> None:
    if change.new is not None:
        await write_record(api, change.new, change.present)
    elif change.present is not None:
        await delete_record(api, change.present.record)


async def print_differences(api: ApiClient, files: Sequence[str]) -> bool:
    """Print a diff between the registry and the manifests, and return whether they differ."""
    changes = await plan_changes(api, read_manifests(files, **api.scope).records, frozenset())
    for change in changes:
        old, new = (
            b"" if record is None else format_yaml(make_spec(record)).encode()
            for record in (change.present and change.present.record, change.new)
        )
        name = change.identity
        click.echo(format_text_diff(old, new, old_name=f"{name} in the registry", new_name=name), nl=False)
    return bool(changes)

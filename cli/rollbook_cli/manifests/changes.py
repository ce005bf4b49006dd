"""Plans, validates and writes the changes of ``rollbook apply`` and ``rollbook delete``.

The registry has no transactions that span several kinds of records. To make partial results unlikely,
``apply`` validates every change with a dry run and checks the quotas before it writes anything. It writes
only the records that differ, so an interrupted run can be completed by running the command again.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

import click
import msgspec

from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.manifests.field_changes import describe_field_changes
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
    InstanceOverride,
    Namespace,
    Record,
    ServicePolicy,
    record_id,
)
from rollbook_common.program.progress import track_progress

_PLANNED_FIELDS: Final = ("service", "namespace", "group", "ip", "port", "cluster", "metadata")
"""The instance fields that the quota check needs."""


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

    def print_fields(self) -> None:
        if self.present is not None and self.new is not None:
            for line in describe_field_changes(self.present.record, self.new):
                click.echo(f"  {line}")
        # Someone may have set a split or taken an instance offline with a command. The author of the
        # manifests may not know that, so point out a change that undoes it.
        hold = _describe_hold(self.present.record if self.present else None)
        if hold and not _describe_hold(self.new):
            click.echo(f"Note: this change removes {hold} from {self.identity}", err=True)


def _describe_hold(record: Record | None) -> str:
    if isinstance(record, ServicePolicy) and record.balancing is not None and record.balancing.split:
        return "the traffic split"
    return "the offline state" if isinstance(record, InstanceOverride) and record.enabled is False else ""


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
                change.print_fields()
    for identity, reason in refusals.items():
        place = f" (defined at {places[identity]})" if identity in places else ""
        click.echo(f"cannot {verb} {identity}: {reason}{place}", err=True)
    if refusals:
        raise click.ClickException(
            f"validation failed, so nothing was {'written' if verb == 'apply' else 'deleted'}"
        )
    await _check_quotas(api, changes)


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
    """Preserve the optional fields of an existing record that its manifest does not set."""
    if isinstance(record, ExternalInstance) and isinstance(present, ExternalInstance):
        is_unchanged = record.alive in {None, present.alive is not False}
        return msgspec.structs.replace(record, alive=present.alive) if is_unchanged else record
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
            await write_change(trial, change)
        except RefusedError as error:
            # Ignore a quota error if this run also updates the namespace. Namespaces are written first,
            # so the quota may be higher by the time this record is written.
            is_raised = error.code == "limit_reached" and getattr(change.new, "namespace", "") in new_quotas
            return "" if is_raised else error.message
        return ""

    reasons = await map_in_parallel(find_refusal, changes, label="Validating")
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
        if error.code != "too_large":
            raise
        click.echo(
            "Warning: there are too many records to check the quotas in advance; each write is still checked",
            err=True,
        )


async def write_changes(api: ApiClient, changes: Sequence[Change], *, later: Sequence[Change] = ()) -> None:
    """Apply the changes in order. If one fails, report those that were not applied, including ``later``.

    Raises:
        ClickException: the registry rejected a change despite the dry run, or became unreachable.
    """
    for n, change in enumerate(track_progress(changes, "Applying")):
        try:
            await write_change(api, change)
        except (click.ClickException, asyncio.CancelledError) as error:
            state = (
                "was not applied" if isinstance(error, RefusedError) else "may or may not have been applied"
            )
            click.echo(f"{change.identity} {state}", err=True)
            for missing in (*changes[n + 1 :], *later):
                click.echo(f"{missing.identity} was not applied", err=True)
            is_conflict = isinstance(error, RefusedError) and error.code == "precondition_failed"
            click.echo(
                "Someone else has just changed this record, and applying again would undo that change. "
                "Review it with --dry-run first."
                if is_conflict
                else "Run the same command again to apply the remaining changes.",
                err=True,
            )
            raise
        click.echo(f"{change.identity} {change.result}")
        change.print_fields()


async def write_change(api: ApiClient, change: Change) -> None:
    if change.new is not None:
        await write_record(api, change.new, change.present)
    elif change.present is not None:
        await delete_record(api, change.present.record)

"""Implements ``rollbook timeline``, and formats suspects and latest changes for ``rollbook describe``."""

import contextlib
from collections.abc import Sequence
from typing import Final

import click
import msgspec

from rollbook.model.configs import FORMAL
from rollbook.net.http_client import config_url_path, make_scope_query
from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.configs.changed_lines import format_changed_lines
from rollbook_cli.configs.kept_clients import format_stop_command
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.namespace_titles import add_title_column, fetch_titles, warn_of_unknown_namespace
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import WIDE, format_time, output_option, print_result
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.event_wording import HORIZON_TEXTS, get_event_text
from rollbook_common.api.timeline import (
    CONFIG,
    KINDS,
    PROPOSAL_ACTIONS,
    SUSPECT_SECONDS,
    FieldChange,
    Horizon,
    Suspect,
    Suspects,
    Timeline,
    TimelineEntry,
    TimelineRow,
)
from rollbook_common.configs.formats import select_format
from rollbook_common.program.tables import format_table, make_visible
from rollbook_common.program.wording import format_count
from rollbook_common.settings.declarations import option_type

MAX_DIFFS: Final = 5
MAX_DIFF_LINES: Final = 10
_UNITS: Final = ((86400, "day"), (3600, "hour"), (60, "minute"))


@api_command("timeline")
@click.argument("service", type=SERVICE_NAME, required=False)
@click.option("--all-namespaces", "-A", is_flag=True, help="Include all Rollbook namespaces.")
@click.option("--kind", type=click.Choice(KINDS), help="Show only the entries of this kind.")
@click.option("--author", help="Show only the changes by authors whose names contain this text.")
@click.option(
    "--since",
    help="Start of the period, as an age such as 30m or a time such as 2027-01-31T14:00. "
    "A time without an offset is in UTC, like the times in the output.",
)
@click.option("--until", help="End of the period, in the same form as --since.")
@click.option(
    "--limit",
    default=30,
    show_default=True,
    type=option_type(int, minimum=1, maximum=200),
    help="Maximum number of rows to show.",
)
@output_option
async def show_timeline(
    api: ApiClient, limit: int, output: str, *, all_namespaces: bool, **filters: str | None
) -> None:
    """Show what has changed, newest first.

    Lists rollouts, outages, instance events, and administrative changes with their authors and values.
    Related changes, such as those of one import, share a row; use -o wide to expand them. With SERVICE, which
    can be part of a name, lists only its events and the configuration changes that reached its instances.

    The last lines say how far back each kind of change goes. This command requires a registry (--at).
    """
    query = {name: text for name, text in filters.items() if text} | {"limit": str(limit)}
    if not all_namespaces:
        query["namespace"] = api.scope["namespace"]
    try:
        timeline = await api.get("/timeline", Timeline, query)
    except RefusedError as error:
        if error.code != "not_found":
            raise
        raise click.ClickException(f"{api.url} is a sidecar; point --at to a registry") from None
    rows = [("NAMESPACE", "TIME (UTC)", "KIND", "NAME", "CHANGE", "BY", "NOTE")]
    if output == WIDE:
        entries = sorted((entry for row in timeline.rows for entry in row.entries), key=lambda e: -e.at)
        rows += [_make_cells(entry, entry.name, _describe_action(entry)) for entry in entries]
    else:
        rows += map(_summarize, timeline.rows)
    place = "" if all_namespaces else f" in namespace {api.scope['namespace']}. Use -A for all namespaces"
    nothing = f"No changes match{place}."
    has_others = all_namespaces or any(row[0] not in {"", api.scope["namespace"]} for row in rows[1:])
    titles = await fetch_titles(api) if has_others else {}
    table = format_table(add_title_column(rows, titles) if has_others else [row[1:] for row in rows])
    print_result(output, msgspec.to_builtins(timeline), lambda: table if timeline.rows else nothing)
    for horizon in timeline.horizons:
        click.echo(make_visible(describe_horizon(horizon)), err=True)
    if timeline.silent_replicas:
        click.echo(f"Warning: {_describe_silence(timeline.silent_replicas)}", err=True)
    if timeline.next:
        click.echo(f"There are older changes. To see them, add --until {timeline.next}", err=True)
    elif not timeline.rows and not all_namespaces:
        await warn_of_unknown_namespace(api)


def _make_cells(entry: TimelineEntry, name: str, change: str) -> tuple[str, str, str, str, str, str, str]:
    change += " (syntax error)" if entry.syntax_error else ""
    author = entry.author + " (through the operator's pod)" * entry.via_operator_pod
    note = entry.note or entry.reason
    return entry.namespace, format_time(entry.at), entry.kind, name, change, author, note


def format_changes(changes: Sequence[FieldChange]) -> str:
    return f" ({'; '.join(map(_describe_field, changes))})" if changes else ""


def _describe_field(change: FieldChange) -> str:
    if change.old or change.new:
        return f"{change.field}: {change.old or 'unset'} -> {change.new or 'unset'}"
    lists = {"added": change.added, "removed": change.removed}
    items = [f"{verb} {text}" for verb, text in lists.items() if text]
    return f"{change.field}: {', '.join(items) or 'changed'}"


def _describe_action(entry: TimelineEntry) -> str:
    action = get_event_text(entry.action, has_author=bool(entry.author))
    if entry.images:
        images = [", ".join(each) for each in (entry.previous_images, entry.images) if each]
        action += f" ({' -> '.join(images)})"
    if entry.differences:
        action += f" (changed: {', '.join(entry.differences)})"
    action += format_changes(entry.changes)
    if entry.kind != CONFIG:
        return f"{entry.workload or entry.instance} {action}".strip()
    if entry.action in PROPOSAL_ACTIONS:
        return action
    return (
        f"{action} (version {entry.version})"
        if entry.gray == FORMAL
        else f"gray release {entry.gray} {action}"
    )


def _summarize(row: TimelineRow) -> tuple[str, str, str, str, str, str, str]:
    if len(row.entries) == 1:
        return _make_cells(entry := row.entries[0], entry.name, _describe_action(entry))
    first, *others = dict.fromkeys(entry.name for entry in row.entries)
    change = ", ".join(f"{count} {get_event_text(action)}" for action, count in row.actions.items())
    change += format_changes(row.entries[0].changes)
    namespaces = ",".join(dict.fromkeys(entry.namespace for entry in row.entries))
    error = max(entry.syntax_error for entry in row.entries)
    newest = msgspec.structs.replace(row.entries[0], namespace=namespaces, syntax_error=error)
    return _make_cells(newest, f"{first} and {len(others)} more" if others else first, change)


def describe_horizon(horizon: Horizon) -> str:
    time = f"{format_time(horizon.since)} UTC"
    if horizon.name:
        return f"The history of {horizon.name} goes back only to {time}."
    return HORIZON_TEXTS.get(horizon.kind, "Some entries go back only to %(time)s.") % {"time": time}


def _describe_silence(replicas: list[int]) -> str:
    return f"changes may be missing, because these replicas did not respond: {', '.join(map(str, replicas))}"


async def format_suspects(api: ApiClient, found: Suspects, since: float) -> str:
    """Describe the suspects of a failure that began at ``since``, with their diffs and remedies."""
    if found.is_overridden:
        lines = ["No change explains why overrides keep its instances from receiving traffic."]
    elif found.awaits_restart:
        lines = ["The rollback has not been tried yet. Wait until a container has run with it for a minute."]
    elif found.main_suspect is None:
        lines = ["No change that you can read is a likely cause, so Rollbook cannot tell why it is failing."]
    elif found.is_ambiguous:
        lines = [
            "Several changes are untested, so Rollbook cannot tell which one is the cause.",
            "Try the remedies in order.",
        ]
    else:
        lines = ["These are leads, not proven causes. The most likely change is first."]
    lines.append("Rollbook does not see Secrets or ordinary ConfigMaps.")
    for number, suspect in enumerate(found.suspects):
        lines += map(make_visible, _describe_suspect(suspect, since))
        has_diff = suspect.previous_version and not suspect.is_undone
        if has_diff and number < MAX_DIFFS:
            lines += await _fetch_diff(api, suspect)
        lines += map(make_visible, _describe_options(suspect))
    if found.recorded_since > since - SUSPECT_SECONDS:
        lines.append(f"Changes before {format_time(found.recorded_since)} UTC may be missing.")
    if found.silent_replicas:
        lines.append(f"Warning: {_describe_silence(found.silent_replicas)}.")
    return "\n".join(lines)


def format_latest_changes(found: Suspects) -> str:
    lines = []
    for each in found.latest_changes:
        mark = " (undone)" if each.is_undone else " (untested)" if each.is_untested else ""
        lines.append(f"{format_time(each.change.at)} UTC  {_describe_change(each.change)}{mark}")
        if found.needs_remedy(each):
            if each.is_untested:
                lines.append("  No container has stayed ready with it yet, so the next pod may fail.")
            lines += _describe_options(each)
    lines = lines or [f"None found since {format_time(found.recorded_since)} UTC."]
    return "\n".join(map(make_visible, lines))


def _describe_change(entry: TimelineEntry) -> str:
    name = f"{entry.name} " if entry.kind == CONFIG else ""
    return f"{name}{_describe_action(entry)}{entry.author and f' by {entry.author}'}"


def _describe_suspect(suspect: Suspect, since: float) -> list[str]:
    entry = suspect.change
    distance = format_count(round(abs(since - entry.at)), "second")
    order = "before the failure" if entry.at <= since else "after the failure began"
    lines = [f"{_describe_change(entry)} {distance} {order}{entry.note and f': {entry.note}'}"]
    if suspect.is_untested:
        lines.append("  Untested: no container has started with it and stayed ready for a minute.")
    elif suspect.is_cleared and not suspect.is_undone:
        later = "" if suspect.is_current else ", or with a later change,"
        lines.append(f"  Cleared: a container has started with it{later} and stayed ready for a minute.")
    if entry.changes_only_metadata:
        lines.append("  Only annotations or labels differ, so the cause may be a ConfigMap or a Secret,")
        lines.append("  which `kubectl rollout undo` does not restore.")
    if entry.syntax_error:
        lines.append(f"  Syntax error: {entry.syntax_error}")
    if suspect.reached_healthy:
        lines.append("  It also reached services that are healthy.")
    if not suspect.is_current and not suspect.is_undone:
        lines.append("  It has changed again since.")
    return lines


def _describe_options(suspect: Suspect) -> list[str]:
    lines = []
    if suspect.is_undone:
        lines.append("It has already been rolled back.")
        if not suspect.previous_version:
            return [f"  {lines[0]}"]
        lines.append(
            "Try another version only if the service still fails after it has received the rollback."
        )
    if suspect.working_images:
        images = ", ".join(suspect.working_images)
        when = f" at {format_time(suspect.worked_at)} UTC" if suspect.worked_at else ""
        lines.append(
            f"A pod of revision {suspect.working_revision} started successfully with {images}{when}."
        )
    lines.append(_describe_remedy(suspect))
    for each in suspect.earlier_versions:
        facts = [f"ran for {_format_span(each.seconds)}", *each.facts]
        lines.append(f"  Version {each.version}: {', '.join(facts)}")
    return [f"  {line}" for line in lines]


def _format_span(seconds: float) -> str:
    unit, name = next((each for each in _UNITS if seconds >= each[0]), (1, "second"))
    return format_count(int(seconds // unit), name)


def _describe_remedy(suspect: Suspect) -> str:
    entry = suspect.change
    label = "If you suspect it anyway" if suspect.is_cleared else "To roll back"
    if suspect.command:
        return f"{label}: {suspect.command}"
    if entry.gray != FORMAL:
        return f"To stop it: {format_stop_command(entry.config, entry.gray)}"
    if suspect.working_revision:
        tool = f"{suspect.managed_by}, which has deployed it" if suspect.managed_by else "your own tools"
        return f"Restore the earlier images and settings of this workload with {tool}."
    if suspect.managed_by and suspect.previous_version:
        source, version = suspect.managed_by, suspect.previous_version
        return f"Restore the content of version {version} in {source}, which manages it."
    if suspect.previous_version:
        scope = make_scope_query(entry.config)
        command = format_follow_up(
            t"rollbook config rollback {entry.name} {suspect.previous_version}", **scope
        )
        return f"{label}: {command}"
    return "No earlier version is left to try."


async def _fetch_diff(api: ApiClient, suspect: Suspect) -> list[str]:
    entry = suspect.change
    path, scope = f"{config_url_path(entry.name)}/history", make_scope_query(entry.config)
    with contextlib.suppress(RefusedError):  # A deletion has no content.
        old, new = [
            await api.fetch_text(f"{path}/{n}", scope) for n in (suspect.previous_version, entry.version)
        ]
        config_type = select_format(entry.config.data_id, new.headers.get("Config-Type", "text"))
        lines = format_changed_lines(old.body, new.body, config_type)
        hidden = len(lines) - MAX_DIFF_LINES
        return lines[:MAX_DIFF_LINES] + [f"  ... and {format_count(hidden, 'more line')}"] * (hidden > 0)
    return []

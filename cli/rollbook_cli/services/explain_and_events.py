"""Implements ``rollbook explain`` and ``rollbook events``, which show how instances reached their state."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from rollbook.model import ServiceList
from rollbook.model.records import Override
from rollbook.net.http_client import instance_url_path, service_url_path
from rollbook_cli.completion import INSTANCE_NAME, SERVICE_NAME
from rollbook_cli.output.formats import TABLE, WIDE, output_option, print_result, select_fields
from rollbook_cli.services.instance_selection import is_named_instance
from rollbook_cli.services.missing_service_hints import print_hints
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.responses import ExplainedInstance, ServiceEvent, ServiceEvents
from rollbook_common.program.tables import format_table, make_visible
from rollbook_common.settings.declarations import option_type

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook_cli.api_client import ApiClient


@api_command("explain")
@click.argument("service", type=SERVICE_NAME)
@click.argument("which", metavar="[INSTANCE]", type=INSTANCE_NAME, default="")
@output_option
async def explain_instances(api: ApiClient, service: str, which: str, output: str) -> None:
    """Explain an instance's state, or why it is not registered.

    INSTANCE is a pod name, pod UID, address, instance ID or instance key. If you omit it, the command
    explains every instance of SERVICE. This command requires a registry (--at).
    """
    instances = (await api.fetch_json(service_url_path(service), ServiceList)).instances
    if not instances:
        await print_hints(api, service)
    keys = [str(each.key) for each in instances if is_named_instance(which, each)]
    if which and not keys:
        # The registry can still explain a removed instance, but only by its key, which contains a colon.
        if ":" not in which:
            raise click.ClickException(
                f"instance {which} not found in service {service}. Run `rollbook diff` to find pods that are "
                f"not registered, or `rollbook events {service}` to see recent changes."
            )
        keys = [which]
    paths = [f"{instance_url_path(service, key)}/explain" for key in keys]
    if output not in {TABLE, WIDE}:
        print_result(output, [await api.fetch_json(path, object) for path in paths], str, names=lambda: keys)
    else:
        texts = [_format_explanation(await api.fetch_json(path, ExplainedInstance)) for path in paths]
        click.echo(
            "\n\n\n".join(texts)
            or f"Service {service} has no instances. Run `rollbook events {service}` to see recent changes."
        )


@api_command("events")
@click.argument("service", type=SERVICE_NAME)
@click.option(
    "--limit",
    default=20,
    show_default=True,
    type=option_type(int, minimum=1, maximum=200),
    help="Maximum number of events to show.",
)
@output_option
async def list_events(api: ApiClient, service: str, limit: int, output: str) -> None:
    """List a service's recent events, newest first.

    If you are logged in, the output also shows who made each administrative change.

    This command requires a registry (--at).
    """
    path = f"{service_url_path(service)}/events"
    events = (await api.fetch_json(path, ServiceEvents, query={"limit": str(limit)})).events
    nothing = f"No events found for service {service}"
    result = [select_fields(event, "at", "key", "reason", *["by"] * bool(event.by)) for event in events]
    print_result(output, result, lambda: format_events(events) if events else nothing)
    if not events:
        await print_hints(api, service)


def format_override(override: Override) -> str:
    values = [] if override.enabled is None else ["enabled" if override.enabled else "offline"]
    values += [] if override.weight is None else [f"weight {override.weight:g}"]
    return ", ".join([*values, *(f"{key}={value}" for key, value in override.metadata.items())])


def format_events(events: Sequence[ServiceEvent], width: int | None = None) -> str:
    rows = [("TIME (UTC)", "INSTANCE", "EVENT", "BY")]
    for event in events:
        time = datetime.fromtimestamp(event.at, UTC).isoformat(sep=" ", timespec="milliseconds")
        rows.append((time.removesuffix("+00:00"), event.key or "-", event.reason, event.by or ""))
    has_authors = any(event.by for event in events)
    return format_table(rows if has_authors else [row[:-1] for row in rows], width=width)


def _format_explanation(answer: ExplainedInstance) -> str:
    explanation = answer.explanation
    parts = [f"{answer.key}: {make_visible(explanation.because)}"]
    if explanation.entries:
        rows = [("PUBLISHER", "SHOWN", "LAST SEEN", "REASON")]
        for entry in explanation.entries:
            age = "" if entry.silent_for is None else f"{entry.silent_for:.1f} s ago"
            rows.append((entry.publisher, "yes" if entry.shown else "no", age, entry.because))
        parts.append(format_table(rows))
    if explanation.override is not None:
        override = explanation.override
        summary = format_override(Override(enabled=override.enabled, weight=override.weight))
        parts.append(make_visible(f"override: {summary}{f' ({override.reason})' if override.reason else ''}"))
    if answer.events:
        parts.append(format_events(answer.events))
    return "\n\n".join(parts)

"""The ``rollbook config clients`` command, which shows whether clients have the current content."""

from typing import Any, Final

import click

from rollbook.model.config_responses import ConfigClients
from rollbook.model.configs import FORMAL
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import data_id_argument
from rollbook_cli.configs.kept_clients import describe_kept_clients, make_key
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import format_time, output_option, print_result, select_fields
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api import config_delivery
from rollbook_common.program.tables import format_table
from rollbook_common.program.wording import format_count

_PRINTED_FIELDS: Final = (
    "name",
    "id",
    "ip",
    "protocol",
    "gray",
    "md5",
    "since",
    "current",
    "state",
    "reason",
    "evidence",
)


@api_command("clients")
@data_id_argument
@output_option
async def list_config_clients(api: ApiClient, data_id: str, output: str) -> None:
    """Show which clients are up to date.

    Lists the clients that are watching a configuration, with the up-to-date clients last. A sidecar that
    mounts the configuration is up to date once it has written the file and reloaded the application. Exits
    with 1 if any client is not up to date, if a replica did not report its clients, or if clients are
    watching this configuration but it does not exist. If it was deleted, the command exits with 0
    once the deletion has reached all clients.
    """
    result, text = await fetch_client_report(api, data_id)
    print_result(output, result, lambda: text)
    await _warn_of_misplaced_clients(api, data_id)
    if result["delivered"] < result["total"] or result["silent_replicas"]:
        raise click.exceptions.Exit(exit_codes.DIFFERENCES_FOUND)
    if result["missing"]:
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


async def _warn_of_misplaced_clients(api: ApiClient, data_id: str) -> None:
    try:
        report = await api.fetch_json("/config-mismatches", config_delivery.ConfigMismatches, scoped=False)
    except click.ClickException as error:
        # The route requires an administrator.
        if not (isinstance(error, RefusedError) and error.code in {"unauthenticated", "forbidden"}):
            click.echo(
                f"Warning: other namespaces and groups could not be checked: {error.message}", err=True
            )
        return
    if report.silent_replicas:
        click.echo(f"Warning: other namespaces and groups {report.describe_gap()}", err=True)
    own = str(make_key(api, data_id))
    for name in report.missing:
        if name != own and name.split("/", 2)[2] == data_id:
            click.echo(f"Warning: other clients are watching {name}, which does not exist", err=True)
    for found in report.mismatches:
        if found.missing == own:
            click.echo(f"Warning: {found.unwatched} exists, but no clients are watching it", err=True)


async def fetch_client_report(api: ApiClient, data_id: str) -> tuple[dict[str, Any], str]:
    """Return the state of a configuration's clients, both for JSON output and as text."""
    found = await api.fetch_json(f"{config_url_path(data_id)}/clients", ConfigClients)
    has_reasons = any(c.reason for c in found.clients)
    rows: list[tuple[str, ...]] = [
        ("CLIENT", "ADDRESS", "PROTOCOL", "CONTENT", "SINCE (UTC)", "REASON" if has_reasons else "")
    ]
    rows += [
        (
            c.name,
            c.ip,
            c.protocol,
            config_delivery.describe_state(c.state, c.md5) + ("" if c.gray == FORMAL else f" ({c.gray})"),
            format_time(c.since) if c.md5 else "",
            c.reason,
        )
        for c in found.clients
    ]
    if any(c.services for c in found.clients):
        services = ["SERVICE", *(",".join(c.services[:1]) for c in found.clients)]
        rows = [(*row[:-1], service, row[-1]) for row, service in zip(rows, services, strict=True)]
    verb = "is" if 1 in {found.delivered, found.total} else "are"
    verdict = (
        f"{found.delivered:,} of {format_count(found.total, 'client')} {verb} up to date."
        if found.total
        else f"No clients are watching {data_id}."
    )
    has_content = found.md5 or any(version.total for version in found.versions if version.gray != FORMAL)
    # A deletion has a version number, which distinguishes it from a configuration that was never published.
    is_missing = found.total > 0 and not has_content and not found.version
    if is_missing:
        verb = "is" if found.total == 1 else "are"
        waiting = format_count(found.total, "client")
        verdict = f"{data_id} does not exist in this namespace and group, and {waiting} {verb} watching it."
    elif found.total and not has_content:
        reached = f"{found.delivered:,} of {format_count(found.total, 'client')}"
        verdict = f"{data_id} was deleted, and the deletion has reached {reached}."
    for warning in describe_kept_clients(found, make_key(api, data_id)):
        verdict += f"\nThe {warning}."
    result = select_fields(found, "total", "current", "silent_replicas") | {
        "delivered": found.delivered,
        "missing": is_missing,
        "clients": [select_fields(c, *_PRINTED_FIELDS) for c in found.clients],
    }
    table = format_table(rows, width=0 if has_reasons else None)  # never cut off a reason
    if found.silent_replicas:
        replicas = ", ".join(map(str, found.silent_replicas))
        click.echo(
            f"Warning: the list is incomplete because these replicas did not respond: {replicas}", err=True
        )
    return result, f"{table}\n\n{verdict}" if found.clients else verdict

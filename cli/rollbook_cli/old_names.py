"""Superseded commands, which keep working but are hidden from the help."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Final

import click

from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.diagnose.diff_and_drift import list_drift
from rollbook_cli.output.formats import TABLE, no_headers_option, output_option
from rollbook_cli.services.fetching import fetch_services
from rollbook_cli.services.get import print_instances, tabulate_services
from rollbook_cli.services.overrides import print_overrides
from rollbook_cli.subcommand_base import api_command

if TYPE_CHECKING:
    from rollbook_cli.connection.api_client import ApiClient


@api_command("services")
@no_headers_option
async def list_services(api: ApiClient) -> None:
    """List the services in a group. Use `rollbook get` instead."""
    tabulate_services(await fetch_services(api, api.scope), {}, TABLE).print(TABLE)


@api_command("show")
@click.argument("service", type=SERVICE_NAME)
@no_headers_option
async def show_instances(api: ApiClient, service: str) -> None:
    """List a service's instances. Use `rollbook get SERVICE` instead."""
    await print_instances(api, (service,), TABLE, {})


@api_command("overrides")
@click.option("--absent", is_flag=True, help="Show only overrides that match no registered instance.")
@output_option
async def list_overrides(api: ApiClient, *, absent: bool, output: str) -> None:
    """List the overrides in all namespaces. Use `rollbook override get` instead."""
    await print_overrides(api, None, output, absent=absent)


disagreements = copy.copy(list_drift)
disagreements.name = "disagreements"

OLD_COMMANDS: Final = (list_services, show_instances, list_overrides, disagreements)
for command in OLD_COMMANDS:
    command.hidden = True

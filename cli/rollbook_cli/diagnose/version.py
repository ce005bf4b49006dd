"""Implements ``rollbook version``."""

import asyncio
from typing import Any, Final

import click
import msgspec

from rollbook import __version__
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.server_choice import load_client_settings
from rollbook_cli.output.formats import JSON, TABLE, YAML, print_result
from rollbook_cli.subcommand_base import LocalCommand, run_with_api_client

TIMEOUT: Final = 10


class _Versioned(msgspec.Struct):
    version: str = "unknown"


class _OpenApi(msgspec.Struct):
    info: _Versioned


@click.command("version", cls=LocalCommand)
@click.option("--client", is_flag=True, help="Print only the client version, without contacting a server.")
@click.option("--output", "-o", type=click.Choice([TABLE, JSON, YAML]), default=TABLE, help="Output format.")
@click.pass_context
def show_version(context: click.Context, output: str, *, client: bool) -> None:
    """Print the client and server versions.

    The client version is always printed. Exits with code 1 if you have selected a server, with --at or a
    context, and it does not respond.
    """
    versions: dict[str, Any] = {"client": {"version": __version__}, "server": None}

    async def fetch_version(api: ApiClient) -> None:
        # A sidecar or bridge reports its version in /healthz, where a registry responds with plain text.
        health = await api.send("GET", "/healthz", check_status=False)
        if health.body.startswith(b"{"):
            found = api.decode(health, _Versioned)
        else:
            found = (await api.get("/openapi.json", _OpenApi)).info
        versions["server"] = {"version": found.version, "url": api.url}
        if output == TABLE:
            click.echo(f"Server version: {found.version} ({api.url})")

    if output == TABLE:
        click.echo(f"Client version: {__version__}")
    try:
        if not client:
            context.obj = load_client_settings(context) | {"timeout": TIMEOUT}
            asyncio.run(run_with_api_client(fetch_version))
    except click.ClickException as error:
        # A registry reports its version only to clients that have logged in.
        is_selected = context.obj is None or context.obj["address"] is not None
        if is_selected and not isinstance(error, RefusedError):
            raise
        click.echo(f"Server version: unknown; {error.message}", err=True)
    finally:
        if output != TABLE:
            print_result(output, versions, str)

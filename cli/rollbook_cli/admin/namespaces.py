"""Implements ``rollbook namespace``, which manages the titles and quotas of Rollbook namespaces."""

from urllib.parse import quote

import click
import msgspec

from rollbook.model.records import Namespace
from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_cli.completion import NAMESPACE_NAME
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.conditional_writes import require_unchanged, retry_if_changed
from rollbook_cli.connection.namespace_titles import (
    TITLE_PREFIX,
    fetch_titles,
    resolve_namespace,
    suggest_namespaces,
)
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import output_option, print_table
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command
from rollbook_common.api.responses import Namespaces, NamespaceShown


async def fetch_namespaces(api: ApiClient) -> list[NamespaceShown]:
    """Return all namespaces without ``made_by``, which the CLI neither prints nor writes back."""
    found = (await api.fetch_json("/namespaces", Namespaces, scoped=False)).namespaces
    for each in found:
        if each.record is not None:
            each.record = msgspec.structs.replace(each.record, made_by="")
    return found


def namespace_url_path(name: str) -> str:
    return f"/namespaces/{quote(name, safe='')}"


@api_command("get")
@click.argument("name", type=NAMESPACE_NAME, required=False)
@output_option
async def get_namespaces(api: ApiClient, name: str | None, output: str) -> None:
    """List or show Rollbook namespaces.

    NAME is an ID, title:TITLE, or a pattern with the wildcard '*', which searches IDs and titles without
    regard to case. Exits with code 1 if no namespace matches NAME.
    """
    if name and WILDCARD not in name:
        name = await resolve_namespace(api, name)
    found = [each for each in await fetch_namespaces(api) if name is None or _matches(name, each)]
    rows = [("NAMESPACE", "SERVICES", "INSTANCES", "TITLE", "DESCRIPTION")]
    for each in found:
        record = each.record or Namespace()
        services = _format_share(each.services, record.max_services)
        instances = _format_share(each.instances, record.max_instances)
        rows.append((each.namespace, services, instances, record.title, record.description))
    nothing = f"Namespace {name} not found" if name else "No namespaces found"
    result = [msgspec.structs.replace(each, etag="") for each in found]
    print_table(output, result, rows, nothing=nothing, names=[each.namespace for each in found])
    if name and not found:
        click.echo(suggest_namespaces(name, await fetch_titles(api)), err=True)
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


def _matches(name: str, shown: NamespaceShown) -> bool:
    if WILDCARD not in name:
        return name == shown.namespace
    words = shown.namespace, shown.record.title if shown.record else ""
    return any(matches_wildcards(name.removeprefix(TITLE_PREFIX).casefold(), w.casefold()) for w in words)


def _format_share(used: int, quota: int | None) -> str:
    return str(used) if quota is None else f"{used} of {quota}"


@api_command("set")
@click.argument("name", type=NAMESPACE_NAME)
@click.option("--title", help="Display name of the namespace.")
@click.option("--description", help="Free-form description of the namespace.")
@click.option(
    "--max-services", type=click.IntRange(min=0), help="Maximum number of services in the namespace."
)
@click.option(
    "--max-instances", type=click.IntRange(min=0), help="Maximum number of instances in the namespace."
)
async def set_namespace(api: ApiClient, name: str, **fields: str | int | None) -> None:
    """Create or update a Rollbook namespace.

    Options that you omit keep their current values.
    """
    name = await resolve_namespace(api, name)
    given = {field: value for field, value in fields.items() if value is not None}

    async def read_and_write() -> str:
        present, etag = next(
            ((n.record, n.etag) for n in await fetch_namespaces(api) if n.namespace == name and n.record),
            (Namespace(), None),
        )
        record = msgspec.structs.replace(present, **given)
        await api.write("PUT", namespace_url_path(name), record, {}, require_unchanged(etag))
        return "created" if etag is None else "updated"

    result = await retry_if_changed(f"namespace {name}", read_and_write)
    click.echo(f"Namespace {name} {result}")


@api_command("delete")
@click.argument("name", type=NAMESPACE_NAME)
async def delete_namespace(api: ApiClient, name: str) -> None:
    """Delete a namespace's title, description and quotas.

    Services and configurations are not deleted, and the namespace continues to exist until it is empty.
    """
    name = await resolve_namespace(api, name)
    await api.send_json("DELETE", namespace_url_path(name), type(None), scoped=False)
    click.echo(f"Deleted the title, description and quotas of namespace {name}")
    if any(each.namespace == name for each in await fetch_namespaces(api)):
        click.echo(f"Namespace {name} still exists, because it contains services or configurations", err=True)


@click.group(
    "namespace", cls=GroupWithGlobalOptions, commands=[get_namespaces, set_namespace, delete_namespace]
)
def namespace_commands() -> None:
    """Manage Rollbook namespaces and their quotas."""

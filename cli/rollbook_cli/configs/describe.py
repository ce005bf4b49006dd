"""The ``rollbook config describe`` command, which ``rollbook describe config`` also runs."""

import textwrap
from typing import Any

import click

from rollbook.patterns import matches_wildcards
from rollbook_cli.completion import CONFIG_NAME
from rollbook_cli.configs.clients import fetch_client_report
from rollbook_cli.configs.content import PRINTED_FIELDS, fetch_config_pages
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.namespace_titles import describe_namespace, warn_of_unknown_namespace
from rollbook_cli.output.formats import format_time, output_option, print_result, select_fields
from rollbook_cli.subcommand_base import api_command
from rollbook_common.program.tables import make_visible
from rollbook_common.program.wording import format_count


@api_command("describe")
@click.argument("data_ids", metavar="DATAID...", type=CONFIG_NAME, nargs=-1, required=True)
@output_option
async def describe_configs(api: ApiClient, data_ids: tuple[str, ...], output: str) -> None:
    """Show a configuration's version, metadata and clients.

    The output omits the content, which can contain secrets. To print it, use `rollbook config get`. DATAID
    can contain the wildcard '*'. Exits with 1 if a configuration does not exist.
    """
    namespace = await describe_namespace(api)
    found = {name: await _fetch_details(api, name) for name in data_ids}
    configs = [config for matches in found.values() for config in matches]
    texts = []
    for config in configs:
        try:
            config["clients"], clients = await fetch_client_report(api, config["data_id"])
        except RefusedError as error:
            config["clients"], clients = None, f"Cannot list the clients: {error.message}"
        texts.append(f"{_format_details(config, namespace)}\n\nClients:\n{textwrap.indent(clients, '  ')}")
    print_result(output, configs, lambda: "\n\n".join(texts), names=lambda: [c["data_id"] for c in configs])
    if missing := [name for name in found if not found[name]]:
        await warn_of_unknown_namespace(api)
        place = f"namespace {namespace}, group {api.scope['group']}"
        raise click.ClickException(
            f"configuration {', '.join(missing)} was not found in {place}, or you cannot read it"
        )


async def _fetch_details(api: ApiClient, pattern: str) -> list[dict[str, Any]]:
    regular = {info.data_id: info for info in await fetch_config_pages(api, search=pattern)}
    gray = {info.data_id: info for info in await fetch_config_pages(api, search=pattern, gray="true")}
    return [
        select_fields(info, *PRINTED_FIELDS, "rollout")
        | {"version": info.version if name in regular else None, "gray_release": name in gray}
        for name, info in sorted((gray | regular).items())
        if matches_wildcards(pattern, name)
    ]


def _format_details(config: dict[str, Any], namespace: str) -> str:
    fields = {
        "Name": config["data_id"],
        "Namespace": namespace,
        "Group": config["group"],
        "Type": config["type"],
        "Version": config["version"],
        "Gray release": config["gray_release"] and "active",
        "Size": format_count(config["size"], "byte"),
        "MD5": config["md5"],
        "Changed": f"{format_time(config['changed_at'])} UTC",
        "Changed by": config["changed_by"],
        "Managed by": config["source"],
        "Rollout": config["rollout"] and config["rollout"].describe(),
        "Description": config["description"],
        "Application": config["app"],
        "Tags": ", ".join(config["tags"]),
    }
    return "\n".join(make_visible(f"{name + ':':<13} {value}") for name, value in fields.items() if value)

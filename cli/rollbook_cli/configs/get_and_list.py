"""The ``rollbook config get`` and ``rollbook config list`` commands."""

from typing import Any

import click

from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import GRAY_HEADER, compute_md5
from rollbook.net.http_client import config_url_path
from rollbook.patterns import WILDCARD
from rollbook_cli.configs.content import PRINTED_FIELDS, data_id_pattern_argument, fetch_config_pages
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.namespace_titles import (
    add_title_column,
    describe_namespace,
    fetch_titles,
    warn_of_unknown_namespace,
)
from rollbook_cli.output.formats import TABLE, WIDE, format_time, output_option, print_result, select_fields
from rollbook_cli.subcommand_base import api_command, is_option_given
from rollbook_common.program.tables import format_table


@api_command("list")
@data_id_pattern_argument(metavar="[SEARCH]", default="")
@click.option(
    "--all-namespaces", "-A", is_flag=True, help="Include configurations from all Rollbook namespaces."
)
@output_option
async def list_configs(api: ApiClient, data_id: str, output: str, *, all_namespaces: bool) -> None:
    """List configurations.

    Lists all groups unless you set --group. SEARCH is a part of a data ID, or a pattern with the wildcard
    '*'. A configuration that has only gray releases is listed without a version.
    """
    filters = {"search": data_id} if data_id else {}
    if not all_namespaces:
        filters["namespace"] = api.scope["namespace"]
    if is_option_given("group"):
        filters["group"] = api.scope["group"]
    regular = _index(await api.list_configs(filters))
    gray = {}
    try:
        gray = _index(await api.list_configs(filters | {"gray": "true"}))
    except click.ClickException as error:
        # A single corrupted configuration fails this request, but it must not hide all the others.
        click.echo(f"Warning: gray releases are not shown: {error.message}", err=True)
    rows = [("NAMESPACE", "GROUP", "NAME", "TYPE", "VERSION", "GRAY RELEASE", "CHANGED (UTC)", "BY")]
    result: list[dict[str, Any]] = []
    for key, info in sorted((gray | regular).items()):
        version = info.version if key in regular else None
        state = f"rollout {info.rollout.state}" if info.rollout else "active" if key in gray else "-"
        rows.append(
            (*key, info.type, str(version or "-"), state, format_time(info.changed_at), info.changed_by)
        )
        result.append(
            select_fields(info, *PRINTED_FIELDS, "rollout")
            | {"version": version, "gray_release": key in gray}
        )
    if not result:
        await _print_empty_list(api, output, all_namespaces=all_namespaces)
        return
    table = add_title_column(rows, await fetch_titles(api)) if all_namespaces else [row[1:] for row in rows]
    print_result(output, result, lambda: format_table(table), names=lambda: [c["data_id"] for c in result])


async def _print_empty_list(api: ApiClient, output: str, *, all_namespaces: bool = False) -> None:
    place = "" if all_namespaces else f" in namespace {await describe_namespace(api)}"
    print_result(output, [], lambda: f"No configurations found{place}.", names=list)
    if not all_namespaces:
        await warn_of_unknown_namespace(api)


def _index(configs: list[ConfigInfo]) -> dict[tuple[str, str, str], ConfigInfo]:
    return {(config.namespace, config.group, config.data_id): config for config in configs}


@api_command("get")
@data_id_pattern_argument(metavar="[DATAID]", default="")
@click.option(
    "--tag", default="", help="Print the content that a client with this gray release tag receives."
)
@click.option(
    "--search",
    default="",
    help="List only configurations whose data ID contains this string. Use '*' as a wildcard. Ignored if "
    "DATAID is given.",
)
@output_option
async def get_config(api: ApiClient, data_id: str, tag: str, search: str, output: str) -> None:
    """Print a configuration, or list configurations.

    With DATAID, print the content exactly as it was published. With `-o json` or `-o yaml`, print a document
    that contains the content and its version. Exits with 1 if the configuration does not exist.

    If DATAID is omitted or contains the wildcard '*', list the matching configurations instead.
    """
    if not data_id or WILDCARD in data_id:
        await _list_configs(api, data_id or search, output)
        return
    answer = await api.fetch_text(config_url_path(data_id), {"tag": tag} if tag else {})
    if not tag and (gray := answer.headers.get(GRAY_HEADER)):
        click.echo(
            f"Warning: this is the content of gray release {gray}, which selects this client", err=True
        )
    if output not in {TABLE, WIDE}:
        details = {
            "data_id": data_id,
            "version": int(answer.headers.get("Config-Version", 0)),
            "type": answer.headers.get("Config-Type", ""),
            "md5": compute_md5(answer.body),
            "text": answer.body.decode(),
        }
        print_result(output, details, str, names=lambda: [data_id])
    else:
        click.echo(answer.body, nl=False)
    api.warn_if_stale("this configuration")


async def _list_configs(api: ApiClient, search: str, output: str) -> None:
    found = await fetch_config_pages(api, search=search)
    if not found:
        await _print_empty_list(api, output)
        return
    rows = [("GROUP", "NAME", "TYPE", "BYTES", "VERSION", "CHANGED (UTC)", "BY")]
    rows += [
        (c.group, c.data_id, c.type, str(c.size), str(c.version), format_time(c.changed_at), c.changed_by)
        for c in found
    ]
    result = [select_fields(config, *PRINTED_FIELDS) for config in found]
    print_result(output, result, lambda: format_table(rows), names=lambda: [c.data_id for c in found])

"""The ``rollbook config detach`` command, which makes the copies that a bridge has imported writable."""

from functools import partial

import click

from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import BRIDGE_SOURCE_PREFIX, IF_VERSION_HEADER
from rollbook.net.http_client import config_url_path
from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_cli.configs.content import change_after_question, data_id_pattern_argument, fetch_config_pages
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.namespace_titles import describe_namespace
from rollbook_cli.subcommand_base import api_command, is_option_given
from rollbook_common.program.wording import format_count


@api_command("detach", writes=True)
@data_id_pattern_argument()
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
async def detach_configs(api: ApiClient, data_id: str, *, yes: bool) -> None:
    """Make configurations imported by a bridge writable.

    Run this after you have removed the bridge, because a bridge that still imports the namespace takes the
    copies back. DATAID can contain the wildcard '*', and matches in all groups unless you set --group. The
    content does not change. Requires an administrator.
    """
    group = api.scope["group"] if is_option_given("group") else WILDCARD
    listed = await fetch_config_pages(api, source=BRIDGE_SOURCE_PREFIX, group=group)
    found = {f"{c.group}/{c.data_id}": c for c in listed if matches_wildcards(data_id, c.data_id)}
    if not found and data_id != WILDCARD:
        raise click.ClickException(f"no imported configurations match {data_id}")
    for name, info in found.items():
        click.echo(f"{name} ({info.source})")
    count = format_count(len(found), "configuration")
    namespace = await describe_namespace(api)
    await change_after_question(
        {name: partial(_detach, api, info) for name, info in found.items()},
        question="" if yes or not found else f"Make {count} in namespace {namespace} writable?",
        activity="Detaching",
        result="detached",
    )


async def _detach(api: ApiClient, info: ConfigInfo) -> None:
    path, query = config_url_path(info.data_id), {"namespace": info.namespace, "group": info.group}
    content = (await api.fetch_text(f"{path}/gray/formal", query)).body
    await api.write("PUT", path, content, query | {"detach": "true"}, {IF_VERSION_HEADER: str(info.version)})

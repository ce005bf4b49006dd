"""The ``rollbook config delete`` command.

With a pattern, each deletion is conditional on the MD5 hash from the listing, so a configuration whose
content changes while the prompt is open is not deleted.
"""

from functools import partial

import click

from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import make_precondition
from rollbook.net.http_client import config_url_path
from rollbook.patterns import WILDCARD
from rollbook_cli.configs.content import change_after_question, data_id_pattern_argument, fetch_config_pages
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.namespace_titles import describe_namespace
from rollbook_cli.subcommand_base import api_command
from rollbook_common.program.wording import format_count


@api_command("delete", writes=True)
@data_id_pattern_argument()
@click.option(
    "--yes",
    "-y",
    is_flag=True,
    help="Delete all configurations that match a pattern without asking for confirmation.",
)
async def delete_config(api: ApiClient, data_id: str, *, yes: bool) -> None:
    """Delete one or more configurations.

    If DATAID contains the wildcard '*', lists the matching configurations and asks for confirmation. Exits
    with 1 if any deletion fails.

    The history of a deleted configuration is retained for 30 days, so you can restore it with
    `rollbook config rollback`.
    """
    if WILDCARD not in data_id:
        await api.send_json("DELETE", config_url_path(data_id), type(None))
        click.echo(f"{data_id} deleted")
        return
    found = await fetch_config_pages(api, search=data_id)
    if not found:
        raise click.ClickException(f"no configurations match {data_id}")
    for info in found:
        click.echo(f"{info.group}/{info.data_id}")
    namespace = await describe_namespace(api)
    await change_after_question(
        {f"{info.group}/{info.data_id}": partial(_delete_unchanged, api, info) for info in found},
        question=""
        if yes
        else f"Delete {format_count(len(found), 'configuration')} from namespace {namespace}?",
        activity="Deleting",
        result="deleted",
    )


async def _delete_unchanged(api: ApiClient, info: ConfigInfo) -> None:
    await api.send_json(
        "DELETE",
        config_url_path(info.data_id),
        type(None),
        query={"group": info.group},
        headers=make_precondition(info.md5),
    )

"""The ``rollbook config history`` and ``rollbook config rollback`` commands."""

import contextlib

import click

from rollbook.model.config_responses import ConfigHistory, ConfigInfo
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import PRINTED_FIELDS, data_id_argument, make_note_query, note_option
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.output.formats import format_time, output_option, print_result, select_fields
from rollbook_cli.subcommand_base import api_command
from rollbook_common.program.tables import format_table


@api_command("history")
@data_id_argument
@output_option
async def list_config_history(api: ApiClient, data_id: str, output: str) -> None:
    """List the versions of a configuration.

    The newest version comes first. The history remains available for 30 days after a configuration is
    deleted.
    """
    versions = (await api.fetch_json(f"{config_url_path(data_id)}/history", ConfigHistory)).versions
    rows: list[tuple[str, ...]] = [("VERSION", "CHANGED (UTC)", "BY", "TYPE", "BYTES", "MD5")]
    rows += [
        (str(v.version), format_time(v.changed_at), v.changed_by, v.type, str(v.size), v.md5)
        if v.md5
        else (str(v.version), format_time(v.changed_at), v.changed_by, "deleted", "", "")
        for v in versions
    ]
    notes = [_describe_change(v) for v in versions]
    if any(notes):
        rows = [(*row, note) for row, note in zip(rows, ["NOTE", *notes], strict=True)]
    result = [select_fields(v, *PRINTED_FIELDS, "note", "restored_version", "proposed_by") for v in versions]
    print_result(output, result, lambda: format_table(rows, width=0 if any(notes) else None))


def _describe_change(version: ConfigInfo) -> str:
    rollback = f"Rolled back to version {version.restored_version}" if version.restored_version else ""
    proposer = f"Proposed by {version.proposed_by}" if version.proposed_by else ""
    return ": ".join(filter(None, (rollback, proposer, version.note)))


@api_command("rollback", writes=True)
@data_id_argument
@click.argument("version", type=click.IntRange(min=1), required=False)
@note_option
async def roll_back_config(api: ApiClient, data_id: str, version: int | None, note: str | None) -> None:
    """Roll back to an earlier version.

    Publishes the content and attributes of VERSION, such as its description and tags, as a new version.
    VERSION defaults to the previous version. You can also use this command to restore a deleted
    configuration.
    """
    query = {} if version is None else {"version": str(version)}
    path = f"{config_url_path(data_id)}/rollback"
    history: list[ConfigInfo] = []
    with contextlib.suppress(click.ClickException):  # A rollback does not require read access.
        history = (await api.fetch_json(f"{config_url_path(data_id)}/history", ConfigHistory)).versions
    published = await api.send_json("POST", path, ConfigInfo, query=query | make_note_query(note))
    old = "the previous version" if version is None else f"version {version}"
    if history and history[0].version == published.version:
        click.echo(f"{data_id} is unchanged, because it already matches {old}")
    else:
        click.echo(f"{data_id} rolled back to {old} (now version {published.version})")
    if history and history[0].md5 == published.md5:
        different = next((v.version for v in history if v.md5 not in {"", published.md5}), None)
        hint = f"; the latest version with different content is {different}" if different else ""
        click.echo(f"Warning: the rollback did not change the content{hint}", err=True)
    await warn_of_kept_clients(api, data_id)

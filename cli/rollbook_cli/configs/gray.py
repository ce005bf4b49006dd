"""Implements ``rollbook config gray``, which releases new content to selected clients first."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING
from urllib.parse import quote

import click

from rollbook.model.config_responses import (
    ConfigClients,
    ConfigHistory,
    ConfigInfo,
    GrayVersion,
    GrayVersions,
)
from rollbook.model.configs import BETA, MAX_GRAY_IPS, TAG_PREFIX
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import (
    STANDARD_INPUT,
    data_id_argument,
    make_note_query,
    note_option,
    read_text_argument,
    warn_of_syntax_error,
)
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.connection.api_client import RefusedError
from rollbook_cli.output.formats import format_time, output_option, print_result, select_fields
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command
from rollbook_common.program.tables import format_table

if TYPE_CHECKING:
    from rollbook_cli.connection.api_client import ApiClient


async def _fetch_releases(api: ApiClient, data_id: str) -> list[GrayVersion]:
    return (await api.fetch_json(f"{config_url_path(data_id)}/gray", GrayVersions)).gray


def _gray_url_path(data_id: str, name: str) -> str:
    return f"{config_url_path(data_id)}/gray/{quote(name, safe='')}"


async def _choose_release(api: ApiClient, data_id: str, name: str | None, tag: str | None) -> str:
    if name is not None and tag is not None:
        raise click.UsageError("NAME cannot be combined with --tag")
    if name not in {None, BETA} and not str(name).startswith(TAG_PREFIX):
        raise click.UsageError(f"invalid NAME {name!r}: must be {BETA} or {TAG_PREFIX}TAG (or use --tag TAG)")
    if name or tag is not None:
        return name or f"{TAG_PREFIX}{tag}"
    names = [release.gray for release in await _fetch_releases(api, data_id)]
    if not names:
        raise click.ClickException(f"{data_id} has no gray releases")
    if len(names) > 1:
        raise click.UsageError(f"{data_id} has several gray releases; specify one of: {', '.join(names)}")
    return names[0]


async def _warn_of_newer_version(api: ApiClient, data_id: str, name: str) -> None:
    with contextlib.suppress(RefusedError):  # There may be no regular version, or no read access.
        regular = (await api.fetch_json(f"{config_url_path(data_id)}/history", ConfigHistory)).versions[0]
        for release in await _fetch_releases(api, data_id):
            if release.gray == name and regular.changed_at > release.version.changed_at:
                click.echo(
                    f"Warning: this replaces version {regular.version}, which is newer than the gray release",
                    err=True,
                )


async def _warn_of_unused_addresses(api: ApiClient, data_id: str, ips: list[str]) -> None:
    with contextlib.suppress(click.ClickException):  # The release exists, so the command must not fail now.
        path = f"{config_url_path(data_id)}/clients"
        found = await api.fetch_json(path, ConfigClients, query={"size": str(MAX_GRAY_IPS)})
        unused = sorted(set(ips) - {client.ip for client in found.clients})
        if unused and found.total <= len(found.clients) and not found.silent_replicas:
            click.echo(
                f"Warning: no client is watching {data_id} from {', '.join(unused)}; "
                "`rollbook config clients` shows the addresses that clients connect from",
                err=True,
            )


_name_argument = click.argument("name", required=False)
_tag_option = click.option("--tag", help="Select the gray release for this tag instead of giving its NAME.")


@api_command("list")
@data_id_argument
@output_option
async def list_gray_releases(api: ApiClient, data_id: str, output: str) -> None:
    """List the gray releases of a configuration.

    A client receives the first release that matches it. To see what a release changes, run
    `rollbook config diff DATAID --to NAME`.
    """
    found = await _fetch_releases(api, data_id)
    rows = [("NAME", "CLIENTS", "CHANGED (UTC)", "BY", "NOTE")]
    rows += [
        (r.gray, r.recipients, format_time(r.version.changed_at), r.version.changed_by, r.version.note)
        for r in found
    ]
    result = [
        select_fields(r, "gray", "ips", "clients", "tag")
        | select_fields(r.version, "md5", "changed_at", "changed_by", "note")
        for r in found
    ]
    print_result(
        output,
        result,
        lambda: format_table(rows) if found else f"{data_id} has no gray releases.",
        names=lambda: [r.gray for r in found],
    )


@api_command("start", writes=True)
@data_id_argument
@click.argument("file", type=click.Path(), default=STANDARD_INPUT)
@click.option(
    "--ip",
    "ips",
    multiple=True,
    metavar="ADDRESS",
    help="Select the clients that connect from this address. Can be repeated or be a comma-separated list.",
)
@click.option("--tag", help="Select the clients that present this tag.")
@note_option
async def start_gray_release(
    api: ApiClient, data_id: str, file: str, *, ips: tuple[str, ...], tag: str | None, note: str | None
) -> None:
    """Start or update a gray release.

    The selected clients receive the content of FILE, or of standard input if FILE is omitted or is '-'. All
    other clients continue to receive the regular version.

    A release by IP address is named `beta`, and a release by tag is named `tag_TAG`. If the release already
    exists, its content and addresses are replaced.

    A gray release is not a form of access control. Anyone who can read the configuration can read the
    release.
    """
    if bool(ips) == bool(tag):
        raise click.UsageError("specify either --ip or --tag")
    text = read_text_argument(file)
    path = _gray_url_path(data_id, BETA if ips else f"{TAG_PREFIX}{tag}")
    rule = {"ips": ",".join(ips)} if ips else {}
    release = await api.send_json("PUT", path, GrayVersion, text, query=rule | make_note_query(note))
    warn_of_syntax_error(data_id, text, release.version.type)
    click.echo(f"Published gray release {release.gray} of {data_id} for {release.recipients}")
    if ips:
        await _warn_of_unused_addresses(api, data_id, release.ips)


@api_command("promote", writes=True)
@data_id_argument
@_name_argument
@_tag_option
@note_option
async def promote_gray_release(
    api: ApiClient, data_id: str, name: str | None, *, tag: str | None, note: str | None
) -> None:
    """Make a gray release the regular version.

    This also ends the release. You can omit NAME if the configuration has only one gray release.
    """
    name = await _choose_release(api, data_id, name, tag)
    await _warn_of_newer_version(api, data_id, name)
    published = await api.send_json(
        "POST", f"{_gray_url_path(data_id, name)}/promote", ConfigInfo, query=make_note_query(note)
    )
    click.echo(f"Promoted gray release {name} of {data_id} (now version {published.version})")
    await warn_of_kept_clients(api, data_id)


@api_command("stop", writes=True)
@data_id_argument
@_name_argument
@_tag_option
async def stop_gray_release(api: ApiClient, data_id: str, name: str | None, tag: str | None) -> None:
    """Stop a gray release.

    Its clients return to the regular version. You can omit NAME if the configuration has only one gray
    release.
    """
    name = await _choose_release(api, data_id, name, tag)
    await api.send_json("DELETE", _gray_url_path(data_id, name), type(None))
    click.echo(f"Stopped gray release {name} of {data_id}")


@click.group(
    "gray",
    cls=GroupWithGlobalOptions,
    commands=[list_gray_releases, start_gray_release, promote_gray_release, stop_gray_release],
)
def gray_commands() -> None:
    """Start, promote and stop gray releases.

    A gray release serves different content to clients that are selected by IP address or by tag.
    """

"""Implements ``rollbook config gray``, which releases new content to selected clients first."""

import contextlib
from urllib.parse import quote

import click

from rollbook.model.config_responses import ConfigClients, ConfigInfo, GrayVersion, GrayVersions
from rollbook.model.configs import (
    BETA,
    IF_VERSION_HEADER,
    MAX_GRAY_IPS,
    TAG_PREFIX,
    compute_md5,
    make_precondition,
)
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import (
    STANDARD_INPUT,
    base_version_option,
    data_id_argument,
    make_base_query,
    make_note_query,
    note_option,
    read_text_argument,
    warn_of_syntax_error,
)
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import format_time, output_option, print_result, select_fields
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command
from rollbook_common.program.tables import format_table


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


async def _protect_other_release(api: ApiClient, data_id: str, text: bytes, ips: str) -> dict[str, str]:
    """Return a precondition for replacing ``beta``. Fail if that changes its content and drops an address."""
    try:
        beta = next((r for r in await _fetch_releases(api, data_id) if r.gray == BETA), None)
    except RefusedError:
        return {}  # Starting a release does not require read access.
    if beta is None:
        return make_precondition("")
    if beta.version.md5 != compute_md5(text) and set(beta.targets) - set(map(str.strip, ips.split(","))):
        raise click.ClickException(
            f"{data_id} already has a gray release with different content for {beta.recipients}, and there "
            "can be only one release by address; add --replace to replace it, or use --tag"
        )
    return {IF_VERSION_HEADER: str(beta.version.version)}


async def _warn_of_unused_addresses(api: ApiClient, data_id: str, ips: list[str]) -> None:
    with contextlib.suppress(click.ClickException):  # The release exists, so the command must not fail now.
        path = f"{config_url_path(data_id)}/clients"
        found = await api.fetch_json(path, ConfigClients, query={"size": str(MAX_GRAY_IPS)})
        unused = sorted(set(ips) - {client.ip for client in found.clients})
        if unused and found.total <= len(found.clients) and not found.silent_replicas:
            command = format_follow_up(t"rollbook config clients {data_id}", **api.scope)
            click.echo(
                f"Warning: no client is watching {data_id} from {', '.join(unused)}; "
                f"`{command}` shows the addresses that clients connect from",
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
@click.option("--replace", is_flag=True, help="Replace a release of different content for other addresses.")
@base_version_option
@note_option
async def start_gray_release(
    api: ApiClient,
    data_id: str,
    file: str,
    *,
    ips: tuple[str, ...],
    tag: str | None,
    replace: bool,
    base_version: int | None,
    note: str | None,
) -> None:
    """Start or update a gray release.

    The selected clients receive the content of FILE, or of standard input if FILE is omitted or is '-'. All
    other clients continue to receive the regular version.

    A release by IP address is named `beta`, and a release by tag is named `tag_TAG`. If the release already
    exists, its content and addresses are replaced. Changing the content while also removing an address
    requires --replace.

    A gray release is not a form of access control. Anyone who can read the configuration can read the
    release.
    """
    if bool(ips) == bool(tag):
        raise click.UsageError("specify either --ip or --tag")
    text = read_text_argument(file)
    path = _gray_url_path(data_id, BETA if ips else f"{TAG_PREFIX}{tag}")
    rule = {"ips": ",".join(ips)} if ips else {}
    headers = await _protect_other_release(api, data_id, text, rule["ips"]) if ips and not replace else {}
    query = rule | make_note_query(note) | make_base_query(base_version)
    release = await api.send_json("PUT", path, GrayVersion, text, query=query, headers=headers)
    warn_of_syntax_error(data_id, text, release.version.type)
    click.echo(f"Published gray release {release.gray} of {data_id} for {release.recipients}")
    if ips:
        await _warn_of_unused_addresses(api, data_id, release.ips)


@api_command("promote", writes=True)
@data_id_argument
@_name_argument
@_tag_option
@base_version_option
@note_option
async def promote_gray_release(
    api: ApiClient,
    data_id: str,
    name: str | None,
    *,
    tag: str | None,
    base_version: int | None,
    note: str | None,
) -> None:
    """Make a gray release the regular version.

    This also ends the release. You can omit NAME if the configuration has only one gray release. If the
    regular content has changed since the release began, the command requires --base-version.
    """
    name = await _choose_release(api, data_id, name, tag)
    path, query = _gray_url_path(data_id, name), make_note_query(note) | make_base_query(base_version)
    published = await api.send_json("POST", f"{path}/promote", ConfigInfo, query=query)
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

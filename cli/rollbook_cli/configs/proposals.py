"""Implements ``rollbook config propose`` and ``rollbook config proposal``, which review changes first."""

import signal
import sys

import click
import msgspec

from rollbook.model.config_responses import ConfigInfo, Proposal, ProposalInfo, ProposalList
from rollbook.model.configs import CONFIG_TYPES
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.changed_lines import reveal_option, reveals_secrets
from rollbook_cli.configs.content import (
    STANDARD_INPUT,
    base_version_option,
    data_id_argument,
    fetch_formal_text,
    make_base_query,
    make_note_query,
    note_option,
    read_text_argument,
)
from rollbook_cli.configs.diff import format_diff, make_reveal_query
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.configs.key_commands import warn_of_edit
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import format_time, output_option, print_result, print_table
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command, handle_interrupts
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.secret_masking import mask_secrets


def _check_etag(_: click.Context, __: click.Parameter, value: str | None) -> str | None:
    if value is not None and not (value.isascii() and value.isalnum()):
        raise click.BadParameter("must be the ETag that `rollbook config proposal show` prints")
    return value


etag_option = click.option(
    "--etag",
    callback=_check_etag,
    help="The ETag from `rollbook config proposal show`. The command fails if the proposal or the "
    "configuration has changed since then.",
)


def proposal_url_path(data_id: str) -> str:
    return f"{config_url_path(data_id)}/proposal"


def _format_proposal(proposal: Proposal) -> str:
    attributes = proposal.type, proposal.description, ",".join(proposal.tags), proposal.app
    lines = [
        f"Proposed by:  {proposal.proposed_by or '-'}",
        f"Proposed at:  {format_time(proposal.proposed_at)} UTC",
        f"Note:         {proposal.note or '-'}",
        f"Attributes:   {'; '.join(filter(None, attributes))}",
        f"ETag:         {proposal.etag}",
        "",
        format_diff(proposal.diff).removesuffix("\n") or "The content is the same as the current version.",
    ]
    return "\n".join(lines)


def describe_outdated(proposal: ProposalInfo) -> str:
    return (
        f"{proposal.data_id} has changed since this proposal was made, so publishing it may undo those "
        f"changes; merge them and propose again with --base-version {proposal.current_version}, or pass that "
        "option to `rollbook config proposal publish` to overwrite them"
    )


async def _warn_of_problems(api: ApiClient, proposal: ProposalInfo, content: bytes) -> None:
    if proposal.base_version != proposal.current_version:
        click.echo(f"Warning: {describe_outdated(proposal)}", err=True)
    present = await fetch_formal_text(api, proposal.data_id)
    await warn_of_edit(
        api, proposal.data_id, present.text, content, select_format(proposal.data_id, proposal.type)
    )


async def review_proposal(api: ApiClient, data_id: str, etag: str | None, verb: str) -> str:
    """Return the ETag of what the user has seen. Without ``etag``, show the proposal and ask about it."""
    if etag is not None:
        return etag
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        command = format_follow_up(t"rollbook config proposal show {data_id}", **api.scope)
        raise click.UsageError(
            "--etag is required without a terminal, so that only what you reviewed is published; "
            f"`{command}` prints it"
        )
    proposal = await api.fetch_json(proposal_url_path(data_id), Proposal, query=make_reveal_query())
    click.echo(_format_proposal(proposal))
    await _warn_of_problems(api, proposal, proposal.content.encode())
    with handle_interrupts(signal.default_int_handler):
        click.confirm(f"{verb} this proposal?", abort=True)
    return proposal.etag


@api_command("propose", writes=True)
@data_id_argument
@click.argument("file", type=click.Path(), default=STANDARD_INPUT)
@click.option("--type", "type_", type=click.Choice(CONFIG_TYPES), help="Format of a new configuration.")
@base_version_option
@note_option
async def propose_config(
    api: ApiClient, data_id: str, file: str, *, type_: str | None, base_version: int | None, note: str | None
) -> None:
    """Propose a change for review.

    Stores the content of FILE, or of standard input if FILE is omitted or is '-', as a draft that no client
    receives. A configuration has at most one proposal, and only its author can replace it.
    """
    text, query = read_text_argument(file), make_note_query(note) | make_base_query(base_version)
    query |= {"type": type_} if type_ else {}
    proposal = await api.send_json("PUT", proposal_url_path(data_id), ProposalInfo, text, query=query)
    await _warn_of_problems(api, proposal, text)
    click.echo(f"Proposed a change to {data_id}")


@api_command("list")
@click.option("--all-namespaces", "-A", is_flag=True, help="List the proposals in all namespaces.")
@output_option
async def list_proposals(api: ApiClient, output: str, *, all_namespaces: bool) -> None:
    """List the pending proposals in all groups."""
    query = {} if all_namespaces else {"namespace": api.scope["namespace"]}
    found = (await api.fetch_json("/config-proposals", ProposalList, query=query, scoped=False)).proposals
    rows = [("NAMESPACE", "GROUP", "DATA ID", "PROPOSED (UTC)", "BY", "NOTE")]
    rows += [
        (p.namespace, p.group, p.data_id, format_time(p.proposed_at), p.proposed_by, p.note) for p in found
    ]
    print_table(output, found, rows, nothing="No proposals found.", names=[p.data_id for p in found])


@api_command("show")
@data_id_argument
@output_option
@reveal_option
async def show_proposal(api: ApiClient, data_id: str, output: str) -> None:
    """Show a proposal's author, note, ETag and diff.

    The diff compares the proposal with the current version. Secrets are masked in every output format.
    """
    proposal = await api.fetch_json(proposal_url_path(data_id), Proposal, query=make_reveal_query())
    shown = proposal
    if not reveals_secrets():
        masked = mask_secrets(proposal.content.encode(), select_format(data_id, proposal.type))
        shown = msgspec.structs.replace(proposal, content=masked.decode())
    print_result(output, shown, lambda: _format_proposal(proposal))
    await _warn_of_problems(api, proposal, proposal.content.encode())


@api_command("publish", writes=True)
@data_id_argument
@etag_option
@base_version_option
@note_option
@reveal_option
async def publish_proposal(
    api: ApiClient, data_id: str, etag: str | None, base_version: int | None, note: str | None
) -> None:
    """Publish a proposal that you have reviewed.

    On a terminal, the command shows the diff and asks for confirmation. Otherwise, it requires --etag. Unless
    you give a --note, the history shows the note of the proposal.
    """
    etag = await review_proposal(api, data_id, etag, "Publish")
    headers = {"If-Match": f'"{etag}"'}
    path = f"{proposal_url_path(data_id)}/publish"
    query = make_note_query(note) | make_base_query(base_version)
    published = await api.send_json("POST", path, ConfigInfo, query=query, headers=headers)
    click.echo(f"Published the proposal for {data_id} (now version {published.version})")
    await warn_of_kept_clients(api, data_id)


@api_command("reject", writes=True)
@data_id_argument
@etag_option
async def reject_proposal(api: ApiClient, data_id: str, etag: str | None) -> None:
    """Reject a proposal, or withdraw your own.

    Rejecting someone else's proposal requires write access. The proposed content is not kept.
    """
    headers = {"If-Match": f'"{etag}"'} if etag else {}
    await api.send_json("DELETE", proposal_url_path(data_id), type(None), headers=headers)
    click.echo(f"Removed the proposal for {data_id}")


@click.group(
    "proposal",
    cls=GroupWithGlobalOptions,
    commands=[list_proposals, show_proposal, publish_proposal, reject_proposal],
)
def proposal_commands() -> None:
    """Review, publish and reject proposals.

    A proposal is a draft that was made with `rollbook config propose`.
    """

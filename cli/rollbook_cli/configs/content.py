"""Commands that work on a single configuration: get, put, edit, diff, history, rollback and clients.

The helpers that fetch and publish content are also used by ``config import``, ``config export``, ``apply``
and ``dev``. Content is handled as bytes, so that line endings and byte order marks survive a round trip.
"""

from __future__ import annotations

import contextlib
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar
from urllib.parse import quote

import click
import msgspec

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.config_responses import ConfigClients, ConfigHistory, ConfigInfo
from rollbook.model.configs import (
    CONFIG_TYPES,
    ENCRYPTED_DATA_KEY_HEADER,
    GRAY_HEADER,
    check_data_id,
    compute_md5,
    guess_config_type,
    make_precondition,
)
from rollbook.net.http_client import config_url_path
from rollbook.patterns import WILDCARD
from rollbook_cli import exit_codes
from rollbook_cli.api_client import RefusedError, is_unknown_parameter
from rollbook_cli.completion import CONFIG_NAME
from rollbook_cli.configs.diff import format_diff, format_text_diff
from rollbook_cli.configs.edit import EditedFile
from rollbook_cli.output.formats import format_time, output_option, print_result, select_fields
from rollbook_cli.subcommand_base import api_command, handle_interrupts
from rollbook_common.api import config_delivery
from rollbook_common.files.text_files import UTF_8, convert_to_utf8, detect_content_encoding
from rollbook_common.program.tables import format_table
from rollbook_common.program.wording import format_count

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from rollbook_cli.api_client import ApiClient

CommandT = TypeVar("CommandT", bound="Callable[..., Any] | click.Command")

STANDARD_INPUT: Final = "-"

_QUERY_DETAILS: Final = frozenset({"namespace", "group", "type", "description", "tags", "app"})
"""Fields that can be sent as query parameters."""
_MAX_QUERY_LENGTH: Final = 4096
"""Keeps the request line within the limits of servers. A Chinese character takes nine bytes in a URL."""

PRINTED_FIELDS: Final = (
    *("namespace", "group", "data_id", "version", "md5", "size", "type", "description", "tags"),
    *("app", "use", "effect", "schema", "changed_at", "changed_by", "source"),
)

_ANSWER: Final = click.Choice(["y", "n", "e"])


class PresentText(NamedTuple):
    """The current state of a configuration. All fields are empty if the configuration does not exist."""

    text: bytes = b""
    md5: str = ""
    type: str = ""
    version: str = ""
    encrypted_data_key: str = ""


def _check_data_id_argument(_: click.Context, __: click.Parameter, value: str) -> str:
    if not value:
        return value
    try:
        return check_data_id(value, "DATAID")
    except Problem as problem:
        raise click.BadParameter(problem.detail) from None


data_id_argument = click.argument(
    "data_id", metavar="DATAID", type=CONFIG_NAME, callback=_check_data_id_argument
)

note_option = click.option("--note", help="Description of the change, shown by `rollbook config history`.")


@contextlib.contextmanager
def note_query(note: str | None) -> Iterator[dict[str, str]]:
    """Yield the query parameters for ``--note``, and explain the error of a registry that predates notes."""
    try:
        yield {"note": note} if note else {}
    except RefusedError as error:
        if note and is_unknown_parameter(error):
            raise click.ClickException(
                "this registry is too old to store change notes; omit --note"
            ) from None
        raise


def data_id_pattern_argument(**options: Any) -> Callable[[CommandT], CommandT]:
    """Return a DATAID argument that also accepts wildcard patterns."""

    def check(context: click.Context, parameter: click.Parameter, value: str) -> str:
        _check_data_id_argument(context, parameter, value.replace(WILDCARD, ""))
        return value

    return click.argument(
        "data_id", **{"metavar": "DATAID", "type": CONFIG_NAME, "callback": check, **options}
    )


async def fetch_formal_text(api: ApiClient, data_id: str, **scope: str) -> PresentText:
    """Fetch the regular version of a configuration, even if a gray release targets this machine.

    Returns an empty result if the configuration does not exist.
    """
    path = config_url_path(data_id)
    try:
        response = await api.fetch_text(path, scope)
        if GRAY_HEADER in response.headers:
            response = await api.fetch_text(f"{path}/gray/formal", scope)
    except RefusedError as error:
        # A 404 without a field means that the server does not serve configurations at all.
        if error.code != "not_found" or not error.field:
            raise
        return PresentText()
    text, headers = response.body, response.headers
    return PresentText(
        text,
        compute_md5(text),
        headers.get("Config-Type", ""),
        headers.get("Config-Version", ""),
        headers.get(ENCRYPTED_DATA_KEY_HEADER, ""),
    )


async def publish_text(
    api: ApiClient, data_id: str, text: bytes, *, expected_md5: str | None, details: dict[str, str]
) -> ConfigInfo:
    headers = make_precondition(expected_md5)
    return await api.send_json(
        "PUT", config_url_path(data_id), ConfigInfo, text, query=details, headers=headers
    )


async def write_config(
    api: ApiClient,
    data_id: str,
    text: bytes,
    *,
    expected_md5: str,
    details: dict[str, Any],
    note: str | None = None,
) -> None:
    """Publish content with its metadata, using the batch endpoint if query parameters cannot carry it all."""
    with note_query(note) as query:
        if details.keys() <= _QUERY_DETAILS and len(quote(str(details | query))) <= _MAX_QUERY_LENGTH:
            query |= {
                name: value if isinstance(value, str) else ",".join(value) for name, value in details.items()
            }
            headers = make_precondition(expected_md5)
            await api.send_json(
                "PUT", config_url_path(data_id), msgspec.Raw, text, query=query, headers=headers
            )
        else:
            item = {**api.scope, "data_id": data_id, "text": text.decode(), "md5": expected_md5, **details}
            await api.send_json(
                "POST", "/configs", msgspec.Raw, {"configs": [item]}, query=query, scoped=False
            )


async def change_after_question(
    changes: dict[str, Callable[[], Awaitable[object]]], *, question: str, result: str
) -> None:
    """Ask for confirmation, then apply the changes in order. ``changes`` is keyed by configuration name.

    An empty ``question`` skips the prompt. A failed change does not stop the remaining changes, but it is
    reported and makes the command exit with 1. ``result`` is the verb for the summary, such as "deleted".
    """
    if question:
        with handle_interrupts(signal.default_int_handler):
            click.confirm(question, abort=True)
    refused = 0
    for name, change in changes.items():
        try:
            await change()
        except click.ClickException as error:
            refused += 1
            click.echo(f"{name}: {error.message}", err=True)
    click.echo(
        f"{format_count(len(changes) - refused, 'configuration')} {result}"
        + (f", {refused} failed" if refused else "")
    )
    if refused:
        raise click.exceptions.Exit(exit_codes.FAILURE)


def read_text_argument(file: str) -> bytes:
    """Read a file or standard input and validate it as configuration content.

    Other encodings are converted to UTF-8. CRLF line endings and a UTF-8 byte order mark are preserved,
    because they are part of the content.
    """
    if not file:
        raise click.UsageError(f"invalid FILE '': must be a path, or '{STANDARD_INPUT}' for standard input")
    try:
        data = sys.stdin.buffer.read() if file == STANDARD_INPUT else Path(file).read_bytes()
    except OSError as error:
        raise click.UsageError(f"{file}: {error.strerror}") from None
    name = "standard input" if file == STANDARD_INPUT else file
    try:
        return check_text(convert_text(data, name), name)
    except ValueError as error:
        raise click.UsageError(f"{name}: {error}") from None


def convert_text(data: bytes, name: str) -> bytes:
    """Convert content to UTF-8 and tell the user. Raises ``ValueError`` if it cannot be decoded."""
    encoding = detect_content_encoding(data)
    if encoding != UTF_8:
        data = convert_to_utf8(data)
        click.echo(f"Converted {name} from {encoding.upper()} to UTF-8", err=True)
    return data


def check_text(text: bytes, name: str) -> bytes:
    try:
        return check_config_content(text, name)
    except Problem as problem:
        raise click.ClickException(problem.detail) from None


def warn_of_syntax_error(data_id: str, text: bytes, config_type: str) -> None:
    """Print the same findings that the console shows when it reviews this content."""
    from rollbook_common.configs.syntax import check_syntax  # noqa: PLC0415  # most commands parse nothing

    try:
        findings = check_syntax(text.decode(), config_type)
    except Problem:
        click.echo(
            f"Note: {data_id} was not checked, because that requires PyYAML (pip install pyyaml)", err=True
        )
        return
    for finding in findings:
        click.echo(f"Warning: {data_id}: {finding}", err=True)


# --- commands --------------------------------------------------------------------------------------------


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

    With DATAID, print the content exactly as it was published. Exits with 1 if the configuration does not
    exist.

    If DATAID is omitted or contains the wildcard '*', list the matching configurations instead.
    """
    if not data_id or WILDCARD in data_id:
        await _list_configs(api, data_id or search, output)
        return
    answer = await api.fetch_text(config_url_path(data_id), {"tag": tag} if tag else {})
    if output == "json":
        details = {
            "data_id": data_id,
            "version": int(answer.headers.get("Config-Version", 0)),
            "type": answer.headers.get("Config-Type", ""),
            "md5": compute_md5(answer.body),
            "text": answer.body.decode(),
        }
        print_result(output, details, str)
    else:
        click.echo(answer.body, nl=False)
    api.warn_if_stale("this configuration")


async def _list_configs(api: ApiClient, search: str, output: str) -> None:
    found = await fetch_config_pages(api, search=search)
    rows = [("GROUP", "NAME", "TYPE", "BYTES", "VERSION", "CHANGED (UTC)", "BY")]
    rows += [
        (c.group, c.data_id, c.type, str(c.size), str(c.version), format_time(c.changed_at), c.changed_by)
        for c in found
    ]
    result = [select_fields(config, *PRINTED_FIELDS) for config in found]
    print_result(
        output,
        result,
        lambda: format_table(rows) if found else "No configurations found.",
        names=lambda: [c.data_id for c in found],
    )


async def fetch_config_pages(api: ApiClient, **filters: str) -> list[ConfigInfo]:
    return await api.list_configs(api.scope | {name: value for name, value in filters.items() if value})


@api_command("put")
@data_id_argument
@click.argument("file", type=click.Path(), default=STANDARD_INPUT)
@click.option(
    "--type",
    "config_type",
    type=click.Choice(CONFIG_TYPES),
    help="Format of the content. Defaults to the current type. For a new configuration, the type is inferred "
    "from the file extension in DATAID.",
)
@click.option("--description", help="Description of the configuration. Defaults to the current description.")
@click.option(
    "--expected-md5",
    help="Publish only if the current content has this MD5 hash, as shown by `rollbook config get -o json`. "
    "Pass an empty string to publish only if the configuration does not exist yet.",
)
@note_option
async def put_config(
    api: ApiClient,
    data_id: str,
    file: str,
    config_type: str | None,
    description: str | None,
    *,
    expected_md5: str | None,
    note: str | None,
) -> None:
    """Create or update a configuration.

    The content is read from FILE, or from standard input if FILE is omitted or is '-'.
    """
    text = read_text_argument(file)
    details = {"type": config_type, "description": description}
    with note_query(note) as query:
        query |= {name: value for name, value in details.items() if value is not None}
        published = await publish_text(api, data_id, text, expected_md5=expected_md5, details=query)
    warn_of_syntax_error(data_id, text, published.type)
    click.echo(f"{data_id} published (version {published.version})")


@api_command("edit")
@data_id_argument
@click.option("--yes", "-y", is_flag=True, help="Publish the edited content without asking for confirmation.")
@note_option
async def edit_config(api: ApiClient, data_id: str, *, yes: bool, note: str | None) -> None:
    """Edit a configuration in your editor.

    Opens the content in $VISUAL or $EDITOR. When you close the editor, shows the diff and asks for
    confirmation before publishing.

    If someone else changes the configuration in the meantime, nothing is published and your edits are saved
    to a file.
    """
    present = await fetch_formal_text(api, data_id)
    if api.is_sidecar:
        raise click.ClickException(
            "cannot edit configurations through a sidecar; connect to a registry with --at HOST:8848"
        )
    with EditedFile(data_id, present.text) as file:
        answer = "e"
        while answer == "e":
            text = file.edit()
            if text != present.text:
                # Content that cannot be converted is reported when it is validated.
                with contextlib.suppress(ValueError):
                    text = convert_text(text, data_id)
            if text != present.text:
                with handle_interrupts(signal.default_int_handler):
                    answer = "y" if yes else _ask_to_publish(data_id, present, text)
            if text == present.text or answer == "n":
                click.echo(f"Edit canceled, {data_id} was not changed")
                return
        check_text(text, data_id)
        try:
            with note_query(note) as query:
                published = await publish_text(api, data_id, text, expected_md5=present.md5, details=query)
        except RefusedError as error:
            if error.code != "precondition_failed":
                raise
            raise click.ClickException(
                f"{data_id} was changed by someone else while you were editing it, so your edits were not "
                f"published. To compare the two versions, run `rollbook config diff {data_id} {file.path}`"
            ) from None
    if yes:
        warn_of_syntax_error(data_id, text, published.type)
    click.echo(f"{data_id} published (version {published.version})")


def _ask_to_publish(data_id: str, present: PresentText, text: bytes) -> str:
    """Show the diff and any validation errors. Return "y" to publish, "n" to cancel or "e" to edit again."""
    try:
        check_config_content(text, data_id)
    except Problem as problem:
        click.echo(problem.detail, err=True)
        return "e" if click.confirm("Reopen the editor?", default=True) else "y"
    click.echo(format_text_diff(present.text, text, old_name=data_id, new_name="your version"), nl=False)
    warn_of_syntax_error(data_id, text, present.type or guess_config_type(data_id))
    return str(click.prompt("Publish these changes? [y]es, [n]o, [e]dit again", type=_ANSWER, default="n"))


@api_command("diff")
@data_id_argument
@click.argument("file", type=click.Path(), default="")
@click.option(
    "--from",
    "from_",
    default="",
    help="Version to compare from: a version number, or the name of a gray release (beta or tag_NAME).",
)
@click.option(
    "--to",
    default="",
    help="Version to compare to: a version number, or the name of a gray release (beta or tag_NAME). "
    "Defaults to the current version.",
)
@click.option(
    "--from-namespace",
    default="",
    help="Rollbook namespace to compare from. Defaults to the value of --namespace.",
)
async def diff_config(
    api: ApiClient, data_id: str, file: str, from_: str, to: str, from_namespace: str
) -> None:
    """Compare versions of a configuration.

    Compares the current content with FILE ('-' for standard input), with another version, or with the same
    configuration in another namespace. By default, shows the most recent change.

    Exits with 0 if there are no differences, 1 if there are differences, and 2 on an error.
    """
    if file and (from_ or to or from_namespace):
        raise click.UsageError("FILE cannot be combined with --from, --to or --from-namespace")
    try:
        if file:
            text = read_text_argument(file)
            present = await fetch_formal_text(api, data_id)
            diff = format_text_diff(present.text, text, old_name=data_id, new_name=file)
        else:
            query = {"from": from_, "to": to, "from_namespace": from_namespace}
            answer = await api.fetch_text(
                f"{config_url_path(data_id)}/diff", {name: value for name, value in query.items() if value}
            )
            diff = format_diff(answer.body.decode())
    except click.ClickException as error:
        error.show()
        raise click.exceptions.Exit(exit_codes.COMPARISON_FAILED) from None
    # Write redirected output as bytes. On Windows, text mode would change the encoding and line endings,
    # which would corrupt the patch.
    click.echo(diff if sys.stdout.isatty() else diff.encode(), nl=False)
    if diff:
        raise click.exceptions.Exit(exit_codes.DIFFERENCES_FOUND)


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
    result = [select_fields(v, *PRINTED_FIELDS, "note", "restored_version") for v in versions]
    print_result(output, result, lambda: format_table(rows, width=0 if any(notes) else None))


def _describe_change(version: ConfigInfo) -> str:
    rollback = f"Rolled back to version {version.restored_version}" if version.restored_version else ""
    return ": ".join(filter(None, (rollback, version.note)))


@api_command("rollback")
@data_id_argument
@click.argument("version", type=click.IntRange(min=1), required=False)
@note_option
async def roll_back_config(api: ApiClient, data_id: str, version: int | None, note: str | None) -> None:
    """Roll back to an earlier version.

    Publishes the content of VERSION as a new version. VERSION defaults to the previous version. You can also
    use this command to restore a deleted configuration.
    """
    query = {} if version is None else {"version": str(version)}
    path = f"{config_url_path(data_id)}/rollback"
    with note_query(note) as noted:
        published = await api.send_json("POST", path, ConfigInfo, query=query | noted)
    old = "the previous version" if version is None else f"version {version}"
    click.echo(f"{data_id} rolled back to {old} (now version {published.version})")


@api_command("clients")
@data_id_argument
@output_option
async def list_config_clients(api: ApiClient, data_id: str, output: str) -> None:
    """Show which clients are up to date.

    Lists the clients that are watching a configuration, with the up-to-date clients last. A sidecar that
    mounts the configuration is up to date once it has written the file and reloaded the application. Exits
    with 1 if any client is not up to date.
    """
    found = await api.fetch_json(f"{config_url_path(data_id)}/clients", ConfigClients)
    # Older registries report only whether a client has received the content.
    delivered = found.current if found.delivered is None else found.delivered
    for client in found.clients:
        client.state = client.state or (
            config_delivery.DELIVERED if client.current else config_delivery.OUTDATED
        )
    has_reasons = any(c.reason for c in found.clients)
    rows = [("CLIENT", "ADDRESS", "PROTOCOL", "CONTENT", "SINCE (UTC)", "REASON" if has_reasons else "")]
    rows += [
        (
            c.name,
            c.ip,
            c.protocol,
            config_delivery.describe_state(c.state, c.md5),
            format_time(c.since) if c.md5 else "",
            c.reason,
        )
        for c in found.clients
    ]
    verb = "is" if 1 in {delivered, found.total} else "are"
    verdict = (
        f"{delivered:,} of {format_count(found.total, 'client')} {verb} up to date."
        if found.total
        else f"No clients are watching {data_id}."
    )
    result = select_fields(found, "total", "current", "silent_replicas") | {
        "delivered": delivered,
        "clients": [
            select_fields(c, "name", "ip", "protocol", "md5", "since", "current", "state", "reason")
            for c in found.clients
        ],
    }
    table = format_table(rows, width=0 if has_reasons else None)  # never cut off a reason
    print_result(output, result, lambda: f"{table}\n\n{verdict}" if found.clients else verdict)
    if found.silent_replicas:
        replicas = ", ".join(map(str, found.silent_replicas))
        click.echo(
            f"Warning: the list is incomplete because these replicas did not respond: {replicas}", err=True
        )
    if delivered < found.total:
        raise click.exceptions.Exit(exit_codes.DIFFERENCES_FOUND)

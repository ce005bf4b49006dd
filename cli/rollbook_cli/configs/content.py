"""Reads, validates, fetches and publishes content for the ``config`` commands, ``apply`` and ``dev``.

Content is handled as bytes, so that line endings and byte order marks survive a round trip.
"""

import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import click
import msgspec

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import ENCRYPTED_DATA_KEY_HEADER, GRAY_HEADER, compute_md5, make_precondition
from rollbook.model.identifiers import check_data_id
from rollbook.net.http_client import config_url_path
from rollbook.patterns import WILDCARD
from rollbook_cli.completion import CONFIG_NAME
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.output import exit_codes
from rollbook_cli.subcommand_base import handle_interrupts
from rollbook_common.configs.syntax import find_publish_warnings
from rollbook_common.files.text_encoding import convert_to_utf8
from rollbook_common.program.progress import track_progress
from rollbook_common.program.wording import format_count

STANDARD_INPUT: Final = "-"

_QUERY_DETAILS: Final = frozenset({"namespace", "group", "type", "description", "tags", "app"})
"""Fields that can be sent as query parameters."""
_MAX_QUERY_LENGTH: Final = 4096
"""Keeps the request line within the limits of servers. A Chinese character takes nine bytes in a URL."""

PRINTED_FIELDS: Final = (
    *("namespace", "group", "data_id", "version", "md5", "size", "type", "description", "tags"),
    *("app", "use", "effect", "schema", "changed_at", "changed_by", "source"),
)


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


def make_note_query(note: str | None) -> dict[str, str]:
    return {"note": note} if note else {}


base_version_option = click.option(
    "--base-version",
    type=click.IntRange(min=0),
    metavar="VERSION",
    help="The latest regular version whose changes you have merged into the content or chosen to discard.",
)


def make_base_query(base_version: int | None) -> dict[str, str]:
    return {} if base_version is None else {"base_version": str(base_version)}


def data_id_pattern_argument[CommandT: Callable[..., Any] | click.Command](
    **options: Any,
) -> Callable[[CommandT], CommandT]:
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
    is_import: bool = False,
) -> None:
    """Publish content with its metadata, using the batch endpoint if query parameters cannot carry it all."""
    query = make_note_query(note)
    if is_import:
        query["import"] = "true"
    if details.keys() <= _QUERY_DETAILS and len(quote(str(details | query))) <= _MAX_QUERY_LENGTH:
        query |= {
            name: value if isinstance(value, str) else ",".join(value) for name, value in details.items()
        }
        headers = make_precondition(expected_md5)
        await api.send_json("PUT", config_url_path(data_id), msgspec.Raw, text, query=query, headers=headers)
    else:
        item = {**api.scope, "data_id": data_id, "text": text.decode(), "md5": expected_md5, **details}
        await api.send_json("POST", "/configs", msgspec.Raw, {"configs": [item]}, query=query, scoped=False)


async def change_after_question(
    changes: dict[str, Callable[[], Awaitable[object]]],
    *,
    question: str,
    activity: str,
    result: str,
    preparations: dict[str, Callable[[], Awaitable[object]]] | None = None,
) -> None:
    """Ask for confirmation, then apply the changes in order. ``changes`` is keyed by configuration name.

    An empty ``question`` skips the prompt. A failed change does not stop the remaining changes, but it is
    reported and makes the command exit with 1. ``result`` is the verb for the summary, such as "deleted",
    and ``activity`` labels the progress bar. ``preparations`` run first and do not count as configurations.
    """
    if question:
        with handle_interrupts(signal.default_int_handler):
            click.confirm(question, abort=True)
    refused = set()
    for name, change in track_progress(((preparations or {}) | changes).items(), activity):
        try:
            await change()
        except click.ClickException as error:
            refused.add(name)
            click.echo(f"{name}: {error.message}", err=True)
    click.echo(
        f"{format_count(len(changes.keys() - refused), 'configuration')} {result}"
        + (f", {len(refused)} failed" if refused else "")
    )
    if refused:
        raise click.exceptions.Exit(exit_codes.FAILURE)


def read_text_argument(file: str) -> bytes:
    """Read a file or standard input and validate it as configuration content.

    UTF-16 is converted to UTF-8. CRLF line endings and a UTF-8 byte order mark are preserved,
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


def read_string_argument(text: str, name: str) -> str:
    """Return an argument, or the next line of standard input if the argument is '-'."""
    if text == STANDARD_INPUT:
        if not (text := sys.stdin.readline()):
            raise click.UsageError(f"{name} is '{STANDARD_INPUT}', but standard input has no line for it")
        text = text.removeprefix("\ufeff").rstrip("\r\n")
    if text != text.encode(errors="replace").decode():
        raise click.UsageError(f"{name} must be valid UTF-8")
    return text


def convert_text(data: bytes, name: str) -> bytes:
    """Convert content to UTF-8 and tell the user. Raises ``ValueError`` if it cannot be decoded."""
    converted = convert_to_utf8(data)
    if converted != data:
        click.echo(f"Converted {name} from UTF-16 to UTF-8", err=True)
    return converted


def check_text(text: bytes, name: str) -> bytes:
    try:
        return check_config_content(text, name)
    except Problem as problem:
        raise click.ClickException(problem.detail) from None


def warn_of_syntax_error(data_id: str, text: bytes, config_type: str) -> None:
    """Print the same findings that the console shows when it reviews this content."""
    for finding in find_publish_warnings(data_id, text.decode(), config_type):
        click.echo(f"Warning: {data_id}: {finding}", err=True)


async def fetch_config_pages(api: ApiClient, **filters: str) -> list[ConfigInfo]:
    return await api.list_configs(api.scope | {name: value for name, value in filters.items() if value})

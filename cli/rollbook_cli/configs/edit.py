"""The ``rollbook config edit`` command, which preserves the edits if they cannot be published."""

import contextlib
import re
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Final, Self

import click

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import guess_config_type
from rollbook_cli.configs.changed_lines import reveal_option
from rollbook_cli.configs.content import (
    PresentText,
    check_text,
    convert_text,
    data_id_argument,
    fetch_formal_text,
    make_note_query,
    note_option,
    publish_text,
    warn_of_syntax_error,
)
from rollbook_cli.configs.diff import format_text_diff, print_diff
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.subcommand_base import api_command, handle_interrupts
from rollbook_common.configs.formats import select_format

MAX_FILE_NAME_LENGTH: Final = 100
_ANSWER: Final = click.Choice(["y", "n", "e"])


class EditedFile:
    """A temporary copy of the content, in a directory that only the current user can access.

    The copy is deleted when the ``with`` block exits, unless the block raises an exception after the user
    has made changes.
    """

    def __init__(self, name: str, text: bytes) -> None:
        # Name the file after the configuration so that the editor can highlight its syntax. Special
        # characters are replaced because Windows does not allow colons in file names.
        file_name = re.sub(r"[^0-9A-Za-z_.-]", "_", name)[-MAX_FILE_NAME_LENGTH:]
        self.path = Path(tempfile.mkdtemp(prefix="rollbook-")) / file_name
        self._original = text
        self.path.write_bytes(text)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is not None and self.read_text() != self._original:
            click.echo(f"Your edits have been saved to {self.path}", err=True)
        else:
            shutil.rmtree(self.path.parent, ignore_errors=True)

    def edit(self) -> bytes:
        """Open the editor, wait for it to exit, and return the edited content."""
        # The terminal sends Ctrl-C to both the editor and this process, which must keep running. Use a no-op
        # handler rather than SIG_IGN, which the editor would inherit.
        with handle_interrupts(lambda *_: None):
            click.edit(filename=str(self.path))
        return self.read_text()

    def read_text(self) -> bytes:
        # The editor may have deleted the file.
        return self.path.read_bytes() if self.path.exists() else b""


@api_command("edit", writes=True)
@data_id_argument
@click.option("--yes", "-y", is_flag=True, help="Publish the edited content without asking for confirmation.")
@note_option
@reveal_option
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
    if present.encrypted_data_key:
        raise click.ClickException(f"cannot edit {data_id}, because a client has encrypted it")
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
            published = await publish_text(
                api, data_id, text, expected_md5=present.md5, details=make_note_query(note)
            )
        except RefusedError as error:
            if error.code != "precondition_failed":
                raise
            command = format_follow_up(t"rollbook config diff {data_id} {file.path}", **api.scope)
            raise click.ClickException(
                f"{data_id} was changed by someone else while you were editing it, so your edits were not "
                f"published. To compare the two versions, run `{command}`"
            ) from None
    if yes:
        warn_of_syntax_error(data_id, text, published.type)
    click.echo(f"{data_id} published (version {published.version})")
    await warn_of_kept_clients(api, data_id)


def _ask_to_publish(data_id: str, present: PresentText, text: bytes) -> str:
    """Show the diff and any validation errors. Return "y" to publish, "n" to cancel or "e" to edit again."""
    try:
        check_config_content(text, data_id)
    except Problem as problem:
        click.echo(problem.detail, err=True)
        return "e" if click.confirm("Reopen the editor?", default=True) else "y"
    types = (select_format(data_id, present.type),) * 2
    print_diff(format_text_diff(present.text, text, old_name=data_id, new_name="your version", types=types))
    warn_of_syntax_error(data_id, text, present.type or guess_config_type(data_id))
    return str(click.prompt("Publish these changes? [y]es, [n]o, [e]dit again", type=_ANSWER, default="n"))

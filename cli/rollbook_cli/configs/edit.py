"""Opens content in the user's editor, and preserves the edits if they cannot be published."""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

import click

from rollbook_cli.subcommand_base import handle_interrupts

if TYPE_CHECKING:
    from types import TracebackType

MAX_FILE_NAME_LENGTH: Final = 100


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

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None and self.read_text() != self._original:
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

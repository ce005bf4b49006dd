"""Reads passwords. They are never accepted as arguments, which other users can see in the process list."""

import sys
from pathlib import Path

import click

from rollbook_common.files.text_encoding import decode_text


def read_password(prompt: str, file: Path | None, *, confirm: bool) -> str:
    """Read a password from ``--password-file``, or prompt for it if that option is not set."""
    if file is None:
        if not sys.stdin.isatty():
            raise click.UsageError(
                "cannot prompt for a password because standard input is not a terminal; use --password-file"
            )
        return str(click.prompt(prompt, hide_input=True, confirmation_prompt=confirm))
    try:
        data = sys.stdin.buffer.read() if str(file) == "-" else file.read_bytes()
        return decode_text(data).rstrip("\r\n")
    except (OSError, ValueError) as error:
        raise click.UsageError(f"cannot read --password-file {file}: {error}") from None

"""Reads passwords while an event loop is running."""

import signal
from pathlib import Path

from rollbook_cli.subcommand_base import handle_interrupts
from rollbook_common.settings import password_input


def read_password(prompt: str, file: Path | None, *, confirm: bool) -> str:
    """Read a password from ``--password-file``, or prompt for it if that option is not set."""
    with handle_interrupts(signal.default_int_handler):
        return password_input.read_password(prompt, file, confirm=confirm)

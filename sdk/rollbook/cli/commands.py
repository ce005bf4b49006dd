"""An alias for the entry point of the ``rollbook`` command."""

from rollbook_cli.commands import main

__all__ = ["main"]

"""Help conventions that all Rollbook programs share."""

from __future__ import annotations

import sys
from typing import Any, Final

import click

HELP_OPTIONS: Final = ["--help", "-h"]


class CommandGroup(click.Group):
    """A command group that accepts ``-h``, and wraps long command summaries instead of truncating them."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.context_settings.setdefault("help_option_names", HELP_OPTIONS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            # Click truncates only the summaries that it derives from the help text itself.
            command.short_help = command.get_short_help_str(sys.maxsize)
        return command

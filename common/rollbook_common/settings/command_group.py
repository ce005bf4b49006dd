"""Help conventions that all Rollbook programs share."""

import sys
from typing import Any, Final

import click

HELP_OPTIONS: Final = ["--help", "-h"]


class CommandGroup(click.Group):
    """A command group whose help lists the commands above the options, and that accepts ``-h``.

    Args:
        sections: Maps each heading in the help to the commands to add under it. A group with only a few
            commands can omit this argument.
    """

    def __init__(
        self, *args: Any, sections: dict[str, list[click.Command]] | None = None, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.context_settings.setdefault("help_option_names", HELP_OPTIONS)
        self._sections = sections or {}
        for commands in self._sections.values():
            for command in commands:
                self.add_command(command)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self._write_commands(formatter)
        click.Command.format_options(self, ctx, formatter)

    def _write_commands(self, formatter: click.HelpFormatter) -> None:
        """List the commands in the order of their declaration, and wrap summaries instead of truncating."""
        visible = [command for command in self.commands.values() if not command.hidden]
        width = max(len(str(command.name)) for command in visible)
        for title, commands in (self._sections or {"Commands": visible}).items():
            with formatter.section(title):
                formatter.write_dl(
                    [(f"{c.name:{width}}", c.get_short_help_str(sys.maxsize)) for c in commands]
                )

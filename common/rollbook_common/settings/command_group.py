"""Conventions for help and standard input that all Rollbook programs share."""

import contextlib
import sys
from collections.abc import Sequence
from typing import Any, ClassVar, Final

import click

HELP_OPTIONS: Final = ["--help", "-h"]


class CommandGroup(click.Group):
    """A command group whose help lists the commands above the options, and that accepts ``-h``.

    If a command that takes its input from a pipe fails, the group reads the rest of that input before the
    program exits. Otherwise, ``kubectl exec -i`` can hang while it is still sending the input.

    Args:
        sections: Maps each heading in the help to the commands to add under it. A group with only a few
            commands can omit this argument.
    """

    input_alternatives: ClassVar[tuple[str, ...]] = ()
    """The options that replace a command's default of reading standard input."""

    def __init__(
        self, *args: Any, sections: dict[str, list[click.Command]] | None = None, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.context_settings.setdefault("help_option_names", HELP_OPTIONS)
        self._sections = sections or {}
        for commands in self._sections.values():
            for command in commands:
                self.add_command(command)

    def main(self, args: Sequence[str] | None = None, *more: Any, **kwargs: Any) -> Any:
        try:
            return super().main(args, *more, **kwargs)
        except (Exception, SystemExit) as error:
            has_failed = not isinstance(error, SystemExit) or error.code
            is_interrupted = isinstance(error.__context__, (click.Abort, KeyboardInterrupt))
            if (
                has_failed
                and not is_interrupted
                and self._reads_input(sys.argv[1:] if args is None else args)
            ):
                with contextlib.suppress(OSError):
                    while sys.stdin and not sys.stdin.isatty() and sys.stdin.buffer.read(65536):
                        pass
            raise

    def _reads_input(self, args: Sequence[str]) -> bool:
        """Return whether a command line, which may be invalid, selects standard input.

        Other commands must not consume standard input, because it may belong to an enclosing shell loop or
        may never be closed.
        """
        if any(arg in {"-", "-f-"} or arg.endswith("=-") for arg in args):
            return True
        command: click.Command | None = self
        context, rest = None, list(args)
        while command is not None:
            context = click.Context(command, context, resilient_parsing=True, ignore_unknown_options=True)
            values, rest, _ = command.make_parser(context).parse_args(rest)
            if not isinstance(command, click.Group):
                break
            _, command, rest = command.resolve_command(context, rest) if rest else (None, None, [])
        if command is None or any(name in values for name in self.input_alternatives):
            return False
        given = [values.get(str(each.name)) for each in command.params if each.default == "-"]
        # The parser treats a misspelled option as an argument, so a value that starts with a dash is not a
        # file name.
        return any(not isinstance(value, str) or value.startswith("-") for value in given)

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

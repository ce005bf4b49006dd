"""Implements the ``--output`` option.

Tables are meant for people. The JSON, YAML and name formats are meant for scripts and are never shortened.
"""

from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import click
import msgspec

from rollbook_cli.output.yaml_output import format_yaml
from rollbook_common.program.tables import format_table, shows_headers, use_colors
from rollbook_common.program.terminal_output import escape_json

TABLE: Final = "table"
WIDE: Final = "wide"
JSON: Final = "json"
YAML: Final = "yaml"
NAME: Final = "name"

_format_option = click.option(
    "--output",
    "-o",
    type=click.Choice([TABLE, WIDE, JSON, YAML, NAME]),
    default=TABLE,
    show_default=True,
    help="Output format. `wide` adds columns to the table, and `name` prints one name per line.",
)

no_headers_option = click.option(
    "--no-headers",
    is_flag=True,
    expose_value=False,
    callback=lambda context, _, value: value and context.meta.update(no_headers=True),
    help="Omit the header row of tables.",
)


def output_option[F: Callable[..., Any]](function: F) -> F:
    """Add ``--output`` and ``--no-headers``. :func:`format_table` reads the latter from the click context."""
    return _format_option(no_headers_option(function))


def print_result(
    output: str,
    result: object,
    format_text: Callable[[], str],
    *,
    names: Callable[[], Iterable[str]] | None = None,
) -> None:
    """Print a result in the format selected by ``--output``.

    Args:
        names: Returns the lines for the ``name`` format, which other commands must accept as arguments. If it
            is ``None``, that format is rejected.
    """
    match output:
        case "json":
            print_json(result)
        case "yaml":
            click.echo(format_yaml(msgspec.to_builtins(result)), nl=False)
        case "name":
            if names is None:
                raise click.UsageError(
                    "invalid --output 'name': must be table, wide, json or yaml for this command"
                )
            for name in names():
                click.echo(name)
        case _:
            # A script that counts rows must not mistake a message such as "No users found" for one.
            if text := format_text():
                click.echo(text, color=use_colors(), err=not result and not shows_headers())


def print_table(
    output: str, items: Sequence[object], rows: Sequence[Sequence[str]], *, nothing: str, names: Iterable[str]
) -> None:
    """Print a list like `print_result`. The text format is a table, or ``nothing`` for an empty list."""
    print_result(output, items, lambda: format_table(rows) if items else nothing, names=lambda: names)


def print_json(value: object, *, indent: int = 2) -> None:
    """Print a value as JSON in UTF-8, whatever the locale. A negative ``indent`` prints a single line."""
    click.echo(escape_json(msgspec.json.format(msgspec.json.encode(value), indent=indent)))


def select_fields(value: object, *names: str) -> dict[str, Any]:
    """Return the named fields of an API response, in that order, for JSON and YAML output.

    Commands list their fields explicitly so that their output stays stable when the API gains a field.
    """
    return {name: getattr(value, name) for name in names}


def format_time(unix_time: float) -> str:
    """Format a Unix timestamp as a UTC date and time, without fractions of a second."""
    return datetime.fromtimestamp(unix_time, UTC).strftime("%Y-%m-%d %H:%M:%S")

"""Metadata and health check options shared by the commands that write durable records.

The options describe changes rather than complete values, so the helpers in this module merge them into the
current record.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import click
import msgspec

from rollbook.model.identifiers import MAX_PORT
from rollbook.model.records import CHECK_TYPES, Check
from rollbook_common.settings.declarations import option_type

ACCEPTED_PAIR: Final = "KEY=VALUE to set a key, or KEY- to remove one"

_CHECK_OPTIONS: Final = (
    click.option(
        "--check",
        type=click.Choice(CHECK_TYPES),
        help="Type of health check, or `none` to disable health checks. Defaults to tcp.",
    ),
    click.option("--check-path", help="Path that an http or https health check requests. Defaults to /."),
    click.option(
        "--check-port",
        type=option_type(int, minimum=1, maximum=MAX_PORT),
        help="Port that the health check connects to. Defaults to the instance's port.",
    ),
    click.option(
        "--check-interval", type=option_type(float, unit="s"), help="Time between health checks, such as 5s."
    ),
    click.option(
        "--check-timeout",
        type=option_type(float, unit="s"),
        help="Timeout for each health check, such as 1s.",
    ),
    click.option(
        "--check-failures",
        type=int,
        help="Number of consecutive failed health checks before an instance is marked unhealthy.",
    ),
)


def check_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that :func:`change_check` reads."""
    return functools.reduce(lambda decorated, option: option(decorated), reversed(_CHECK_OPTIONS), function)


def change_check(present: Check | None, options: dict[str, Any]) -> Check | None:
    """Remove the health check options from ``options`` and return ``present`` with their values applied."""
    names = {"check": "type"} | {f"check_{name}": name for name in Check.__struct_fields__}
    given = {field: value for name, field in names.items() if (value := options.pop(name, None)) is not None}
    return msgspec.structs.replace(present or Check(), **given) if given else present


def metadata_option[F: Callable[..., Any]](help_: str) -> Callable[[F], F]:
    return click.option(
        "--metadata",
        "-m",
        multiple=True,
        metavar="KEY=VALUE",
        help=f"{help_} Use `KEY-` to remove a key. Can be repeated.",
    )


def change_metadata(present: Mapping[str, str], pairs: Sequence[str]) -> dict[str, str]:
    """Return a copy of the metadata with the ``--metadata`` options applied."""
    changed = dict(present)
    for pair in pairs:
        key, is_set, value = pair.partition("=")
        if is_set and key:
            changed[key] = value
        elif not is_set and len(pair) > 1 and pair.endswith("-"):
            changed.pop(pair[:-1], None)
        else:
            raise click.UsageError(f"invalid --metadata {pair!r}: must be {ACCEPTED_PAIR}")
    return changed


def format_metadata(metadata: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(metadata.items()))


def format_check(check: Check | None) -> str:
    if check is None:
        return ""
    port = f":{check.port}" if check.port is not None else ""
    path = check.path if check.type.startswith("http") else ""
    every = "" if check.type == "none" else f" every {check.interval:g}s"
    return f"{check.type}{port}{path and f' {path}'}{every}"

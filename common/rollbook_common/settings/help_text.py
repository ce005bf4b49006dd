"""Render ``--help`` and ``--help-all`` for the server programs.

``--help`` is an overview: it lists only the common options, each with the first sentence of its description.
``--help-all`` is the complete reference. Both use the groups that a program passes to ``settings_command``.
Grouping affects only the help text, so every option is still parsed, completed and suggested as usual.

This module is imported on demand, because a running server does not need it.
"""

import re
import textwrap
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

import click

from rollbook_common.settings.definitions import OptionGroup

_UNGROUPED_TITLE: Final = "Other options"
_GENERAL_TITLE: Final = "General"

_DESCRIPTION_COLUMN: Final = 30
_SENTENCE_BREAK: Final = re.compile(r"(?<=\.)(?<!e\.g\.)(?<!i\.e\.)\s+")

_OVERVIEW_FOOTER: Final = (
    "Only the most common options are shown. Use --help-all to list every option with its environment "
    "variable, tuning advice and warnings."
)


def group_flags(flags: Sequence[str], groups: Sequence[OptionGroup]) -> dict[str, list[str]]:
    """Assign each flag to exactly one group, and return the flags by group title.

    A flag that a group names exactly belongs to that group, even if it matches a pattern in an earlier one.
    Flags that match nothing are listed last, so that a new setting is never missing from ``--help-all``.
    """
    named = {name for group in groups for name in group.patterns}
    remaining = list(flags)
    grouped: dict[str, list[str]] = {}
    for group in groups:
        grouped[group.title] = members = []
        for pattern in group.patterns:
            matches = [f for f in remaining if f == pattern or (f not in named and fnmatchcase(f, pattern))]
            members += matches
            remaining = [flag for flag in remaining if flag not in matches]
    return grouped | ({_UNGROUPED_TITLE: remaining} if remaining else {})


def write_options(
    context: click.Context,
    formatter: click.HelpFormatter,
    *,
    setting_flags: Sequence[str],
    groups: Sequence[OptionGroup],
    show_all: bool,
) -> None:
    """Write the option sections of the help text. Required options always count as common."""
    options = {p.opts[0]: p for p in context.command.get_params(context) if isinstance(p, click.Option)}
    general = [flag for flag, option in options.items() if flag not in setting_flags and not option.hidden]
    common = {*general, *(flag for group in groups for flag in group.common.split())}
    for title, flags in (group_flags(setting_flags, groups) | {_GENERAL_TITLE: general}).items():
        shown = [options[flag] for flag in flags if show_all or flag in common or options[flag].required]
        if shown:
            with formatter.section(title):
                for option in shown:
                    _write_option(formatter, *_describe_option(context, option, in_full=show_all))
    if not show_all:
        formatter.write_paragraph()
        formatter.write_text(_OVERVIEW_FOOTER)


def _describe_option(context: click.Context, option: click.Option, *, in_full: bool) -> tuple[str, str]:
    usage, description = option.get_help_record(context) or ("", "")
    if in_full:
        return usage, description
    # The overview shows only the main spelling of each flag.
    usage = option.opts[0] if option.is_flag else f"{option.opts[0]} {option.make_metavar(context)}"
    summary = _SENTENCE_BREAK.split(option.help or "", maxsplit=1)[0]
    if option.required:
        return usage, f"{summary} [required]"
    return usage, f"{summary} [default: {option.default}]" if option.show_default else summary


def _write_option(formatter: click.HelpFormatter, usage: str, description: str) -> None:
    # click's own layout breaks lines at hyphens, which would split the flags that a description mentions.
    usage = " " * formatter.current_indent + usage
    indent = " " * _DESCRIPTION_COLUMN
    if len(usage) + 2 > _DESCRIPTION_COLUMN:
        formatter.write(f"{usage}\n")
        usage = ""
    text = textwrap.fill(
        description,
        formatter.width,
        initial_indent=usage.ljust(_DESCRIPTION_COLUMN),
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    formatter.write(f"{text}\n")

"""Prints the lines that a command is about to change. Secrets are masked, because scripts log this output."""

from __future__ import annotations

import click

from rollbook_common.configs.secret_masking import find_secrets, mask_spans
from rollbook_common.configs.text_diff import match_lines
from rollbook_common.program.terminal_output import make_visible, style


def print_changed_lines(old: bytes, new: bytes, config_type: str) -> None:
    for line in format_changed_lines(old, new, config_type):
        click.echo(line)


def format_changed_lines(old: bytes, new: bytes, config_type: str) -> list[str]:
    secrets = list(find_secrets(old, config_type))
    known = {old[start:end] for start, end in secrets} or None
    before = mask_spans(old, secrets).split(b"\n")
    after = mask_spans(new, find_secrets(new, config_type), known=known).split(b"\n")
    changed, old_start, new_start = [], 0, 0
    # The real content is compared, so that a changed secret is shown as a change.
    for old_end, new_end, size in match_lines(old, new):
        for sign, color, lines, numbers in (
            ("-", "red", before, range(old_start, old_end)),
            ("+", "green", after, range(new_start, new_end)),
        ):
            for number in numbers:
                text = make_visible(lines[number].decode().removesuffix("\r"))
                changed.append(style(f"{number + 1:>6} {sign} {text}", fg=color))
        old_start, new_start = old_end + size, new_end + size
    return changed

"""Prints the lines that a command is about to change. Secrets are masked, because scripts log this output."""

import click

from rollbook_common.configs.secret_masking import mask_change
from rollbook_common.configs.text_diff import match_lines
from rollbook_common.program.terminal_output import make_visible, style


def _remember_reveal(context: click.Context, _: click.Parameter, value: object) -> None:
    context.meta["reveal"] = value


reveal_option = click.option(
    "--reveal",
    is_flag=True,
    expose_value=False,
    callback=_remember_reveal,
    help="Show the values that look like secrets instead of masking them.",
)


def reveals_secrets() -> bool:
    """Return whether the running command was given `reveal_option`."""
    context = click.get_current_context(silent=True)
    return context is not None and bool(context.meta.get("reveal"))


def print_changed_lines(old: bytes, new: bytes, config_type: str) -> None:
    for line in format_changed_lines(old, new, config_type):
        click.echo(line)


def format_changed_lines(old: bytes, new: bytes, config_type: str) -> list[str]:
    sides = (old, new) if reveals_secrets() else mask_change(old, new, config_type, config_type)
    before, after = (side.split(b"\n") for side in sides)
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

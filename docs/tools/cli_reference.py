"""Prepares the click commands for mkdocs-click.

Every subcommand's ``--help`` repeats the shared options, which would triple the length of the page. This
module gives mkdocs-click copies of the commands that list those options only once. It is also a Markdown
extension that shortens the output of mkdocs-click.
"""

import inspect
import re
import textwrap
from collections.abc import Collection
from typing import Any, Final

import click
from markdown import Extension, Markdown
from markdown.postprocessors import Postprocessor

from rollbook_cli import commands
from rollbook_registry.tools.etcd import cli as etcd_cli
from rollbook_registry.tools.records import cli as records_cli

_CONTEXT_SETTINGS: Final = {"terminal_width": 80, "help_option_names": []}
_CODE_OR_TOKEN: Final = re.compile(r"`[^`]*`|'([^'\s]+)'|(?<![\w-])(--?[a-z][a-z-]*\*?)")


def _format_paragraph(paragraph: str) -> str:
    """Convert a paragraph of a help text to Markdown."""
    if paragraph.startswith(("\b", "    ")):
        return textwrap.indent(textwrap.dedent(paragraph.removeprefix("\b\n")), "    ")
    return _CODE_OR_TOKEN.sub(lambda m: f"`{m[1] or m[2]}`" if m.lastindex else m[0], paragraph)


def _copy_command(command: click.Command, omitted: Collection[str | None] = ()) -> click.Command:
    """Copy a command and its subcommands as plain click objects, without the ``omitted`` parameters."""
    text = f"{inspect.cleandoc(command.help or '')}\n\n{command.epilog or ''}".strip()
    arguments: dict[str, Any] = {
        "help": "\n\n".join(map(_format_paragraph, text.split("\n\n"))),
        "params": [parameter for parameter in command.params if parameter.name not in omitted],
        "hidden": command.hidden,
        "context_settings": _CONTEXT_SETTINGS,
    }
    if not isinstance(command, click.Group):
        return click.Command(command.name, **arguments)
    subcommands = [_copy_command(subcommand, omitted) for subcommand in command.commands.values()]
    return click.Group(command.name, commands=subcommands, **arguments)


def _copy_with_shared_options_first(group: click.Group) -> click.Command:
    """Copy a group, and list the options that all of its subcommands share on the group itself."""
    first, *others = group.commands.values()
    shared = {
        option.name: option
        for option in first.params
        if isinstance(option, click.Option)
        and all(option.name in {parameter.name for parameter in other.params} for other in others)
    }
    copy = _copy_command(group, shared)
    copy.params = list(shared.values())
    copy.options_metavar = ""
    copy.help = f"{copy.help}\n\nEvery subcommand accepts the following options after its name."
    return copy


rollbook = _copy_command(commands.main)
rollbook_records = _copy_with_shared_options_first(records_cli.main)
rollbook_etcd = _copy_command(etcd_cli.main)


class CliReference(Extension):
    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.postprocessors.register(_LabelRemover(md), "cli_reference", 0)


class _LabelRemover(Postprocessor):
    def run(self, text: str) -> str:
        """Remove the labels that mkdocs-click repeats above every usage line and list of options."""
        return re.sub(r"<p><strong>(?:Usage|Options):</strong></p>", "", text)

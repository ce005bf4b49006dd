"""Formats the ``rollbook`` commands that the running command suggests as the next step."""

import os
from string.templatelib import Template

import click

from rollbook_common.program.shell_commands import format_command


def format_follow_up(template: Template, /, **options: object) -> str:
    """Like `format_command`, but repeat the options that selected the server, such as ``--context``.

    Without them, the command would go to the registry of the current context.
    """
    if context := click.get_current_context(silent=True):
        root = context.find_root()
        for option in root.command.params:
            value = root.params.get(str(option.name))
            # The server options are the only ones with environment variables. Omit a value that matches its
            # variable, because the pasted command will read that variable too.
            if isinstance(option.envvar, str) and value and str(value) != os.environ.get(option.envvar):
                options[option.opts[0].removeprefix("--")] = value
    return format_command(template, **options)

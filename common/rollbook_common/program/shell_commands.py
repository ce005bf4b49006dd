"""Builds the commands that Rollbook suggests to users, quoted so that they can be pasted into a shell."""

import shlex
from string.templatelib import Template


def format_command(template: Template, /, **options: object) -> str:
    """Return a command line that passes each value to the program unchanged.

    Always pass ``namespace`` to a ``rollbook`` command that acts on a namespace, even if it is ``public``.
    Otherwise, the command would use the namespace of the reader's saved context.

    Args:
        template: The command and its arguments, such as ``t"rollbook describe {service}"``. A list expands to
            several arguments. In a ``rollbook`` command, only positional arguments may follow the first
            interpolated value.
        options: The options, with underscores in place of dashes. ``True`` adds a flag, ``False`` and
            ``None`` add nothing, and a list repeats the option.
    """
    flags = []
    for name, values in options.items():
        flag = f"--{name.replace('_', '-')}"
        for value in _as_list(values):
            if value is True:
                flags.append(flag)
            elif value is not False and value is not None:
                flags += [f"{flag}={value}"] if str(value).startswith("-") else [flag, str(value)]
    command, *texts = template.strings
    values = [[str(word) for word in _as_list(value)] for value in template.values]
    arguments = "".join(shlex.join(words) + text for words, text in zip(values, texts, strict=True))
    # Click would read an argument such as "-old" as an option, unless it comes after "--".
    if command.startswith("rollbook") and any(word.startswith("-") for words in values for word in words):
        return f"{command}{shlex.join([*flags, '--'])} {arguments.rstrip()}"
    return f"{(command + arguments).rstrip()} {shlex.join(flags)}".strip()


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]

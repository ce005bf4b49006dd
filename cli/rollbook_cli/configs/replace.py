"""The ``rollbook config replace`` command."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import click

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.patterns import compile_wildcards
from rollbook_cli.configs.changed_lines import print_changed_lines
from rollbook_cli.configs.content import (
    change_after_question,
    fetch_formal_text,
    note_option,
    read_string_argument,
    write_config,
)
from rollbook_cli.configs.key_commands import dry_run_option
from rollbook_cli.connection.api_client import RefusedError
from rollbook_cli.connection.namespace_titles import fetch_titles, format_namespace
from rollbook_cli.subcommand_base import api_command, is_option_given
from rollbook_common.configs.secret_masking import guess_format
from rollbook_common.configs.text_replacement import Replacement
from rollbook_common.program.terminal_output import make_visible, style
from rollbook_common.program.wording import format_count

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from rollbook_cli.connection.api_client import ApiClient


@api_command("replace")
@click.argument("old")
@click.argument("new")
@click.argument("patterns", metavar="[DATAID]...", nargs=-1)
@click.option("--all-namespaces", "-A", is_flag=True, help="Replace in all Rollbook namespaces.")
@click.option("--yes", "-y", is_flag=True, help="Publish without asking for confirmation.")
@click.option("--force", is_flag=True, help="Publish despite warnings about syntax, quoting or keys.")
@dry_run_option
@note_option
async def replace_in_configs(
    api: ApiClient,
    old: str,
    new: str,
    patterns: tuple[str, ...],
    *,
    all_namespaces: bool,
    yes: bool,
    force: bool,
    dry_run: bool,
    note: str | None,
) -> None:
    """Replace a string in many configurations.

    Shows every line that would change, with secrets masked, and asks for confirmation. OLD must match
    exactly, including its case. To select configurations, name them or use the wildcard '*'. All groups are
    covered unless you set --group.

    To keep secrets out of your shell history, pass '-' as OLD or NEW together with --yes, and write each
    string to standard input as a line.

    A configuration that changes after the preview is left alone. Exits with 1 if nothing matches or if any
    configuration could not be changed.
    """
    replacement = Replacement(read_string_argument(old, "OLD"), read_string_argument(new, "NEW"))
    if not replacement.old or replacement.old == replacement.new:
        raise click.UsageError("OLD must not be empty, and must differ from NEW")
    filters = {"text": replacement.old} | ({} if all_namespaces else {"namespace": api.scope["namespace"]})
    if is_option_given("group"):
        filters["group"] = api.scope["group"]
    changes: dict[str, Callable[[], Awaitable[object]]] = {}
    is_unsafe = False
    found = await _find_configs(api, filters, patterns)
    _check_patterns(patterns, found)
    for name, key in found.items():
        present = await fetch_formal_text(api, key.data_id, namespace=key.namespace, group=key.group)
        if present.encrypted_data_key or replacement.old.encode() not in present.text:
            continue
        content, has_warning = _preview(name, replacement, present.text, guess_format(key, present.type))
        is_unsafe |= has_warning
        details = {"namespace": key.namespace, "group": key.group}
        write = partial(
            write_config, api, key.data_id, content, expected_md5=present.md5, details=details, note=note
        )
        changes[name] = partial(_publish, name, write)
    for name in await _find_configs(api, filters | {"gray": "true"}, patterns):
        click.echo(f"Warning: a gray release of {name} also contains OLD, and is not changed", err=True)
    if not changes:
        raise click.ClickException("no configurations contain OLD" + ("" if all_namespaces else "; try -A"))
    if is_unsafe and not force:
        raise click.ClickException("nothing was published because of the warnings above; see --force")
    count = format_count(len(changes), "configuration")
    if dry_run:
        click.echo(f"{count} would be changed (dry run)")
        return
    question = "" if yes else f"Publish {count}?"
    await change_after_question(changes, question=question, activity="Publishing", result="published")


async def _find_configs(
    api: ApiClient, filters: dict[str, str], patterns: tuple[str, ...]
) -> dict[str, ConfigKey]:
    """Return the configurations that match the filters and any of the patterns, by their displayed names."""
    titles, matchers = await fetch_titles(api), [compile_wildcards(pattern) for pattern in patterns or "*"]
    keys = (ConfigKey(info.namespace, info.group, info.data_id) for info in await api.list_configs(filters))
    return {
        f"{format_namespace(key.namespace, titles)}/{key.group}/{key.data_id}": key
        for key in keys
        if any(matches(key.data_id) for matches in matchers)
    }


def _check_patterns(patterns: tuple[str, ...], found: dict[str, ConfigKey]) -> None:
    """Reject a name that matches nothing, so that a typo cannot silently leave a configuration unchanged."""
    for pattern in patterns:
        if not any(compile_wildcards(pattern)(key.data_id) for key in found.values()):
            raise click.ClickException(
                f"nothing was published, because no configuration named {pattern} contains the string"
            )


def _preview(name: str, replacement: Replacement, old: bytes, config_type: str) -> tuple[bytes, bool]:
    """Print the changes to one configuration. Return its new content, and whether there was a warning."""
    try:
        content = replacement.apply(old)
    except Problem as problem:
        raise click.ClickException(f"{name}: {problem.detail}") from None
    click.echo(style(name, bold=True))
    print_changed_lines(old, content, config_type)
    if warning := replacement.find_warning(old, content, config_type):
        click.echo(f"Warning: {name}: {make_visible(str(warning))}", err=True)
    return content, warning is not None


async def _publish(name: str, write: Callable[[], Awaitable[None]]) -> None:
    try:
        await write()
    except RefusedError as error:
        if error.code == "precondition_failed":
            raise click.ClickException("not published, because it has changed since the preview") from None
        raise
    click.echo(f"{name}: published")

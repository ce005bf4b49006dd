"""The ``rollbook config replace`` command."""

from collections.abc import Awaitable, Callable
from functools import partial

import click

from rollbook.errors import Problem
from rollbook.model.config_responses import GrayVersions
from rollbook.model.configs import ConfigKey
from rollbook.net.http_client import config_url_path
from rollbook.patterns import compile_wildcards
from rollbook_cli.configs.changed_lines import print_changed_lines, reveal_option
from rollbook_cli.configs.content import (
    change_after_question,
    fetch_formal_text,
    note_option,
    read_string_argument,
    write_config,
)
from rollbook_cli.configs.key_commands import dry_run_option
from rollbook_cli.configs.search import MAX_TEXT_LENGTH, fetch_matches
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.namespace_titles import fetch_titles, format_namespace
from rollbook_cli.subcommand_base import CommandWithValues, api_command, is_option_given
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.text_replacement import Replacement
from rollbook_common.program.terminal_output import make_visible, style
from rollbook_common.program.wording import format_count


@api_command("replace", writes=True, cls=CommandWithValues)
@click.argument("old")
@click.argument("new")
@click.argument("patterns", metavar="[DATAID]...", nargs=-1)
@click.option("--all-namespaces", "-A", is_flag=True, help="Replace in all Rollbook namespaces.")
@click.option("--yes", "-y", is_flag=True, help="Publish without asking for confirmation.")
@click.option(
    "--force",
    is_flag=True,
    help="Publish even if the replacement breaks the syntax, renames a key, or changes part of a number.",
)
@dry_run_option
@note_option
@reveal_option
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

    Nothing is published if a configuration contains OLD in an escaped form. One that changes after the
    preview is left alone. Exits with 1 if nothing matches or if any configuration could not be changed.
    """
    replacement = Replacement(read_string_argument(old, "OLD"), read_string_argument(new, "NEW"))
    if not replacement.old or replacement.old == replacement.new:
        raise click.UsageError("OLD must not be empty, and must differ from NEW")
    filters = {} if all_namespaces else {"namespace": api.scope["namespace"]}
    filters |= {"group": api.scope["group"]} if is_option_given("group") else {}
    changes: dict[str, Callable[[], Awaitable[object]]] = {}
    is_unsafe = is_refused = False
    found = []
    for name, key, gray in await _find_candidates(api, replacement.old, filters, patterns):
        details = {"namespace": key.namespace, "group": key.group}
        if gray != "formal":
            release = await api.fetch_text(f"{config_url_path(key.data_id)}/gray/{gray}", details)
            if replacement.occurs_in(release.body):
                click.echo(
                    f"Warning: a gray release of {name} also contains OLD, and is not changed", err=True
                )
            continue
        present = await fetch_formal_text(api, key.data_id, **details)
        if present.encrypted_data_key or not replacement.occurs_in(present.text):
            continue
        found.append(key)
        content, has_warning = _preview(
            name, replacement, present.text, select_format(key.data_id, present.type)
        )
        is_unsafe |= has_warning
        is_refused |= not content
        write = partial(
            write_config, api, key.data_id, content, expected_md5=present.md5, details=details, note=note
        )
        changes[name] = partial(_publish, name, write)
    _check_patterns(patterns, found)
    if not changes:
        raise click.ClickException("no configurations contain OLD" + ("" if all_namespaces else "; try -A"))
    if is_refused:
        raise click.ClickException("nothing was published because of the errors above")
    if is_unsafe and not force:
        raise click.ClickException("nothing was published because of the warnings above; see --force")
    count = format_count(len(changes), "configuration")
    if dry_run:
        click.echo(f"{count} would be changed (dry run)")
        return
    question = "" if yes else f"Publish {count}?"
    await change_after_question(changes, question=question, activity="Publishing", result="published")


async def _find_candidates(
    api: ApiClient, old: str, filters: dict[str, str], patterns: tuple[str, ...]
) -> list[tuple[str, ConfigKey, str]]:
    """Return the displayed name, key and gray name of each version that may contain the string."""
    titles, matchers = await fetch_titles(api), [compile_wildcards(pattern) for pattern in patterns or "*"]
    # The search cannot find a string that contains a line ending. In that case, list all configurations. Do
    # not filter that list by content, because the string can be a secret and would appear in the URL.
    if old.isprintable():
        found = await fetch_matches(api, old[:MAX_TEXT_LENGTH], filters)
        versions = [(ConfigKey(m.namespace, m.group, m.data_id), m.gray) for m in found.matches]
    else:
        versions = [
            (ConfigKey(c.namespace, c.group, c.data_id), "formal") for c in await api.list_configs(filters)
        ]
        for info in await api.list_configs(filters | {"gray": "true"}):
            scope = {"namespace": info.namespace, "group": info.group}
            releases = await api.get(f"{config_url_path(info.data_id)}/gray", GrayVersions, scope)
            versions += [(ConfigKey(**scope, data_id=info.data_id), r.gray) for r in releases.gray]
    return [
        (f"{format_namespace(key.namespace, titles)}/{key.group}/{key.data_id}", key, gray)
        for key, gray in sorted(versions)
        if any(matches(key.data_id) for matches in matchers)
    ]


def _check_patterns(patterns: tuple[str, ...], found: list[ConfigKey]) -> None:
    """Reject a name that matches nothing, so that a typo cannot silently leave a configuration unchanged."""
    for pattern in patterns:
        if not any(compile_wildcards(pattern)(key.data_id) for key in found):
            raise click.ClickException(
                f"nothing was published, because no configuration named {pattern} contains the string"
            )


def _preview(name: str, replacement: Replacement, old: bytes, config_type: str) -> tuple[bytes, bool]:
    """Print the changes. Return the new content, which is empty on error, and whether there was a warning."""
    try:
        content = replacement.apply(old)
    except Problem as problem:
        click.echo(f"Error: {name}: {problem.detail}", err=True)
        return b"", False
    click.echo(style(name, bold=True))
    print_changed_lines(old, content, config_type)
    warning = replacement.find_warning(old, content, config_type)
    for message in filter(None, [warning, *replacement.list_notices(old, content, config_type)]):
        click.echo(f"Warning: {name}: {make_visible(str(message))}", err=True)
    return content, warning is not None


async def _publish(name: str, write: Callable[[], Awaitable[None]]) -> None:
    try:
        await write()
    except RefusedError as error:
        if error.code == "precondition_failed":
            raise click.ClickException("not published, because it has changed since the preview") from None
        raise
    click.echo(f"{name}: published")

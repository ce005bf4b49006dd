"""The ``rollbook config diff`` command, and the unified diffs that other commands print.

Terminal output is colored, while a redirected diff of two versions is a valid patch unless it masks a secret.
"""

import io
import sys
from typing import Final

import click

from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.changed_lines import reveal_option, reveals_secrets
from rollbook_cli.configs.content import data_id_argument, fetch_formal_text, read_text_argument
from rollbook_cli.configs.key_commands import compare_contents, describe_differences, fetch_keyed_content
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.namespace_titles import resolve_namespace
from rollbook_cli.output import exit_codes
from rollbook_cli.subcommand_base import api_command
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.text_diff import (
    LINE_ENDS_NOTE,
    make_config_diff,
    make_unified_diff,
    unify_line_ends,
)
from rollbook_common.program.terminal_output import style

_COLORS: Final = {"-": "red", "+": "green", "@": "cyan"}
_NO_OTHER_CHANGES: Final = "There are no other changes.\n"


def format_text_diff(old: bytes, new: bytes, *, old_name: str, new_name: str, types: tuple[str, str]) -> str:
    """Return a unified diff, or an empty string if the inputs are identical."""
    diff = make_config_diff(
        old, new, old_name=old_name, new_name=new_name, types=types, reveal=reveals_secrets()
    )
    return format_diff(diff.decode())


def make_reveal_query() -> dict[str, str]:
    return {"reveal": "true" if reveals_secrets() else "false"}


def format_diff(diff: str, *, is_patch: bool = True) -> str:
    """Format a diff, and print a note if the line endings have changed.

    Lines that differ only in their line endings are omitted, unless the result is redirected and has to be
    a valid patch. On a terminal, the result is also colored.
    """
    # A masked diff starts with notes, and already ignores line endings.
    while diff.startswith("# "):
        note, _, rest = diff.removeprefix("# ").partition("\n")
        click.echo(note, err=True)
        diff = rest or _NO_OTHER_CHANGES
    readable = _ignore_line_ends(diff)
    if diff and not readable:
        readable = _NO_OTHER_CHANGES
    if not sys.stdout.isatty():
        return diff if is_patch else readable
    formatted = io.StringIO()
    formatted.writelines(_format_line(line.removesuffix("\n")) for line in io.StringIO(readable))
    return formatted.getvalue()


def _ignore_line_ends(diff: str) -> str:
    """Recompute a diff without line ending changes, if one side uses CRLF and the other uses LF.

    In that case every line differs, so both sides can be reconstructed from the diff itself.
    """
    lines = io.BytesIO(diff.encode().replace(b"\n\\ No newline at end of file\n", b"\n")).readlines()
    if not diff.startswith("---") or not lines[2].startswith(b"@@ -1,") or diff.count("\n@@") > 1:
        return diff
    sides = (b"".join(line[1:] for line in lines[3:] if line[0] in signs) for signs in (b" -", b" +"))
    old, new, ends = unify_line_ends(*sides)
    if not ends:
        return diff
    click.echo(LINE_ENDS_NOTE.format(*ends), err=True)
    old_name, new_name = (line[4:-1].decode() for line in lines[:2])
    return make_unified_diff(old, new, old_name=old_name, new_name=new_name).decode()


def print_diff(diff: str) -> None:
    # Write redirected output as bytes. Text would be sanitized, and on Windows its encoding and line endings
    # would change, which would corrupt the patch.
    click.echo(diff if sys.stdout.isatty() else diff.encode(), nl=False)


def _format_line(line: str) -> str:
    return style(line, fg=_COLORS.get(line[:1])) + "\n"


@api_command("diff")
@data_id_argument
@click.argument("file", type=click.Path(), default="")
@click.option(
    "--from",
    "from_",
    default="",
    help="Version to compare from: a version number, or the name of a gray release (beta or tag_NAME).",
)
@click.option(
    "--to",
    default="",
    help="Version to compare to: a version number, or the name of a gray release (beta or tag_NAME). "
    "Defaults to the current version.",
)
@click.option(
    "--from-namespace",
    default="",
    help="Rollbook namespace to compare from. Defaults to the value of --namespace.",
)
@reveal_option
async def diff_config(
    api: ApiClient, data_id: str, file: str, from_: str, to: str, from_namespace: str
) -> None:
    """Compare versions of a configuration.

    Compares the current content with FILE ('-' for standard input), with another version, or with the same
    configuration in another namespace. By default, shows the most recent change. A comparison of two
    namespaces also reports a different type and the keys that differ, on standard error.

    Exits with 0 if the content is identical, 1 if it differs, and 2 on an error.

    Secrets are masked, and `patch` rejects a diff that contains a mask. To create a patch, use --reveal.
    """
    if file and (from_ or to or from_namespace):
        raise click.UsageError("FILE cannot be combined with --from, --to or --from-namespace")
    try:
        if file:
            text = read_text_argument(file)
            present = await fetch_formal_text(api, data_id)
            types = (select_format(data_id, present.type),) * 2
            diff = format_text_diff(present.text, text, old_name=data_id, new_name=file, types=types)
        else:
            from_namespace = await resolve_namespace(api, from_namespace)
            query = {"from": from_, "to": to, "from_namespace": from_namespace, **make_reveal_query()}
            answer = await api.fetch_text(
                f"{config_url_path(data_id)}/diff", {name: value for name, value in query.items() if value}
            )
            diff = format_diff(answer.body.decode(), is_patch=not from_namespace)
            if from_namespace and not (from_ or to):
                names = [from_namespace, api.scope["namespace"]]
                old, new = [(await fetch_formal_text(api, data_id, namespace=name)).type for name in names]
                if old != new:
                    click.echo(f"Type differs: {old} in {names[0]} and {new} in {names[1]}", err=True)
                if diff:
                    await _report_different_keys(api, data_id, names)
    except click.ClickException as error:
        error.show()
        raise click.exceptions.Exit(exit_codes.COMPARISON_FAILED) from None
    print_diff(diff)
    if diff:
        raise click.exceptions.Exit(exit_codes.DIFFERENCES_FOUND)


async def _report_different_keys(api: ApiClient, data_id: str, namespaces: list[str]) -> None:
    try:
        source, target = [(await fetch_keyed_content(api, data_id, name))[1] for name in namespaces]
        comparison = compare_contents(source, target, namespaces)
    except click.ClickException as error:
        click.echo(f"Note: only the lines are compared: {error.message}", err=True)
        return
    for line in describe_differences(comparison, namespaces):
        click.echo(line, err=True)

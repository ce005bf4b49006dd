"""The ``rollbook config search`` command."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
import msgspec

from rollbook_cli.configs.content import read_string_argument
from rollbook_cli.connection.api_client import RefusedError
from rollbook_cli.connection.namespace_titles import (
    describe_namespace,
    fetch_titles,
    format_namespace,
    warn_of_unknown_namespace,
)
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import output_option, print_result
from rollbook_cli.subcommand_base import api_command, is_option_given
from rollbook_common.api.config_search import ConfigMatch, ConfigMatches
from rollbook_common.program.tables import make_visible
from rollbook_common.program.terminal_output import style
from rollbook_common.program.wording import format_count

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from rollbook_cli.connection.api_client import ApiClient


@api_command("search")
@click.argument("text")
@click.option("--all-namespaces", "-A", is_flag=True, help="Search all Rollbook namespaces.")
@output_option
async def search_configs(api: ApiClient, text: str, output: str, *, all_namespaces: bool) -> None:
    """Find the configurations that contain a key or a string.

    A key such as spring.redis.host also matches nested keys in YAML and JSON. You can also write it as
    SPRING_REDIS_HOST or ${spring.redis.host}, or with a value, as in spring.redis.host=cache.

    Secrets are searched, but they are masked in the output. To keep one out of your shell history, pass '-'
    as TEXT and write it to standard input.

    Searches all groups unless you set --group. Exits with 1 if nothing matches.
    """
    query = {"text": read_string_argument(text, "TEXT")}
    if not query["text"]:
        raise click.UsageError("TEXT is empty; pass a key or a string to search for")
    if not all_namespaces:
        query["namespace"] = api.scope["namespace"]
    if is_option_given("group"):
        query["group"] = api.scope["group"]
    matches = await _fetch_matches(api, query)
    titles = await fetch_titles(api)
    place = (
        ""
        if all_namespaces
        else f" in namespace {await describe_namespace(api)}. Use -A to search all namespaces"
    )
    print_result(
        output,
        msgspec.to_builtins(matches),
        lambda: (
            "\n".join(line for match in matches for line in _format_match(match, titles))
            or f"No configurations match{place}."
        ),
        names=lambda: [match.data_id for match in matches],
    )
    if not matches:
        await warn_of_unknown_namespace(api)
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


async def _fetch_matches(api: ApiClient, query: dict[str, str]) -> list[ConfigMatch]:
    matches, unsearched = [], 0
    while True:
        try:
            page = await api.fetch_json("/config-search", ConfigMatches, query=query, scoped=False)
        except RefusedError as error:
            if error.code != "not_found":
                raise
            raise click.ClickException("this server is a sidecar, or a registry too old to search") from None
        matches += page.matches
        unsearched += page.unsearched
        for name in page.unparsed:
            click.echo(f"Warning: {name} may define this key, but it has a syntax error", err=True)
        if not page.next:
            break
        query = query | {"after": page.next}
    if unsearched:
        skipped = format_count(unsearched, "configuration")
        click.echo(f"Warning: the search skipped {skipped} that a client has encrypted", err=True)
    return matches


def _format_match(match: ConfigMatch, titles: Mapping[str, str]) -> Iterator[str]:
    variant = "" if match.gray == "formal" else f" (gray release {match.gray})"
    yield style(
        f"{format_namespace(match.namespace, titles)}/{match.group}/{match.data_id}{variant}", bold=True
    )
    for found in match.lines:
        before, middle, after = map(make_visible, (found.before, found.match, found.after))
        yield f"{found.line:>6}: {before}{style(middle, fg='red')}{after}"
    if match.has_more_lines:
        yield "        More lines match."

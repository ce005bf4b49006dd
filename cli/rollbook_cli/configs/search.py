"""The ``rollbook config search`` command."""

import re
import textwrap
from collections.abc import Iterator, Mapping
from urllib.parse import quote

import click
import msgspec

from rollbook_cli.configs.content import read_string_argument
from rollbook_cli.connection.api_client import ApiClient, RefusedError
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

MAX_TEXT_LENGTH = 500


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
    wanted, query = read_string_argument(text, "TEXT"), {}
    if not wanted:
        raise click.UsageError("TEXT is empty; pass a key or a string to search for")
    if not all_namespaces:
        query["namespace"] = api.scope["namespace"]
    if is_option_given("group"):
        query["group"] = api.scope["group"]
    found = await fetch_matches(api, wanted, query)
    for name in found.unparsed:
        click.echo(f"Warning: {name} may define this key, but it has a syntax error", err=True)
    if found.unsearched:
        skipped = format_count(found.unsearched, "configuration")
        click.echo(f"Warning: the search skipped {skipped} that a client has encrypted", err=True)
    matches = found.matches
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


async def fetch_matches(api: ApiClient, text: str, query: dict[str, str]) -> ConfigMatches:
    """Search without putting the text in a URL, where proxies could log it."""
    found, headers = ConfigMatches(), {"Search-Text": quote(text)}
    while True:
        response = await api.send("GET", "/config-search", query=query, headers=headers)
        page = api.decode(response, ConfigMatches)
        found.matches += page.matches
        found.unparsed += page.unparsed
        found.unsearched += page.unsearched
        if not page.next:
            return found
        query = query | {"after": page.next}


async def warn_of_placeholders(api: ApiClient, data_id: str, keys: list[str]) -> None:
    """Name the other configurations in the namespace that refer to keys of ``data_id``."""
    # Spring also resolves ${base-url} to baseUrl.
    spellings = {key: {key.lower(), re.sub(r"(?<=[a-z\d])(?=[A-Z])|_", "-", key).lower()} for key in keys}
    wanted, matches = " ".join(sorted(set().union(*spellings.values()))), []
    query = {"namespace": api.scope["namespace"], "uses": "true"}
    try:
        for text in textwrap.wrap(wanted, MAX_TEXT_LENGTH, break_long_words=False, break_on_hyphens=False):
            matches += (await fetch_matches(api, text, query)).matches
    except RefusedError as error:
        click.echo(make_visible(f"Warning: cannot search for uses of the keys: {error.message}"), err=True)
    for key, names in spellings.items():
        users = {f"{m.group}/{m.data_id}" for m in matches if any(line.match in names for line in m.lines)}
        if others := ", ".join(sorted(users - {f"{api.scope['group']}/{data_id}"})):
            click.echo(make_visible(f"Warning: {key} is also used in {others}"), err=True)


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

"""Shows the titles of Rollbook namespaces, and finds namespaces by title.

Nacos generates UUIDs as namespace IDs, so people know those namespaces only by their titles. Even so, a
``--namespace`` value that is a valid ID is never resolved as a title. Otherwise, giving a namespace a title
would redirect the writes of any script that uses the same word as an ID.

If ``prod`` is the title of a namespace and no namespace has that ID yet, ``--namespace prod`` fails and
suggests the right ID. The exception is when pods read from the ID ``prod`` and not from the namespace with
that title. In that case, the user probably does mean the ID.
"""

import asyncio
import contextlib
import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import click

from rollbook.model.identifiers import DEFAULT_NAMESPACE, NAMESPACE_REGEX
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.write_target import fetch_pod_access
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_common.api.namespace_titles import find_intended_namespaces
from rollbook_common.api.responses import Namespaces
from rollbook_common.program.tables import make_visible

TITLE_PREFIX: Final = "title:"
ID_PREFIX: Final = "id:"
TITLE_COLUMN: Final = "NAMESPACE TITLE"
MAX_SUGGESTIONS: Final = 3

TIMEOUT: Final = 2.0
"""Seconds to wait for titles that a command can do without."""


async def _request_titles(api: ApiClient) -> dict[str, str]:
    found = (await api.fetch_json("/namespaces", Namespaces, scoped=False)).namespaces
    return {each.namespace: each.record.title if each.record else "" for each in found}


async def fetch_titles(api: ApiClient) -> dict[str, str]:
    """Map each visible namespace to its title, or return nothing if the server cannot list namespaces."""
    if not api.is_sidecar:
        with contextlib.suppress(click.ClickException, TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                return await _request_titles(api)
    return {}


async def resolve_namespace(api: ApiClient, name: str) -> str:
    """Return the ID for a title. Any other name is returned unchanged, for the caller to validate."""
    if name.startswith(ID_PREFIX):
        return name.removeprefix(ID_PREFIX)
    if not name or re.fullmatch(NAMESPACE_REGEX, name):
        await reject_titles(api, [name], accepts_prefix=True)
        return name
    title = name.removeprefix(TITLE_PREFIX)
    titles = await (fetch_titles(api) if title == name else _request_titles(api))
    found = [namespace for namespace, each in titles.items() if each and each == title]
    if len(found) > 1:
        raise click.ClickException(
            f"several namespaces have the title {title!r}; use one of their IDs: {', '.join(found)}"
        )
    if not found and title != name:
        raise click.ClickException(
            f"no namespace has the title {title!r}. {suggest_namespaces(title, titles)}"
        )
    return found[0] if found else name


async def reject_titles(api: ApiClient, names: Iterable[str], *, accepts_prefix: bool = False) -> None:
    """Stop the command if one of the names is the title of a namespace instead of its ID."""
    unknown = set(names) - {"", DEFAULT_NAMESPACE}
    titles = await fetch_titles(api) if unknown else {}
    for name in sorted(unknown):
        if found := find_intended_namespaces(name, titles):
            if (await fetch_pod_access(api, name.lower())).is_preferred:
                if name == name.lower():
                    continue
                raise click.UsageError(f"pods do not read namespace {name}. Use {name.lower()} instead.")
            create = format_follow_up(t"rollbook namespaces set {ID_PREFIX + name}")
            other = f"{ID_PREFIX}{name}" if accepts_prefix else f"`{create}`"
            short = f" or {TITLE_PREFIX}{titles[found[0]]}" if accepts_prefix and len(found) == 1 else ""
            raise click.UsageError(
                f"{name} is the title of a namespace, not its ID. Use {' or '.join(found)}{short} instead. "
                f"To create a separate namespace with the ID {name}, use {other}."
            )


def format_namespace(namespace: str, titles: Mapping[str, str]) -> str:
    title = titles.get(namespace)
    return f"{namespace} ({make_visible(title)})" if title and title != namespace else namespace


async def describe_namespace(api: ApiClient) -> str:
    """Return the ID and title of the selected namespace."""
    return format_namespace(api.scope["namespace"], await fetch_titles(api))


def add_title_column(rows: Sequence[Sequence[str]], titles: Mapping[str, str]) -> Sequence[Sequence[str]]:
    """Add titles to a table that starts with namespaces. They come last, because they can contain spaces."""
    head, *body = rows
    if not any(titles.get(row[0]) for row in body):
        return rows
    return [(*head, TITLE_COLUMN), *((*row, titles.get(row[0], "")) for row in body)]


def suggest_namespaces(name: str, titles: Mapping[str, str]) -> str:
    """Return a sentence that names the namespaces whose ID or title resembles ``name``."""
    words = {word.casefold() for pair in titles.items() for word in pair if word}
    similar = difflib.get_close_matches(name.casefold(), words)
    similar += sorted(word for word in words if name.casefold() in word)
    found = dict.fromkeys(
        format_namespace(namespace, titles)
        for word in similar[:MAX_SUGGESTIONS]
        for namespace, title in titles.items()
        if word in {namespace.casefold(), title.casefold()}
    )
    if not found:
        return "Run `rollbook get namespaces` to list the namespaces."
    return f"Did you mean {' or '.join([*found][:MAX_SUGGESTIONS])}?"


async def warn_of_unknown_namespace(api: ApiClient) -> None:
    """Explain an empty result if the selected namespace may be misspelled."""
    name = api.scope["namespace"]
    if name != DEFAULT_NAMESPACE and (titles := await fetch_titles(api)) and name not in titles:
        hint = suggest_namespaces(name, titles)
        click.echo(f"Namespace {name} not found. {hint}", err=True)

"""Explains why a service has no instances: it is down, in another namespace or group, or misspelled."""

import asyncio
import contextlib
import difflib
from typing import Final

import click

from rollbook_cli.admin.namespaces import fetch_namespaces
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.namespace_titles import format_namespace
from rollbook_cli.services.fetching import (
    fetch_outages,
    fetch_private_instances,
    fetch_service_pages,
    get_service_key,
    is_known_service,
)
from rollbook_cli.services.tables_and_states import describe_outage
from rollbook_common.api.private_instances import PRIVATE_INSTANCES_NOTE
from rollbook_common.program.shell_commands import format_command

TIMEOUT: Final = 5.0
"""Seconds to spend on hints, which must not hold up the command's result."""

MAX_SUGGESTIONS: Final = 3


async def print_hints(api: ApiClient, *services: str) -> None:
    for hint in await _find_hints(api, *services):
        click.echo(hint, err=True)


async def add_hints(api: ApiClient, service: str, message: str) -> str:
    """Append the hints for a service to an error message that ends with a period."""
    hints = await _find_hints(api, service)
    return " ".join([message, *(hint if hint.endswith("?") else f"{hint}." for hint in hints)])


async def _find_hints(api: ApiClient, *services: str) -> list[str]:
    """Return hints for the services that are down or unknown, omitting any that cannot be fetched."""
    hints: list[str] = []
    if not services:
        return hints
    namespace, group = api.scope["namespace"], api.scope["group"]
    known: set[tuple[str, str, str]] = set()
    unknown: list[str] = []
    titles: dict[str, str] = {}
    with contextlib.suppress(click.ClickException, TimeoutError):
        async with asyncio.timeout(TIMEOUT):
            outages = await fetch_outages(api)
            known |= outages.keys()
            for name in services:
                if outage := outages.get((namespace, group, name)):
                    hints.append(f"Service {name} has been {describe_outage(outage)}")
                elif await is_known_service(api, name):
                    continue
                elif (await fetch_private_instances(api, name)).total:
                    hints.append(f"Service {name} has only private instances. {PRIVATE_INSTANCES_NOTE[:-1]}")
                else:
                    unknown.append(name)
            namespaces = [namespace] if unknown else []
            for each in namespaces:
                with contextlib.suppress(RefusedError):
                    found = await fetch_service_pages(api, {"namespace": each})
                    known |= {get_service_key(service) for service in found if service.instances}
                if each == namespace:
                    listed = await fetch_namespaces(api)
                    titles = {n.namespace: n.record.title for n in listed if n.record}
                    namespaces += [n.namespace for n in listed if n.services and n.namespace != each]
    for name in unknown:
        hints += _suggest(name, namespace, group, known - {(namespace, group, name)}, titles)
    return hints


def _suggest(
    name: str, namespace: str, group: str, known: set[tuple[str, str, str]], titles: dict[str, str]
) -> list[str]:
    def rank(key: tuple[str, str, str]) -> tuple[object, ...]:
        return similar.index(key[2].lower()), key[2] != name, key[0] != namespace, key[1] != group, key

    similar = difflib.get_close_matches(name.lower(), {key[2].lower() for key in known}, MAX_SUGGESTIONS)
    hints: list[str] = []
    nearby: list[str] = []
    for key in sorted((key for key in known if key[2].lower() in similar), key=rank)[:MAX_SUGGESTIONS]:
        other = [
            (k, v) for k, v, own in (("namespace", key[0], namespace), ("group", key[1], group)) if v != own
        ]
        flags = format_command(t"", **dict(other))
        if key[2] == name:
            place = ", ".join(
                f"{k} {format_namespace(v, titles) if k == 'namespace' else v}" for k, v in other
            )
            hints.append(f"Service {name} exists in {place}; try {flags}")
        elif not any(each.partition(" ")[0] == key[2] for each in nearby):
            nearby.append(f"{key[2]} {flags}".strip())
    return hints or ([f"Did you mean {' or '.join(nearby)}?"] if nearby else [])

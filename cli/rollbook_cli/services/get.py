"""Implements ``rollbook get``, which lists services and instances.

The instances of named services are fetched directly, which also works with a sidecar. Patterns, and filters
without a service name, are resolved on the client: the command lists the services first and then fetches the
instances of each service that can match.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import click
import msgspec

from rollbook.model import ServiceCount, ServiceList
from rollbook.model.instances import can_serve_calls
from rollbook.net.http_client import service_url_path
from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.long_poll import repeat_request
from rollbook_cli.connection.namespace_titles import (
    TITLE_COLUMN,
    describe_namespace,
    fetch_titles,
    warn_of_unknown_namespace,
)
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import JSON, NAME, WIDE, YAML, output_option, print_result
from rollbook_cli.services import resource_type_argument
from rollbook_cli.services.fetching import (
    Outages,
    fetch_lists,
    fetch_selected_outages,
    fetch_selected_services,
    get_service_key,
)
from rollbook_cli.services.missing_service_hints import print_hints
from rollbook_cli.services.tables_and_states import format_instances, format_service_state, make_instance_rows
from rollbook_cli.subcommand_base import api_command, is_option_given
from rollbook_common.api.private_instances import PRIVATE_INSTANCES_NOTE
from rollbook_common.program.tables import format_table, make_visible, measure_text, shows_headers, use_colors

WATCH_INTERVAL: Final = 2.0
"""Seconds between refreshes for ``--watch``. A single named service is long-polled for this long instead."""

_RECOVERED: Final = "no longer down"

SERVICE_ORDERS: Final[dict[str, Callable[[ServiceCount], int]]] = {
    "name": lambda _: 0,
    "unhealthy": lambda service: service.healthy - service.instances,
    "instances": lambda service: -service.instances,
}


class Listing(NamedTuple):
    """A result in all output formats. ``rows`` maps the identity of each row to its cells, by column."""

    result: list[Any]
    rows: dict[object, dict[str, str]]
    names: list[str]
    nothing: str
    is_found: bool = True

    def format(self) -> str:
        return _format_rows(list(self.rows.values()), {}) if self.rows else self.nothing

    def print(self, output: str) -> None:
        print_result(output, self.result, self.format, names=lambda: self.names)
        if any("PRIVATE" in row for row in self.rows.values()):
            click.echo(PRIVATE_INSTANCES_NOTE, err=True)
        for row in self.rows.values() if output == NAME else ():
            if row.get("STATE") == "down":
                click.echo(f"Warning: service {row['SERVICE']} is down", err=True)


@api_command("get")
@click.argument("service", type=resource_type_argument.RESOURCE_NAME, nargs=-1, metavar="[TYPE] [SERVICE]...")
@click.option(
    "--all-namespaces", "-A", is_flag=True, help="Include services from all Rollbook namespaces and groups."
)
@click.option(
    "--selector",
    "-l",
    default="",
    help="Show only instances that match this metadata selector, such as 'version=2,!canary'.",
)
@click.option(
    "--healthy/--unhealthy", default=None, help="Show only healthy instances, or only unhealthy instances."
)
@click.option(
    "--sort",
    type=click.Choice([*SERVICE_ORDERS]),
    default="name",
    show_default=True,
    help="Sort the service list by name, by number of unhealthy instances, or by total number of instances. "
    "Counts are sorted in descending order. Has no effect when listing instances.",
)
@click.option(
    "--watch",
    "-w",
    is_flag=True,
    help="Keep running, and print the rows that change. Lists other than a single service are "
    "polled every 2 seconds.",
)
@output_option
async def list_instances(
    api: ApiClient,
    service: tuple[str, ...],
    selector: str,
    sort: str,
    output: str,
    *,
    all_namespaces: bool,
    healthy: bool | None,
    watch: bool,
) -> None:
    """List services or their instances.

    Without SERVICE, the command lists services. With one or more service names, it lists their instances. In
    a name, `*` matches any sequence of characters. If you pass --selector, --healthy or --unhealthy without
    SERVICE, the command lists the matching instances of all services. A service that is down is listed even
    if it has no instances left.

    An instance is `healthy` if it can receive traffic. It is `unhealthy` if it has missed heartbeats, is
    failing its health check, or belongs to a pod that is not ready. It is `offline` if it is healthy but was
    taken offline or registered as disabled. The suffix `(unconfirmed)` means that the client that registered
    the instance has stopped reporting, so the state is the last one known.

    As in kubectl, the first argument can be a TYPE: services, instances, configs, namespaces, users, roles,
    overrides, settings, events or contexts. A service with that name takes precedence. To always select the
    service, write service/NAME.

    Exits with code 1 if a named service has no instances, or if a pattern or filter matches nothing.
    """
    query = {"selector": selector} if selector else {}
    query |= {} if healthy is None else {"healthy": str(healthy).lower()}
    noun, names = await resource_type_argument.split_noun(api, service, all_namespaces=all_namespaces)
    if noun not in {resource_type_argument.SERVICES, resource_type_argument.INSTANCES}:
        if not query and not watch:
            await resource_type_argument.run_list_command(noun, names, output, all_namespaces=all_namespaces)
            return
        # Only services can be filtered or watched, so assume that the noun names a service that has not
        # registered yet.
        noun, names = resource_type_argument.SERVICES, service
        click.echo(
            f"Warning: treating {service[0]} as a service name because of --watch or a filter", err=True
        )
    is_named = bool(names) and not all_namespaces and not any(WILDCARD in name for name in names)
    if is_named and not watch:
        await _print_instances(api, names, output, query)
        return
    if names or query or noun == resource_type_argument.INSTANCES:
        fetch = partial(_list_instances, api, names, query, output, all_namespaces=all_namespaces)
    else:
        fetch = partial(_list_services, api, output, sort, all_namespaces=all_namespaces, shows_state=watch)
    if watch:
        if is_named:
            await print_hints(api, *names)
        await _print_changes(_watch_named(api, names, query, output) if is_named else _repeat(fetch), output)
    listing = await fetch()
    listing.print(output)
    if not listing.rows and not all_namespaces:
        await warn_of_unknown_namespace(api)
    if not listing.is_found:
        if not query:
            await print_hints(api, *(name for name in names if WILDCARD not in name))
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


async def _list_services(
    api: ApiClient, output: str, sort: str, *, all_namespaces: bool, shows_state: bool
) -> Listing:
    found = {get_service_key(s): s for s in await fetch_selected_services(api, all_namespaces=all_namespaces)}
    outages = await fetch_selected_outages(api, all_namespaces=all_namespaces)
    gone = [
        ServiceCount(namespace=namespace, group=group, service=name, instances=0, healthy=0)
        for namespace, group, name in outages.keys() - found.keys()
    ]
    services = [*found.values()]
    if gone:
        services = sorted([*services, *gone], key=lambda s: (s.namespace, s.service, s.group))
    # The services are sorted by name, and the stable sort keeps that order for ties.
    services.sort(key=SERVICE_ORDERS[sort])
    if sort == "unhealthy":
        services.sort(key=lambda service: get_service_key(service) not in outages)
    listing = _tabulate_services(
        services, outages, output, all_namespaces=all_namespaces, shows_state=shows_state
    )
    return await _name_namespaces(api, listing, all_namespaces=all_namespaces)


async def _name_namespaces(api: ApiClient, listing: Listing, *, all_namespaces: bool) -> Listing:
    """Add titles to the rows that show a namespace, or name the namespace in which nothing was found."""
    rows = listing.rows.values()
    if not rows and not all_namespaces:
        group = f", group {api.scope['group']}" if is_option_given("group") else ""
        place = f"namespace {await describe_namespace(api)}{group}"
        return listing._replace(nothing=f"{listing.nothing} in {place}")
    if any("NAMESPACE" in row for row in rows):
        titles = await fetch_titles(api)
        if any(titles.get(row["NAMESPACE"]) for row in rows):
            for row in rows:
                row[TITLE_COLUMN] = titles.get(row["NAMESPACE"], "")
    return listing


def _tabulate_services(
    services: Sequence[ServiceCount],
    outages: Outages,
    output: str,
    *,
    all_namespaces: bool,
    shows_state: bool,
) -> Listing:
    rows: dict[object, dict[str, str]] = {}
    places = _make_place_cells(services, output, shows_namespace=all_namespaces)
    shows_state = shows_state or bool(outages) or any(e.offline or e.cannot_serve for e in services)
    has_private = any(each.private for each in services)
    for each, place in zip(services, places, strict=True):
        key = get_service_key(each)
        rows[key] = place | {"HEALTHY": str(each.healthy), "INSTANCES": str(each.instances)}
        if has_private:
            rows[key]["PRIVATE"] = str(each.private)
        if shows_state:
            state = format_service_state(each)
            rows[key]["STATE"] = "down" if key in outages else state
    return Listing(_add_outages(services, outages), rows, [s.service for s in services], "No services found")


def _add_outages(services: Sequence[ServiceCount | ServiceList], outages: Outages) -> list[Any]:
    """Return the JSON and YAML output, in which only the services that are down have an ``outage`` field."""
    return [
        msgspec.to_builtins(each) | {"outage": outage}
        if (outage := outages.get(get_service_key(each)))
        else each
        for each in services
    ]


def _make_place_cells(
    services: Sequence[ServiceCount | ServiceList], output: str, *, shows_namespace: bool
) -> list[dict[str, str]]:
    """Return each service's name, with the namespace and group if they are needed to tell services apart."""
    columns = ["namespace"] if shows_namespace or output == WIDE else []
    columns += ["group"] if len({each.group for each in services}) > 1 or output == WIDE else []
    return [{column.upper(): getattr(each, column) for column in (*columns, "service")} for each in services]


async def _list_instances(
    api: ApiClient, patterns: Sequence[str], query: dict[str, str], output: str, *, all_namespaces: bool
) -> Listing:
    """List the instances of all matching services in a single table."""

    def is_selected(name: str) -> bool:
        return not patterns or any(matches_wildcards(pattern, name) for pattern in patterns)

    services = [
        each
        for each in await fetch_selected_services(api, all_namespaces=all_namespaces)
        if each.instances and is_selected(each.service) and _may_have_instances(each, query.get("healthy"))
    ]
    lists = [each for each in await fetch_lists(api, services, query) if each.instances]
    is_found = bool(lists)
    outages: Outages = {}
    if query in ({}, {"healthy": "false"}):
        outages = await fetch_selected_outages(api, all_namespaces=all_namespaces)
        lists += [
            ServiceList(
                namespace=namespace, group=group, service=name, revision="", settled=True, instances=[]
            )
            for namespace, group, name in sorted(outages.keys() - set(map(get_service_key, lists)))
            if is_selected(name)
        ]
    # A down service is a match for --unhealthy, but it must not satisfy a script that checks for instances.
    listing = _tabulate_instances(lists, outages, output, all_namespaces=all_namespaces)
    listing = await _name_namespaces(api, listing, all_namespaces=all_namespaces)
    return listing._replace(is_found=bool(lists) if query else is_found)


def _tabulate_instances(
    lists: Sequence[ServiceList], outages: Outages, output: str, *, all_namespaces: bool = False
) -> Listing:
    rows: dict[object, dict[str, str]] = {}
    for each, place in zip(
        lists, _make_place_cells(lists, output, shows_namespace=all_namespaces), strict=True
    ):
        key = get_service_key(each)
        head, *body = make_instance_rows(each.instances, output)
        if key in outages:
            rows[key] = place | dict.fromkeys(head, "-") | {"STATE": "down"}
        for instance, row in zip(sorted(i.key for i in each.instances), body, strict=True):
            rows[key, instance] = place | dict(zip(head, row, strict=True))
    names = [f"{each.service} {i.key}" for each in lists for i in each.instances]
    return Listing(_add_outages(lists, outages), rows, names, "No instances found")


def _may_have_instances(service: ServiceCount, healthy: str | None) -> bool:
    """Return whether a service's counts allow a match for the health filter.

    Few services have unhealthy instances at any time, so this check saves most requests for ``--unhealthy``.
    """
    if healthy is None:
        return True
    return service.healthy > 0 if healthy == "true" else service.healthy < service.instances


async def _print_instances(
    api: ApiClient, services: Sequence[str], output: str, query: dict[str, str]
) -> None:
    lists = [await api.fetch_json(service_url_path(name), ServiceList, query=query) for name in services]
    api.warn_if_stale()
    suspects = [each.service for each in lists if not can_serve_calls(each.instances)]
    outages = await fetch_selected_outages(api) if suspects else {}

    def format_text() -> str:
        if not shows_headers():
            return "\n".join(format_instances(each, output) for each in lists if each.instances)
        heads = [f"{each.service}:\n" if len(lists) > 1 and each.instances else "" for each in lists]
        tables = [format_instances(each, output, is_filtered=bool(query)) for each in lists]
        return "\n\n".join(head + table for head, table in zip(heads, tables, strict=True))

    names = [str(instance.key) for each in lists for instance in each.instances]
    print_result(output, _add_outages(lists, outages), format_text, names=lambda: names)
    await print_hints(api, *suspects)
    if not all(each.instances for each in lists):
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


async def _repeat(fetch: Callable[[], Awaitable[Listing]]) -> AsyncIterator[Listing]:
    async for listing in repeat_request(fetch):
        yield listing
        await asyncio.sleep(WATCH_INTERVAL)


async def _watch_named(
    api: ApiClient, names: Sequence[str], query: dict[str, str], output: str
) -> AsyncIterator[Listing]:
    lists: list[ServiceList] = []

    async def fetch() -> Listing:
        # A service can go down without a change to its instances, so keep the long polls short.
        can_poll = len(lists) == 1 and lists[0].revision and not api.is_stale
        poll = {"wait": f"{WATCH_INTERVAL:g}s", "revision": lists[0].revision} if can_poll else {}
        if lists and not poll:
            await asyncio.sleep(WATCH_INTERVAL)
        lists[:] = [await api.fetch_json(service_url_path(n), ServiceList, query=query | poll) for n in names]
        is_up = all(can_serve_calls(each.instances) for each in lists)
        listing = _tabulate_instances(lists, {} if is_up else await fetch_selected_outages(api), output)
        return listing._replace(names=[str(i.key) for each in lists for i in each.instances])

    async for listing in repeat_request(fetch):
        yield listing


async def _print_changes(listings: AsyncIterator[Listing], output: str) -> None:
    """Print the first listing, and then only the changes. JSON and YAML repeat the whole list."""
    shown: Listing | None = None
    header = ""
    # Columns never shrink, and the header is repeated if one grows.
    widths = {"STATE": len(_RECOVERED)}
    async for listing in listings:
        before = shown.rows if shown is not None else {}
        rows = {key: row for key, row in listing.rows.items() if row != before.get(key)}
        if output in {JSON, YAML}:
            if shown is None or listing.result != shown.result:
                click.echo("---\n" if output == YAML else "", nl=False)
                listing.print(output)
        elif output == NAME:
            known = set(shown.names if shown is not None else ())
            listing._replace(rows=rows, names=[n for n in listing.names if n not in known]).print(output)
        else:
            for key in [key for key in before if key not in listing.rows]:
                is_outage = before[key].get("ADDRESS") == "-"
                rows[key] = before[key] | {"STATE": _RECOVERED if is_outage else "removed"}
            if rows:
                for row in rows.values():
                    for column, cell in row.items():
                        widths[column] = max(widths.get(column, 0), measure_text(make_visible(cell)))
                lines = _format_rows([*rows.values()], widths).splitlines()
                start = int(shows_headers() and lines[0] == header)
                header = lines[0]
                click.echo("\n".join(lines[start:]), color=use_colors())
            elif shown is None:
                click.echo(listing.nothing, err=True)
        shown = listing


def _format_rows(rows: Sequence[dict[str, str]], widths: dict[str, int]) -> str:
    head = [*max(rows, key=len)]
    cells = [[row.get(column, "") for column in head] for row in rows]
    return format_table([head, *cells], min_widths=[widths.get(column, 0) for column in head])

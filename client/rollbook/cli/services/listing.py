"""Implements ``rollbook get``, which lists services and instances, and its aliases ``services`` and ``show``.

The instances of named services are fetched directly, which also works with a sidecar. Patterns, and filters
without a service name, are resolved on the client: the command lists the services first and then fetches the
instances of each service that can match.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Final

import click

from rollbook._session.registry_address import guess_http_urls
from rollbook._shared.net.http_client import MAX_PAGE_SIZE, service_url_path
from rollbook.cli import exit_codes
from rollbook.cli.admin.namespaces import fetch_namespaces
from rollbook.cli.api_client import REPLICA_TIMEOUT, ApiClient, RefusedError
from rollbook.cli.command import api_command, is_option_given
from rollbook.cli.completion import SERVICE_NAME
from rollbook.cli.output.formats import NAME, TABLE, WIDE, format_table, output_option, print_result
from rollbook.cli.server_choice import SidecarHealth
from rollbook.model import Instance, ServiceCount, ServiceList, ServicePage
from rollbook.patterns import WILDCARD, matches_wildcards

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

MAX_PARALLEL_REQUESTS: Final = 16

MAX_SINGLE_REQUESTS: Final = 50
"""Above this number of services, fetch each namespace in one request instead of each service separately."""


SERVICE_ORDERS: Final[dict[str, Callable[[ServiceCount], int]]] = {
    "name": lambda _: 0,
    "unhealthy": lambda service: service.healthy - service.instances,
    "instances": lambda service: -service.instances,
}


@api_command("get")
@click.argument("service", type=SERVICE_NAME, nargs=-1)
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
) -> None:
    """List services or their instances.

    Without SERVICE, the command lists services. With one or more service names, it lists their instances. In
    a name, `*` matches any sequence of characters. If you pass --selector, --healthy or --unhealthy without
    SERVICE, the command lists the matching instances of all services.

    Exits with code 1 if a named service has no instances, or if a pattern or filter matches no instances.
    """
    query = {"selector": selector} if selector else {}
    if healthy is not None:
        query["healthy"] = str(healthy).lower()
    if not service and not query:
        await _print_services(api, output, sort, all_namespaces=all_namespaces)
    elif all_namespaces or not service or any(WILDCARD in name for name in service):
        await _print_selected_instances(
            api, service or (WILDCARD,), query, output, all_namespaces=all_namespaces
        )
    else:
        await _print_instances(api, service, output, query)


@api_command("services")
async def list_services(api: ApiClient) -> None:
    """List the services in a group. Use `rollbook get` instead."""
    _print_service_counts(await _fetch_services(api, api.scope), TABLE)


@api_command("show")
@click.argument("service", type=SERVICE_NAME)
async def show_instances(api: ApiClient, service: str) -> None:
    """List a service's instances. Use `rollbook get SERVICE` instead."""
    await _print_instances(api, (service,), TABLE)


async def fetch_service_pages(api: ApiClient, scope: dict[str, str] | None = None) -> list[ServiceCount]:
    """Fetch all pages of a namespace's service list, limited to one group if the scope includes a group."""
    found: list[ServiceCount] = []
    for number in itertools.count(1):
        query = {
            **(api.scope if scope is None else scope),
            "size": str(MAX_PAGE_SIZE),
            "page": str(number),
        }
        page = await api.fetch_json("/services", ServicePage, query=query, scoped=False)
        found += page.services
        if number * MAX_PAGE_SIZE >= page.total or not page.services:
            break
    return found


async def fetch_selected_services(api: ApiClient, *, all_namespaces: bool) -> list[ServiceCount]:
    if all_namespaces:
        names = sorted(each.namespace for each in await fetch_namespaces(api) if each.services)
        pages = [await _fetch_services(api, {"namespace": name}) for name in names]
        return list(itertools.chain.from_iterable(pages))
    scope = api.scope if is_option_given("group") else {"namespace": api.scope["namespace"]}
    return await _fetch_services(api, scope)


async def _fetch_services(api: ApiClient, scope: dict[str, str]) -> list[ServiceCount]:
    found = await fetch_service_pages(api, scope)
    if not api.is_sidecar:
        return found
    # A sidecar lists only the services that it subscribes to, so try its registry for the full list.
    session_url = (await api.fetch_json("/healthz", SidecarHealth, scoped=False)).registry
    for url in guess_http_urls(session_url) if session_url else []:
        with contextlib.suppress(click.ClickException, TimeoutError):
            async with asyncio.timeout(REPLICA_TIMEOUT):
                return await fetch_service_pages(api.for_registry(url), scope)
    api.warn_if_stale()
    click.echo(
        "Warning: showing only the services that this sidecar subscribes to. "
        "To list all services, connect to a registry with --at HOST:8848.",
        err=True,
    )
    return found


async def _print_services(api: ApiClient, output: str, sort: str, *, all_namespaces: bool) -> None:
    services = await fetch_selected_services(api, all_namespaces=all_namespaces)
    # The server sorts services by name, and the stable sort keeps that order for ties.
    services.sort(key=SERVICE_ORDERS[sort])
    _print_service_counts(services, output, shows_namespace=all_namespaces)


def _print_service_counts(
    services: Sequence[ServiceCount], output: str, *, shows_namespace: bool = False
) -> None:
    scope_columns = _choose_scope_columns(services, output, shows_namespace=shows_namespace)
    rows = [(*map(str.upper, scope_columns), "SERVICE", "HEALTHY", "INSTANCES")]
    rows += [
        (*(getattr(s, column) for column in scope_columns), s.service, str(s.healthy), str(s.instances))
        for s in services
    ]
    print_result(
        output,
        services,
        lambda: format_table(rows) if services else "No services found",
        names=lambda: [s.service for s in services],
    )


def _choose_scope_columns(
    services: Sequence[ServiceCount | ServiceList], output: str, *, shows_namespace: bool
) -> list[str]:
    """Choose the namespace and group columns that are needed to tell apart services with the same name."""
    has_several_groups = len({each.group for each in services}) > 1
    columns = ["namespace"] if shows_namespace or output == WIDE else []
    return [*columns, "group"] if has_several_groups or output == WIDE else columns


async def _print_selected_instances(
    api: ApiClient,
    patterns: Sequence[str],
    query: dict[str, str],
    output: str,
    *,
    all_namespaces: bool,
) -> None:
    """Print the instances of all matching services in a single table."""
    services = [
        each
        for each in await fetch_selected_services(api, all_namespaces=all_namespaces)
        if each.instances
        and any(matches_wildcards(pattern, each.service) for pattern in patterns)
        and _may_have_instances(each, query.get("healthy"))
    ]
    lists = [each for each in await _fetch_lists(api, services, query) if each.instances]
    scope_columns = _choose_scope_columns(lists, output, shows_namespace=all_namespaces)
    head, *_ = make_instance_rows([], output)
    rows = [(*map(str.upper, scope_columns), "SERVICE", *head)]
    for each in lists:
        place = (*(getattr(each, column) for column in scope_columns), each.service)
        rows += [(*place, *row) for row in make_instance_rows(each.instances, output)[1:]]
    print_result(
        output,
        lists,
        lambda: format_table(rows) if lists else "No instances found",
        names=lambda: [f"{each.service} {i.key}" for each in lists for i in each.instances],
    )
    if not lists:
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


async def _fetch_lists(
    api: ApiClient, services: Sequence[ServiceCount], query: dict[str, str]
) -> list[ServiceList]:
    """Fetch the instance lists of the given services, filtering the instances by ``query``."""
    if len(services) > MAX_SINGLE_REQUESTS:
        wanted = {(each.namespace, each.group, each.service) for each in services}
        found: list[ServiceList] = []
        # Sidecars and older registries lack this endpoint, so they need one request per service.
        with contextlib.suppress(RefusedError):
            for namespace in sorted({each.namespace for each in services}):
                in_namespace = query | {"namespace": namespace}
                found += await api.fetch_json(
                    "/instances", list[ServiceList], query=in_namespace, scoped=False
                )
            return [each for each in found if (each.namespace, each.group, each.service) in wanted]
    limit = asyncio.Semaphore(MAX_PARALLEL_REQUESTS)

    async def fetch(service: ServiceCount) -> ServiceList:
        scope = {"namespace": service.namespace, "group": service.group}
        async with limit:
            path = service_url_path(service.service)
            return await api.fetch_json(path, ServiceList, query=scope | query, scoped=False)

    return await asyncio.gather(*map(fetch, services))


def _may_have_instances(service: ServiceCount, healthy: str | None) -> bool:
    """Return whether a service's counts allow a match for the health filter.

    Few services have unhealthy instances at any time, so this check saves most requests for ``--unhealthy``.
    """
    if healthy is None:
        return True
    return service.healthy > 0 if healthy == "true" else service.healthy < service.instances


async def _print_instances(
    api: ApiClient, services: Sequence[str], output: str, query: dict[str, str] | None = None
) -> None:
    lists = [await api.fetch_json(service_url_path(name), ServiceList, query=query) for name in services]
    api.warn_if_stale()
    heads = [f"{each.service}:\n" if len(lists) > 1 and each.instances else "" for each in lists]
    print_result(
        output,
        lists,
        lambda: "\n\n".join(h + format_instances(each, output) for h, each in zip(heads, lists, strict=True)),
        names=lambda: [str(instance.key) for each in lists for instance in each.instances],
    )
    empty = [each.service for each in lists if not each.instances]
    if empty and not query and output != NAME:
        await _suggest_other_scopes(api, empty)
    if empty:
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


async def _suggest_other_scopes(api: ApiClient, services: Sequence[str]) -> None:
    """Print a hint for each of these services that has instances in another group."""
    with contextlib.suppress(RefusedError):
        for found in await fetch_service_pages(api, {"namespace": api.scope["namespace"]}):
            if found.service in services and found.instances:
                click.echo(
                    f"Service {found.service} exists in group {found.group}; try --group {found.group}",
                    err=True,
                )


def format_instances(service_list: ServiceList, output: str = TABLE) -> str:
    if not service_list.instances:
        return f"Service {service_list.service} has no instances"
    return format_table(make_instance_rows(service_list.instances, output))


def make_instance_rows(instances: Sequence[Instance], output: str) -> list[tuple[str, ...]]:
    """Return the header row, followed by one row per instance."""
    is_wide = output == WIDE
    more = ("KIND", "POD (UID)", "METADATA") if is_wide else ()
    rows: list[tuple[str, ...]] = [("ADDRESS", "STATE", "WEIGHT", "CLUSTER", "ID", *more)]
    for i in sorted(instances, key=lambda i: i.key):
        state = format_instance_state(i)
        row: tuple[str, ...] = (i.url_host, state, f"{i.weight:g}", i.cluster, i.instance_id)
        if is_wide:
            kind = "ephemeral" if i.ephemeral else "persistent"
            metadata = ",".join(f"{key}={value}" for key, value in sorted(i.metadata.items()))
            row = (*row, kind, i.owner, metadata)
        rows.append(row)
    return rows


def format_instance_state(instance: Instance) -> str:
    if not instance.enabled:
        return "disabled"
    if instance.healthy:
        return "healthy (unconfirmed)" if instance.unconfirmed else "healthy"
    return "not ready" if instance.alive else "not alive"

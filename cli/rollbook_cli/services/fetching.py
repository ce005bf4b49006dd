"""Fetches services, instances, overrides and outages for the commands that list them."""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import click

from rollbook.model import Instance, ServiceCount, ServiceList, ServicePage
from rollbook.net.http_client import MAX_PAGE_SIZE, service_url_path
from rollbook.net.registry_address import guess_http_urls
from rollbook_cli.admin.namespaces import fetch_namespaces
from rollbook_cli.connection.api_client import REPLICA_TIMEOUT, ApiClient, RefusedError
from rollbook_cli.connection.server_choice import SidecarHealth
from rollbook_cli.subcommand_base import is_option_given
from rollbook_common.api.memberships import Memberships
from rollbook_common.api.outages import Outage, OutageReport
from rollbook_common.api.private_instances import PrivateInstanceReport
from rollbook_common.api.responses import OverrideListed, Overrides

MAX_PARALLEL_REQUESTS: Final = 16

MAX_SINGLE_REQUESTS: Final = 50
"""Above this number of services, fetch each namespace in one request instead of each service separately."""

type Outages = dict[tuple[str, str, str], Outage]
"""The services that are down, by namespace, group and name."""


def get_service_key(service: ServiceCount | ServiceList | Outage | OverrideListed) -> tuple[str, str, str]:
    return service.namespace, service.group, service.service


async def is_known_service(api: ApiClient, name: str) -> bool:
    return bool((await api.fetch_json(service_url_path(name), ServiceList)).instances)


async def fetch_overrides(api: ApiClient, filters: dict[str, str] | None = None) -> list[OverrideListed]:
    """Fetch the overrides in all namespaces."""
    query = {"all_namespaces": "true", **(filters or {})}
    found = (await api.fetch_json("/overrides", Overrides, query=query, scoped=False)).overrides
    return sorted(found, key=lambda o: (get_service_key(o), o.key))


async def fetch_memberships(api: ApiClient, name: str) -> Memberships:
    """Fetch the instances of a pod or an address in all of its services."""
    query = {"name": name, "namespace": api.scope["namespace"]}
    return await api.fetch_json("/memberships", Memberships, query=query, scoped=False)


async def fetch_instances_by_service(
    api: ApiClient, overrides: Sequence[OverrideListed]
) -> tuple[dict[tuple[str, str, str], dict[str, Instance]], bool]:
    """Return the instances of the overrides' services by key, and whether the initial sync is complete."""
    services = {get_service_key(each): each for each in overrides}
    # A bulk response omits empty services, but at least one list is needed for its `settled` flag.
    lists = await fetch_lists(api, list(services.values()), {}) or await fetch_lists(api, overrides[:1], {})
    found = {get_service_key(each): {str(i.key): i for i in each.instances} for each in lists}
    return {service: found.get(service, {}) for service in services}, all(each.settled for each in lists)


async def fetch_private_instances(api: ApiClient, name: str) -> PrivateInstanceReport:
    try:
        return await api.fetch_json(f"{service_url_path(name)}/private-instances", PrivateInstanceReport)
    except RefusedError:
        return PrivateInstanceReport()  # sidecars do not have the route


async def fetch_outages(api: ApiClient, namespace: str = "") -> Outages:
    """Fetch the outages in one namespace or in all."""

    async def fetch(server: ApiClient) -> Outages:
        report = await server.get("/outages", OutageReport, {"namespace": namespace} if namespace else {})
        return {get_service_key(each): each for each in report.outages}

    if api.is_sidecar:
        return {} if api.is_stale else await _ask_registry_of_sidecar(api, fetch) or {}
    try:
        return await fetch(api)
    except click.ClickException as error:
        # If the route is missing, the server is a sidecar, although no earlier response has shown that.
        if not isinstance(error, RefusedError) or error.code not in {"not_found", "method_not_allowed"}:
            click.echo(f"Warning: cannot check which services are down: {error.message}", err=True)
        return {}


async def fetch_selected_outages(api: ApiClient, *, all_namespaces: bool = False) -> Outages:
    found = await fetch_outages(api, "" if all_namespaces else api.scope["namespace"])
    has_all_groups = all_namespaces or not is_option_given("group")
    return {key: each for key, each in found.items() if has_all_groups or each.group == api.scope["group"]}


async def _ask_registry_of_sidecar[T](api: ApiClient, fetch: Callable[[ApiClient], Awaitable[T]]) -> T | None:
    session_url = (await api.fetch_json("/healthz", SidecarHealth, scoped=False)).registry
    for url in guess_http_urls(session_url) if session_url else []:
        with contextlib.suppress(click.ClickException, TimeoutError):
            async with asyncio.timeout(REPLICA_TIMEOUT):
                return await fetch(api.for_registry(url))
    return None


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
        pages = [await fetch_services(api, {"namespace": name}) for name in names]
        return list(itertools.chain.from_iterable(pages))
    scope = api.scope if is_option_given("group") else {"namespace": api.scope["namespace"]}
    return await fetch_services(api, scope)


async def fetch_services(api: ApiClient, scope: dict[str, str]) -> list[ServiceCount]:
    found = await fetch_service_pages(api, scope)
    if not api.is_sidecar:
        return found
    # A sidecar lists only the services that it subscribes to, so try its registry for the full list.
    complete = await _ask_registry_of_sidecar(api, lambda registry: fetch_service_pages(registry, scope))
    if complete is not None:
        return complete
    api.warn_if_stale()
    click.echo(
        "Warning: showing only the services that this sidecar subscribes to. "
        "To list all services, connect to a registry with --at HOST:8848.",
        err=True,
    )
    return found


async def fetch_lists(
    api: ApiClient, services: Sequence[ServiceCount | OverrideListed], query: dict[str, str]
) -> list[ServiceList]:
    """Fetch the instance lists of the given services, filtering the instances by ``query``."""
    if len(services) > MAX_SINGLE_REQUESTS:
        wanted = {(each.namespace, each.group, each.service) for each in services}
        found: list[ServiceList] = []
        # Sidecars lack this endpoint, so they need one request per service.
        with contextlib.suppress(RefusedError):
            for namespace in sorted({each.namespace for each in services}):
                in_namespace = query | {"namespace": namespace}
                found += await api.fetch_json(
                    "/instances", list[ServiceList], query=in_namespace, scoped=False
                )
            return [each for each in found if (each.namespace, each.group, each.service) in wanted]
    limit = asyncio.Semaphore(MAX_PARALLEL_REQUESTS)

    async def fetch(service: ServiceCount | OverrideListed) -> ServiceList:
        scope = {"namespace": service.namespace, "group": service.group}
        async with limit:
            path = service_url_path(service.service)
            return await api.fetch_json(path, ServiceList, query=scope | query, scoped=False)

    return await asyncio.gather(*map(fetch, services))

"""Supports calls to services outside the sidecar's own Rollbook namespace.

A service name can contain almost any character, so the namespace precedes the whole path, as in
``/namespaces/shop/proxy/orders/items``.
"""

import asyncio
import re
from typing import Final
from urllib.parse import quote

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_GROUP, ServiceKey
from rollbook.patterns import WILDCARD

MAX_SUGGESTIONS: Final = 3
SEARCH_TIMEOUT: Final = 1.0
SEARCH_INTERVAL: Final = 30.0
"""Seconds for which a result is reused, so that failing calls do not become requests to the registry."""

_PREFIX: Final = re.compile(r"/namespaces/([^/?#]+)(?=/)")


def split_namespace(target: str) -> tuple[str, str]:
    """Return the namespace that a request target starts with, if any, and the rest of the target."""
    found = _PREFIX.match(target)
    return (found[1], target[found.end() :]) if found else ("", target)


async def find_namespaces(client: Client, service: ServiceKey) -> list[str]:
    """Return the other namespaces in which this pod can see a service of the same name and group."""
    try:
        async with asyncio.timeout(SEARCH_TIMEOUT):
            done = await client._find_services({service._replace(namespace=WILDCARD)})  # noqa: SLF001  # internal to Rollbook
    except Problem, TimeoutError:
        return []
    found = [namespace for namespace, *name in done.services if name == [service.group, service.name]]
    # A service that exists here is merely down, and calling another environment would be the wrong remedy.
    return [] if service.namespace in found else found[:MAX_SUGGESTIONS]


def suggest_paths(service: ServiceKey, namespaces: list[str], *, is_proxy: bool) -> str:
    """Return the end of an error message that shows how to reach the service, or an empty string."""
    if not namespaces:
        return ""
    name, has_group = quote(service.name, safe=":@"), service.group != DEFAULT_GROUP
    if is_proxy:
        path = f"proxy/{service.group}@@{name}/" if has_group else f"proxy/{name}/"
    else:
        path = f"services/{name}/pick?group={service.group}" if has_group else f"services/{name}/pick"
    paths = " or ".join(f"/namespaces/{namespace}/{path}" for namespace in namespaces)
    return f"; the service exists only in another namespace, where you can reach it as {paths}"

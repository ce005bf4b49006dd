"""Adds host aliases for the registry to pods that do not use cluster DNS.

A pod whose ``dnsPolicy`` is ``None`` or ``Default`` may be unable to resolve the registry's Service name. The
webhook resolves the name and adds it to ``hostAliases``. It does not pass the IP address to the sidecar
directly, because TLS verification requires the name.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from rollbook.net.dns import lookup_host
from rollbook_operator.webhook.core.injection import Injection
from rollbook_operator.webhook.core.startup_order import list_registry_hosts

EXTERNAL_DNS_POLICIES: Final = frozenset({"None", "Default"})

LOOKUP_TIMEOUT: Final = 1.0
"""DNS lookup timeout in seconds, used if the API server does not specify a timeout for the review."""


def find_cluster_hosts(registry: str) -> list[str]:
    """Return the hostnames in a ``HOST[:PORT],...`` list that refer to Kubernetes Services."""
    return [host for host in list_registry_hosts(registry) if "svc" in host.split(".")]


async def resolve_service_host(host: str) -> list[str]:
    return list(dict.fromkeys(str(found[4][0]) for found in await lookup_host(host, None)))


async def add_host_aliases(
    pod: Mapping[str, Any],
    injection: Injection,
    registry: str,
    resolve_name: Callable[[str], Awaitable[list[str]]] = resolve_service_host,
    *,
    timeout: float = LOOKUP_TIMEOUT,
) -> Injection:
    if (
        injection.reason != "injected"
        or (spec := pod.get("spec") or {}).get("dnsPolicy") not in EXTERNAL_DNS_POLICIES
    ):
        return injection
    existing_aliases = spec.get("hostAliases") or []
    known = {name for alias in existing_aliases for name in alias.get("hostnames") or []}
    hosts = [host for host in find_cluster_hosts(registry) if host not in known]

    async def look_up(host: str) -> list[str]:
        try:
            async with asyncio.timeout(timeout):
                return await resolve_name(host)
        except OSError:  # includes TimeoutError
            return []

    found = dict(zip(hosts, await asyncio.gather(*map(look_up, hosts)), strict=True))
    aliases = [{"ip": ip, "hostnames": [host]} for host, ips in found.items() for ip in ips]
    patch = list(injection.patch)
    if existing_aliases or any(operation.get("path") == "/spec/hostAliases" for operation in patch):
        patch += [{"op": "add", "path": "/spec/hostAliases/-", "value": alias} for alias in aliases]
    elif aliases:
        patch.append({"op": "add", "path": "/spec/hostAliases", "value": aliases})
    warnings = [
        f"rollbook: the pod will not be registered unless its DNS servers (dnsPolicy) can resolve {host}"
        for host, ips in found.items()
        if not ips
    ]
    return dataclasses.replace(
        injection, patch=patch, warnings=[*injection.warnings, *warnings], notes=(*injection.notes, *warnings)
    )

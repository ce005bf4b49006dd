"""Uses ``hostAliases`` to point the host names of replaced Nacos servers at a pod's relay.

Unlike an environment variable, an alias affects every client in the pod, regardless of where its address is
configured. However, an alias applies to all ports of a host. A name is therefore aliased only if the relay
can listen on every port that is listed for it.
"""

import json
import re
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from rollbook_common.kubernetes.pod_service_and_ports import declared_ports
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET, RELAY_HOST, RELAY_PORT, SECOND_RELAY_HOST
from rollbook_common.net.nacos_servers import NacosServer

_CLUSTER_DOMAIN: Final = "cluster.local"
_FIRST_UNPRIVILEGED_PORT: Final = 1024


class Redirection(NamedTuple):
    """The plan for redirecting one pod's connections from the replaced servers to its relay.

    Attributes:
        ports: The HTTP ports that the relay must serve in addition to its default port.
        remaining: The servers that are not aliased. The sidecar reports any connections to them.
    """

    names: list[str]
    ports: list[int]
    remaining: list[NacosServer]
    warnings: list[str]


def list_spellings(host: str, namespace: str) -> list[str]:
    """Return the names under which a pod in this Kubernetes namespace can reach a host.

    The DNS search path does not apply to aliases, so each form of the name needs its own alias.
    """
    stem, svc, domain = f"{host}.".partition(".svc.")
    labels = stem.rstrip(".").split(".")
    if not svc:
        # A Service has one label before its namespace, and a pod of a StatefulSet has two.
        own_labels = 2 if len(labels) > 1 and re.search(r"-[0-9]+$", labels[0]) else 1
        if len(labels) == own_labels and namespace:
            labels.append(namespace)
        elif len(labels) != own_labels + 1:
            return [host]  # This name is outside the Kubernetes cluster.
    name = ".".join(labels)
    names = [name, f"{name}.svc", f"{name}.svc.{domain.rstrip('.') or _CLUSTER_DOMAIN}"]
    return [".".join(labels[:-1]), *names] if len(labels) > 1 and labels[-1] == namespace else names


def plan_redirection(
    spec: Mapping[str, Any],
    servers: Collection[NacosServer],
    namespace: str,
    *,
    registry_hosts: Collection[str],
    sidecar_ports: Collection[int],
) -> Redirection:
    """Decide which names to alias. The names of Rollbook itself are never aliased."""
    own_names = {name for host in registry_hosts for name in list_spellings(host, namespace)}
    relay_ports = {RELAY_PORT, RELAY_PORT + GRPC_PORT_OFFSET}
    taken = {*sidecar_ports, *relay_ports, *list_application_ports(spec)}
    settings = describe_settings(spec).lower()
    spellings = {server: list_spellings(server.host, namespace) for server in servers if server.has_name}
    blocked, warnings = set(), []
    for server, names in spellings.items():
        needed = server.ports if server.port != RELAY_PORT else set()
        unavailable = [port for port in sorted(needed) if port in taken or port < _FIRST_UNPRIVILEGED_PORT]
        if unavailable:
            obstacle = f"the sidecar cannot listen on port {unavailable[0]}"
        elif any(re.search(rf"https://{re.escape(name)}(?![\w.-])", settings) for name in names):
            obstacle = "the pod connects to it with TLS"
        else:
            continue
        blocked.update(names)
        warnings.append(
            f"rollbook: {server} is not redirected, because {obstacle}, and neither is any other port of "
            f"that host; replace those addresses with {RELAY_HOST}:{RELAY_PORT} in the application"
        )
    # "localhost" needs no alias, because it already resolves to the relay's address.
    excluded = blocked | own_names | {"localhost"}
    aliased = [server for server, names in spellings.items() if excluded.isdisjoint(names)]
    return Redirection(
        names=list(dict.fromkeys(name for server in aliased for name in spellings[server])),
        ports=sorted({server.port for server in aliased} - {RELAY_PORT}),
        remaining=[server for server in servers if server not in aliased],
        warnings=warnings,
    )


def create_alias_patch(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], names: list[str]
) -> list[dict[str, Any]]:
    """Return the patch that maps the host names to the relay, replacing any conflicting aliases."""
    if not names:
        return []
    aliases = []
    for alias in spec.get("hostAliases") or []:
        kept = [
            name
            for name in alias.get("hostnames") or []
            if name not in names or alias.get("ip") == RELAY_HOST
        ]
        if kept:
            aliases.append({**alias, "hostnames": kept})
    by_address = {alias.get("ip"): alias for alias in aliases}
    # Server-side apply treats the aliases for one IP address as a single entry. If the webhook added names to
    # the pod's own entry, the next apply would try to remove them, and Kubernetes would reject that change. A
    # standalone pod therefore uses a second address. Pods that a controller creates are never applied, so
    # they use 127.0.0.1.
    can_be_applied = not metadata.get("ownerReferences")
    address = SECOND_RELAY_HOST if RELAY_HOST in by_address and can_be_applied else RELAY_HOST
    if alias := by_address.get(address):
        alias["hostnames"] = list(dict.fromkeys([*alias["hostnames"], *names]))
    else:
        aliases.append({"ip": address, "hostnames": names})
    return [{"op": "add", "path": "/spec/hostAliases", "value": aliases}]


def describe_settings(spec: Mapping[str, Any]) -> str:
    """Return the command lines and variables of a pod's containers as text that can be searched."""
    fields = ("command", "args", "env")
    return json.dumps([[each.get(field) for field in fields] for each in spec.get("containers") or []])


def list_application_ports(spec: Mapping[str, Any]) -> set[int]:
    """Return the declared ports and the probe ports, because many pods do not declare all of their ports."""
    ports = {port["containerPort"] for port in declared_ports(spec)}
    for container in spec.get("containers") or []:
        for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
            actions = [each for each in (container.get(kind) or {}).values() if isinstance(each, dict)]
            # A probe with a host connects to another machine.
            ports.update(action.get("port") for action in actions if not action.get("host"))
    return ports

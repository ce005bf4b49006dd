"""Decides which init containers must start before the sidecar. This module performs no I/O.

The sidecar normally starts first, so that every other container finds its files and can look up services. A
mesh proxy is the exception, because the sidecar reaches the registry through it. The kubelet stops native
sidecars in reverse order, so a proxy that starts first also keeps running until the drain is complete.

Istio and Linkerd put their own containers first. Other injectors append theirs, so the webhook moves them,
both when it adds the sidecar and when it is invoked again.
"""

import json
import re
from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from rollbook.model.identifiers import is_loopback_host
from rollbook.net.registry_address import DEFAULT_SESSION_PORT, parse_session_url
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.mesh_containers import (
    MESH_PROXIES,
    is_mesh_proxy,
    is_named_after_mesh,
    is_native_sidecar,
)
from rollbook_operator.core.pod_annotations import PodConfig
from rollbook_operator.webhook.core.config_volume import CONFIG_VOLUME, MAX_STARTUP_SECONDS
from rollbook_operator.webhook.core.drain_hooks import HOOKS_PORT

type Container = Mapping[str, Any]

_CNI_VALIDATORS: Final = {
    "istio-validation": "traffic.sidecar.istio.io/excludeOutboundPorts",
    "linkerd-network-validator": "config.linkerd.io/skip-outbound-ports",
}
"""The init containers that indicate a mesh's CNI plugin, and the annotations that exempt a port from it."""

_WAITING_TARGET: Final = "/startup?registry"

_PROBE_PROGRAM: Final = f"""\
import http.client, json, os, sys
host = "::1" if ":" in os.environ["ROLLBOOK_IP"] else "127.0.0.1"
connection = http.client.HTTPConnection(host, {HOOKS_PORT})
try:
    connection.request("GET", sys.argv[1])
    response = connection.getresponse()
    sys.exit(None if response.status == 200 else json.load(response)["detail"])
except (OSError, ValueError):
    sys.exit("the sidecar is starting")
"""


class StartupOrder(NamedTuple):
    """The order of a pod's init containers.

    Attributes:
        patch: The patch that reorders them. It must precede operations that refer to containers by index.
        spec: The pod spec after this patch.
        before: The proxies and the containers that prepare them. A new sidecar is inserted after these.
    """

    patch: list[dict[str, Any]]
    spec: Mapping[str, Any]
    before: list[Container]


def order_init_containers(spec: Mapping[str, Any], config: PodConfig, registry: str) -> StartupOrder:
    """Move the pod's proxies in front of the sidecar, or to the front if the pod has no sidecar yet."""
    containers = list(spec.get("initContainers") or [])
    proxies = _find_proxies(spec, config, registry)
    if not proxies:
        return StartupOrder([], spec, [])
    before = [
        container
        for index, container in enumerate(containers)
        if container in proxies
        or any(_prepares(container, proxy, spec, config) for proxy in proxies if proxy in containers[index:])
    ]
    index = next((n for n, each in enumerate(containers) if each.get("name") == SIDECAR_CONTAINER), 0)
    ordered = containers[:index] + sorted(containers[index:], key=lambda each: each not in before)
    patch = [{"op": "add", "path": "/spec/initContainers", "value": deepcopy(ordered)}]
    return StartupOrder(patch if ordered != containers else [], {**spec, "initContainers": ordered}, before)


def should_wait_for_registry(order: StartupOrder, config: PodConfig, registry: str) -> bool:
    """Return whether the pod's other containers should start only once the registry is reachable."""
    if config.wait_for_registry is not None:
        return config.wait_for_registry
    # Regular containers start only after the wait ends, so the pod would wait forever if the sidecar needed
    # one of them to reach the registry.
    has_late_proxy = any(map(is_mesh_proxy, order.spec.get("containers") or []))
    has_late_forwarder = _is_forwarded_in_pod(order.spec, registry) and not order.before
    return not (has_late_proxy or has_late_forwarder)


def make_loopback_probe(*, waits_for_registry: bool = False) -> dict[str, Any]:
    """Build a startup probe that runs inside the sidecar's container.

    Unlike an HTTP probe, it cannot be rejected by a mesh proxy, and the kubelet shows its output in the pod's
    Events.
    """
    target = _WAITING_TARGET if waits_for_registry else "/startup"
    return {
        "exec": {"command": ["python", "-IS", "-c", _PROBE_PROGRAM, target]},
        "periodSeconds": 1,
        "timeoutSeconds": 10,
        "failureThreshold": MAX_STARTUP_SECONDS if waits_for_registry else 60,
    }


def create_probe_patch(order: StartupOrder, *, waits_for_registry: bool) -> Iterator[dict[str, Any]]:
    """Yield the operation that adapts the sidecar's probe to a proxy that was injected after the sidecar."""
    for index, container in enumerate(order.spec.get("initContainers") or []):
        probe = container.get("startupProbe") or {}
        is_blocked = bool(order.before) and (probe.get("httpGet") or {}).get("port") == HOOKS_PORT
        is_waiting = _WAITING_TARGET in (probe.get("exec") or {}).get("command", ())
        must_stop_waiting = is_waiting and not waits_for_registry
        if container.get("name") == SIDECAR_CONTAINER and (is_blocked or must_stop_waiting):
            path = f"/spec/initContainers/{index}/startupProbe"
            yield {
                "op": "add",
                "path": path,
                "value": make_loopback_probe(waits_for_registry=waits_for_registry),
            }


def find_order_warnings(metadata: Mapping[str, Any], order: StartupOrder, config: PodConfig) -> Iterator[str]:
    """Yield a warning wherever no order can give every container its configuration files in time."""
    if not config.configs:
        return
    for container in order.before:
        if _reads_files(container, config):
            yield (
                f"rollbook: container {container.get('name')} starts before the configuration files exist, "
                "because the sidecar needs this proxy to reach the registry"
            )
    if any(map(is_mesh_proxy, order.spec.get("containers") or [])):
        for container in order.spec.get("initContainers") or []:
            annotation = _CNI_VALIDATORS.get(container.get("name", ""))
            if annotation and annotation not in (metadata.get("annotations") or {}):
                yield (
                    "rollbook: the pod may never start, because its mesh proxy starts after the sidecar; run "
                    f"the proxy as a native sidecar, or add {DEFAULT_SESSION_PORT} to {annotation}"
                )


def _find_proxies(spec: Mapping[str, Any], config: PodConfig, registry: str) -> list[Container]:
    """Return the native sidecars that Rollbook's sidecar may need in order to reach the registry."""
    sidecars = [
        container
        for container in spec.get("initContainers") or []
        if is_native_sidecar(container) and container.get("name") != SIDECAR_CONTAINER
    ]
    # A proxy starts before the configuration files exist, so a container that asks for them is treated as a
    # proxy only if it has a well-known name.
    candidates = [each for each in sidecars if not _reads_files(each, config)]
    proxies = []
    for each in sidecars:
        is_well_known = each.get("name") in MESH_PROXIES
        if is_well_known or (each in candidates and is_mesh_proxy(each)):
            proxies.append(each)
    if not sidecars or not _is_forwarded_in_pod(spec, registry):
        return proxies

    # One of the native sidecars must forward connections to the registry, so try the strongest evidence
    # first. Any client of the registry may have the port in its environment, so search only the command line,
    # the ports, and the startup probe.
    port = re.compile(rf"\b{DEFAULT_SESSION_PORT}\b")
    listeners = [each for each in sidecars if port.search(_describe(each, "ports", "startupProbe"))]
    listening_candidates = [each for each in listeners if each in candidates]
    if listening_candidates:
        return proxies + listening_candidates
    # A name such as "proxy" usually denotes the application's own proxy, so it is evidence only in a pod that
    # has a forwarder.
    named_candidates = [each for each in candidates if re.search("proxy|envoy|forward", each.get("name", ""))]
    if named_candidates:
        return proxies + named_candidates
    # The remaining listeners ask for the files, but the files never arrive unless the forwarder starts first.
    if listeners:
        return proxies + listeners
    # Without any other evidence, assume that the mesh proxy is the forwarder.
    if proxies:
        return proxies
    # The pod may never start if the forwarder is missed, so include every container that could be it.
    return candidates or sidecars


def list_registry_hosts(registry: str) -> list[str]:
    """Return the distinct hosts in a ``HOST[:PORT],...`` list."""
    urls = [parse_session_url(part.strip()) for part in registry.split(",") if part.strip()]
    return list(dict.fromkeys(urlsplit(url).hostname or "" for url in urls))


def _is_forwarded_in_pod(spec: Mapping[str, Any], registry: str) -> bool:
    """Return whether a host alias points the registry's name at the pod itself."""
    hosts = set(list_registry_hosts(registry))
    return any(
        is_loopback_host(alias.get("ip", "")) and not hosts.isdisjoint(alias.get("hostnames") or [])
        for alias in spec.get("hostAliases") or []
    )


def _prepares(container: Container, proxy: Container, spec: Mapping[str, Any], config: PodConfig) -> bool:
    """Return whether an init container sets up the network for a proxy, or writes files for it."""
    if container.get("name") == SIDECAR_CONTAINER or _reads_files(container, config):
        return False
    capabilities = (container.get("securityContext") or {}).get("capabilities") or {}
    if is_named_after_mesh(container) or "NET_ADMIN" in (capabilities.get("add") or []):
        return True
    scratch = {volume.get("name") for volume in spec.get("volumes") or [] if "emptyDir" in volume}
    written = {
        mount.get("name") for mount in container.get("volumeMounts") or [] if not mount.get("readOnly")
    }
    shared = scratch & written & {mount.get("name") for mount in proxy.get("volumeMounts") or []}
    return bool(shared) and not is_native_sidecar(container)


def _reads_files(container: Container, config: PodConfig) -> bool:
    """Return whether a container asks for the files, as opposed to receiving them by default."""
    return bool(config.configs) and (
        container.get("name") in config.configs_containers
        or bool(
            re.search(
                rf"{re.escape(config.configs_path)}(?![\w.-])", _describe(container, "env", "workingDir")
            )
        )
        or any(
            mount.get("name") == CONFIG_VOLUME and mount.get("mountPath") != config.configs_path
            for mount in container.get("volumeMounts") or []
        )
    )


def _describe(container: Container, *more: str) -> str:
    """Return a container's command line and the given fields as text that can be searched."""
    return json.dumps([container.get(field) for field in ("command", "args", *more)], ensure_ascii=False)

"""Enables the sidecar's Nacos relay, and points the pod's clients at it. This module performs no I/O."""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from rollbook_common.kubernetes.pods import read_environment
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET, RELAY_PORT
from rollbook_operator.core.env_patch import append_variables
from rollbook_operator.core.pod_annotations import NACOS_CLIENT, PodConfig
from rollbook_operator.core.pod_report_builder import RELAY_PORT_VARIABLE
from rollbook_operator.webhook.core.replaced_servers import (
    Redirection,
    create_alias_patch,
    describe_settings,
    list_application_ports,
)
from rollbook_operator.webhook.core.spring_and_dubbo_variables import choose_relay_variables

_TLS_OPTION: Final = re.compile(r"(nacos\.remote\.client\.rpc\.)?tls\.enable=true")
"""A client with this option would start a TLS handshake with the relay."""


class RelayPlan(NamedTuple):
    """The variables for a new sidecar, the patch for the rest of the pod, and any warnings."""

    sidecar_variables: list[dict[str, str]]
    patch: list[dict[str, Any]]
    warnings: list[str]
    has_relay: bool = False


def plan_relay(
    metadata: Mapping[str, Any],
    spec: Mapping[str, Any],
    config: PodConfig,
    sidecar: Mapping[str, Any] | None,
    redirection: Redirection,
    *,
    namespace_aliases: str,
    keeps_dubbo_address: bool,
) -> RelayPlan:
    """Decide whether the pod gets a relay, and which host aliases and variables its containers need."""
    plan = RelayPlan([], [], [])
    # An existing sidecar is left unchanged, so the clients must not be pointed at a relay that it lacks.
    lacks_relay = sidecar is not None and RELAY_PORT_VARIABLE not in read_environment(sidecar)
    if not config.nacos_clients or lacks_relay:
        return plan
    if taken := list_application_ports(spec) & {RELAY_PORT, RELAY_PORT + GRPC_PORT_OFFSET}:
        plan.warnings.append(
            f"{NACOS_CLIENT}: a container port or probe uses port {min(taken)}, so the sidecar does not "
            "relay Nacos connections; set the registry's address in the application"
        )
        return plan
    plan = plan._replace(has_relay=True)
    sidecar_variables = {
        RELAY_PORT_VARIABLE: str(RELAY_PORT),
        "ROLLBOOK_NACOS_DUBBO": "true" if "dubbo" in config.nacos_clients else "",
        "ROLLBOOK_NACOS_SPRING": "true" if "spring" in config.nacos_clients else "",
        "ROLLBOOK_NACOS_PLAIN_LISTS": "true" if config.plain_lists else "",
        "ROLLBOOK_NACOS_ALIASES": namespace_aliases,
        "ROLLBOOK_ALIASED_PORTS": ",".join(map(str, redirection.ports)),
        "ROLLBOOK_WATCHED_SERVERS": ",".join(map(str, redirection.remaining)),
    }
    plan.sidecar_variables.extend({"name": n, "value": text} for n, text in sidecar_variables.items() if text)
    plan.warnings.extend(redirection.warnings)
    if _TLS_OPTION.search(describe_settings(spec)):
        redirection = redirection._replace(names=[])
    if sidecar is None:
        plan.patch.extend(create_alias_patch(metadata, spec, redirection.names))
    for index, container in enumerate(spec.get("containers") or []):
        if tls := _TLS_OPTION.search(describe_settings({"containers": [container]})):
            plan.warnings.append(
                f"{NACOS_CLIENT}: container {container.get('name')} sets {tls[0]}, so it keeps its own Nacos "
                "settings; remove that option, because the sidecar adds TLS itself"
            )
            continue
        variables, foreign = choose_relay_variables(
            container, config.nacos_clients, redirection, keeps_dubbo_address=keeps_dubbo_address
        )
        plan.patch.extend(append_variables(f"/spec/containers/{index}", container, variables))
        plan.warnings.extend(
            f"{NACOS_CLIENT}: container {container.get('name')} sets {name}, so it keeps its own Nacos "
            "settings; add its host name to the chart value replacedNacosServers, or change its host and "
            f"port to 127.0.0.1:{RELAY_PORT}"
            for name in foreign
        )
    return plan

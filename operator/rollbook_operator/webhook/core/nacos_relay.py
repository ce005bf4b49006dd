"""Enables the sidecar's Nacos relay, and points Spring and Dubbo at it. This module performs no I/O."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_common.kubernetes.pod_service_and_ports import declared_ports
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET, RELAY_HOST, RELAY_PORT
from rollbook_operator.core.env_patch import append_variables
from rollbook_operator.core.nacos_pods import RELAY_PORT_VARIABLE
from rollbook_operator.core.pod_annotations import NACOS_CLIENT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from rollbook_operator.core.pod_annotations import PodConfig

_ADDRESS: Final = f"{RELAY_HOST}:{RELAY_PORT}"
_LOCAL_ADDRESS: Final = re.compile(rf"(127\.0\.0\.1|localhost):{RELAY_PORT}\b")

_SPRING_ADDRESS: Final = "SPRING_CLOUD_NACOS_SERVERADDR"
_TLS_OPTION: Final = re.compile(r"(nacos\.remote\.client\.rpc\.)?tls\.enable=true")


class _Client(NamedTuple):
    """The variables for one Nacos client.

    Attributes:
        address_names: The variables with which a container can give this client its own address.
    """

    address_names: tuple[str, ...]
    variables: dict[str, str]


class RelayPlan(NamedTuple):
    """The variables for a new sidecar, the patch for the application's containers, and any warnings."""

    sidecar_variables: list[dict[str, str]]
    patch: list[dict[str, Any]]
    warnings: list[str]


def plan_relay(spec: Mapping[str, Any], config: PodConfig, sidecar: Mapping[str, Any] | None) -> RelayPlan:
    """Decide whether the pod gets a relay, and which variables its containers need.

    Variables from ``envFrom`` or from the image are not visible here, so the patch overrides them.
    """
    plan = RelayPlan([], [], [])
    has_older_sidecar = sidecar is not None and RELAY_PORT_VARIABLE not in _read_environment(sidecar)
    if not config.nacos_clients or has_older_sidecar:
        return plan
    ports = {port["containerPort"] for port in declared_ports(spec)}
    if taken := ports & {RELAY_PORT, RELAY_PORT + GRPC_PORT_OFFSET}:
        plan.warnings.append(
            f"{NACOS_CLIENT}: a container declares port {min(taken)}, so the sidecar does not relay Nacos "
            "connections; set the registry's address in the application"
        )
        return plan
    plan.sidecar_variables.append({"name": RELAY_PORT_VARIABLE, "value": str(RELAY_PORT)})
    if "dubbo" in config.nacos_clients:
        plan.sidecar_variables.append({"name": "ROLLBOOK_NACOS_DUBBO", "value": "true"})
    for index, container in enumerate(spec.get("containers") or []):
        variables, reasons = _choose_variables(container, config)
        plan.warnings.extend(
            f"{NACOS_CLIENT}: container {container.get('name')} sets {reason}, so it keeps its own Nacos "
            "settings; remove that to connect through the sidecar"
            for reason in reasons
        )
        plan.patch.extend(append_variables(f"/spec/containers/{index}", container, variables))
    return plan


def _choose_variables(
    container: Mapping[str, Any], config: PodConfig
) -> tuple[list[dict[str, str]], list[str]]:
    """Return the variables to add to a container, and its settings that prevent adding others."""
    clients = list(_list_clients(config))
    options = json.dumps([container.get(field) for field in ("command", "args", "env")])
    if clients and (tls := _TLS_OPTION.search(options)):
        return [], [tls[0]]  # the client would start a TLS handshake with the relay
    own = {_normalize(name): (name, value) for name, value in _read_environment(container).items()}
    wanted: dict[str, str] = {}
    reasons: dict[str, None] = {}
    for client in clients:
        addresses = [own[key] for key in map(_normalize, client.address_names) if key in own]
        if addresses and not _LOCAL_ADDRESS.search(addresses[0][1]):
            # The client talks to another server, where the pod's namespace may not exist.
            reasons[addresses[0][0]] = None
        else:
            wanted |= client.variables
    missing = [
        {"name": name, "value": value} for name, value in wanted.items() if _normalize(name) not in own
    ]
    return missing, list(reasons)


def _list_clients(config: PodConfig) -> Iterator[_Client]:
    has_namespace = config.namespace != DEFAULT_NAMESPACE
    if "spring" in config.nacos_clients:
        # Set both addresses, because they take precedence over spring.cloud.nacos.server-addr.
        for prefix in ("SPRING_CLOUD_NACOS_DISCOVERY", "SPRING_CLOUD_NACOS_CONFIG"):
            variables = {f"{prefix}_SERVERADDR": _ADDRESS}
            if has_namespace:
                variables[f"{prefix}_NAMESPACE"] = config.namespace
            yield _Client((f"{prefix}_SERVERADDR", _SPRING_ADDRESS), variables)
    if "dubbo" in config.nacos_clients:
        query = f"?namespace={config.namespace}" if has_namespace else ""
        yield _Client(("DUBBO_REGISTRY_ADDRESS",), {"DUBBO_REGISTRY_ADDRESS": f"nacos://{_ADDRESS}{query}"})


def _read_environment(container: Mapping[str, Any]) -> dict[str, str]:
    return {str(each.get("name")): each.get("value") or "" for each in container.get("env") or []}


def _normalize(name: str) -> str:
    """Spring accepts several spellings of a variable, such as ``SERVER_ADDR`` and ``server-addr``."""
    return re.sub(r"[._-]", "", name).upper()

"""Chooses the environment variables that the webhook adds to Spring and Dubbo containers.

`choose_relay_variables` points the Nacos clients at the sidecar's relay, and leaves their namespaces to the
registry. `create_spring_patch` changes two kinds of Spring defaults that would fail calls during a rolling
update or a registry outage:

- Spring Cloud LoadBalancer and Ribbon cache instance lists for 35 and 30 seconds, respectively. The Nacos
  client acknowledges a change immediately, so these caches must expire within the linger time.
- In Spring Cloud Alibaba 2023.0.3.2 and earlier, ``/actuator/health`` reports a failure while the registry is
  down, so the probes of all pods would fail together.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

from rollbook_common.kubernetes.pods import read_environment
from rollbook_common.net.nacos_relay import RELAY_HOST, RELAY_PORT
from rollbook_common.net.nacos_servers import find_server
from rollbook_operator.core.env_patch import append_variables, has_variable, normalize_name
from rollbook_operator.webhook.core.replaced_servers import Redirection

CACHE_VARIABLE: Final = {"name": "SPRING_CLOUD_LOADBALANCER_CACHE_TTL", "value": "1s"}
RIBBON_VARIABLE: Final = {"name": "RIBBON_SERVERLISTREFRESHINTERVAL", "value": "1000"}

HEALTH_VARIABLES: Final = (
    {"name": "MANAGEMENT_HEALTH_NACOSDISCOVERY_ENABLED", "value": "false"},
    {"name": "MANAGEMENT_HEALTH_NACOSCONFIG_ENABLED", "value": "false"},
    # This indicator still reports UP, but its retries can exceed a probe's default timeout of one second.
    {"name": "SPRING_CLOUD_DISCOVERY_CLIENT_HEALTHINDICATOR_ENABLED", "value": "false"},
    # Without this setting, an application fails to start if a health group names a disabled indicator.
    {"name": "MANAGEMENT_ENDPOINT_HEALTH_VALIDATEGROUPMEMBERSHIP", "value": "false"},
)

_ADDRESS: Final = f"{RELAY_HOST}:{RELAY_PORT}"
_SPRING_ADDRESS: Final = "SPRING_CLOUD_NACOS_SERVERADDR"
_DUBBO_ADDRESS: Final = "DUBBO_REGISTRY_ADDRESS"

_OPTION: Final = re.compile(r"""(?:-D|--|")((?:spring|dubbo)\.[\w.-]+)(?:=|"\s*:\s*)["']?([^\s"']*)""")
"""A system property, a Spring argument, or a key in ``SPRING_APPLICATION_JSON``."""


class _Client(NamedTuple):
    """The variables for one Nacos client.

    Attributes:
        address_names: The settings with which a container can give this client its own address.
    """

    address_names: tuple[str, ...]
    variables: dict[str, str]


def create_spring_patch(spec: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the patch that adds each changed default to the containers that do not already set it."""
    patch: list[dict[str, Any]] = []
    for index, container in enumerate(spec.get("containers") or []):
        wanted = (CACHE_VARIABLE, RIBBON_VARIABLE, *HEALTH_VARIABLES)
        missing = [variable for variable in wanted if not has_variable(container, variable["name"])]
        patch += append_variables(f"/spec/containers/{index}", container, missing)
    return patch


def choose_relay_variables(
    container: Mapping[str, Any],
    frameworks: Collection[str],
    redirection: Redirection,
    *,
    keeps_dubbo_address: bool,
) -> tuple[list[dict[str, str]], list[str]]:
    """Return the variables to add to a container, and the names of its settings that bypass the relay.

    The webhook cannot see variables that come from ``envFrom`` or the image, so the new ones override them.
    """
    environment = {normalize_name(name): (name, text) for name, text in read_environment(container).items()}
    own = environment | _read_options(container)
    wanted: dict[str, str] = {}
    foreign: dict[str, None] = {}
    has_spring_moved = "spring" in frameworks
    for client in _list_clients(frameworks):
        addresses = [own[key] for key in map(normalize_name, client.address_names) if key in own]
        name, address = addresses[0] if addresses else ("", _ADDRESS)
        if _leads_to_relay(address, redirection):
            # Dubbo's address contains its namespace and group. Leave it unchanged if it already leads to the
            # relay, or if --keep-dubbo-addresses is set.
            if not (_DUBBO_ADDRESS in client.variables and (addresses or keeps_dubbo_address)):
                wanted |= client.variables
            continue
        # This client may be using another server, so leave its address unchanged.
        has_spring_moved &= _SPRING_ADDRESS not in client.address_names
        # The webhook cannot read an address that comes from a ConfigMap or another variable. If the pod has
        # aliases, assume that one of them covers it. The sidecar reports the connection if that is wrong.
        is_unknown = not address or "$" in address
        if not (is_unknown and redirection.names):
            foreign[name] = None
    if has_spring_moved:
        # Applications often derive their Seata and Dubbo addresses from this setting.
        wanted[_SPRING_ADDRESS] = _ADDRESS
    missing = [{"name": n, "value": value} for n, value in wanted.items() if not has_variable(container, n)]
    return missing, list(foreign)


def _read_options(container: Mapping[str, Any]) -> dict[str, tuple[str, str]]:
    """Return the options in the command line and in variables such as ``JAVA_OPTS``."""
    texts = [*(container.get("command") or []), *(container.get("args") or [])]
    found = _OPTION.findall(" ".join([*read_environment(container).values(), *texts]))
    options = {normalize_name(name): (name, value) for name, value in found}
    # Ignore the general Spring address, because the injected discovery and config addresses override it.
    options.pop(normalize_name(_SPRING_ADDRESS), None)
    return options


def _leads_to_relay(address: str, redirection: Redirection) -> bool:
    servers = map(find_server, address.partition("?")[0].split(","))
    hosts, ports = {RELAY_HOST, "localhost", *redirection.names}, {RELAY_PORT, *redirection.ports}
    return all(server and server.host in hosts and server.port in ports for server in servers)


def _list_clients(frameworks: Collection[str]) -> Iterator[_Client]:
    if "spring" in frameworks:
        # Set both addresses, because they take precedence over spring.cloud.nacos.server-addr.
        for name in ("SPRING_CLOUD_NACOS_DISCOVERY_SERVERADDR", "SPRING_CLOUD_NACOS_CONFIG_SERVERADDR"):
            yield _Client((name, _SPRING_ADDRESS), {name: _ADDRESS})
    if "dubbo" in frameworks:
        yield _Client((_DUBBO_ADDRESS,), {_DUBBO_ADDRESS: f"nacos://{_ADDRESS}"})

"""Turns the instances of a registry service into the endpoints of a Kubernetes Service.

The API server rejects a whole EndpointSlice if one address is invalid, so unusable instances are skipped
here and reported instead.
"""

import functools
import ipaddress
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from rollbook import balance
from rollbook.model import Instance, identifiers
from rollbook.model.identifiers import PORT_NAME_KEY
from rollbook.model.traffic_split import Subset
from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.program.wording import format_count
from rollbook_operator.endpoint_slices.core.service_annotations import ExposedService, ServicePort

MAX_EXAMPLES: Final = 3
"""Number of instances or slices that an Event names for each problem."""

_NO_MATCHING_PORT: Final = f"no Service port matches the port number or the {PORT_NAME_KEY} metadata"


class SliceShape(NamedTuple):
    """The address family and ports of a slice. Each port is ``(name, number, protocol, appProtocol)``."""

    family: str
    ports: tuple[tuple[str, int, str, str], ...]


type EndpointGroups = dict[SliceShape, dict[str, dict[str, Any]]]


def format_examples(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:MAX_EXAMPLES]) + (", ..." if len(names) > MAX_EXAMPLES else "")


class DesiredEndpoints(NamedTuple):
    """The endpoints that a Service should have.

    Attributes:
        groups: The endpoints, keyed by slice shape and then by address.
        skipped: The addresses of the skipped instances, keyed by cause.
    """

    groups: EndpointGroups
    skipped: dict[str, list[str]]

    @property
    def has_ready(self) -> bool:
        return any(
            e.get("conditions", {}).get("ready") for group in self.groups.values() for e in group.values()
        )

    def describe_skipped(self) -> str:
        return "; ".join(
            f"skipped {format_count(len(hosts), 'instance')} ({format_examples(hosts)}): {cause}"
            for cause, hosts in sorted(self.skipped.items())
        )


class _Address(NamedTuple):
    text: str = ""
    family: str = ""
    hostname: str = ""
    problem: str = ""


class EndpointBuilder:
    def __init__(self, networks: Sequence[str] = ()) -> None:
        self._networks = [ipaddress.ip_network(network) for network in networks]
        self._filter = AddressFilter(allow=networks)
        # Each change rebuilds all endpoints of a Service, and parsing addresses would dominate the cost.
        self._read_address = functools.lru_cache(maxsize=32_768)(self._parse_address)

    def build_endpoints(
        self,
        service: ExposedService,
        instances: Sequence[Instance],
        protect_threshold: float | None = None,
        nodes: Mapping[tuple[str, int], str] | None = None,
        split: Sequence[Subset] | None = None,
    ) -> DesiredEndpoints:
        """``nodes`` contains the nodes of the instances that are pods, keyed by address and port."""
        selected = service.instance_filter.filter_instances(instances)
        # At a threshold of 1, health is ignored, but disabled instances still receive no traffic.
        threshold = 1 if service.publishes_not_ready else protect_threshold
        ready = balance.eligible(selected, threshold)
        # Endpoints have no weights, so 0% is the only percentage that they can express.
        ready = service.instance_filter.exclude_idle_subsets(ready, instances, threshold, split)
        eligible = {instance.key for instance in ready}
        names = {instance.metadata.get(PORT_NAME_KEY, "") for instance in selected}
        match_ports = functools.cache(functools.partial(_match_ports, ports=service.ports, known_names=names))
        desired, unmatched, exposed = DesiredEndpoints({}, {}), [], set()
        for instance in selected:
            address = self._read_address(instance.ip)
            ports = match_ports(instance.port, instance.metadata.get(PORT_NAME_KEY, ""))
            if problem := _find_problem(service, instance, address):
                desired.skipped.setdefault(problem, []).append(instance.url_host)
            elif service.ports and not ports:
                unmatched.append(instance)
            else:
                exposed.add(instance.ip)
                group = desired.groups.setdefault(SliceShape(address.family, ports), {})
                is_ready = instance.key in eligible
                # An address that is registered twice is ready if either of its instances is.
                if is_ready or address.text not in group:
                    group[address.text] = _make_endpoint(
                        address, is_ready=is_ready, is_named=service.is_headless
                    )
                    if nodes and (node := nodes.get((instance.ip, instance.port))):
                        group[address.text]["nodeName"] = node
        for instance in unmatched:
            # It is normal for a Service to expose only some of an application's named ports.
            if PORT_NAME_KEY not in instance.metadata or instance.ip not in exposed:
                desired.skipped.setdefault(_NO_MATCHING_PORT, []).append(instance.url_host)
        return desired

    def _parse_address(self, host: str) -> _Address:
        try:
            ip = ipaddress.ip_address(identifiers.strip_zone(host))
        except ValueError:
            return _Address(problem="an endpoint must be an IP address, not a host name")
        ip = getattr(ip, "ipv4_mapped", None) or ip
        is_invalid = ip.is_loopback or ip.is_link_local or ip.is_multicast or ip.is_unspecified
        if is_invalid or self._filter.find_blocking_network(str(ip)):
            return _Address(problem="the address is loopback, link-local, multicast, or reserved")
        if self._networks and not any(ip in network for network in self._networks):
            return _Address(
                problem="the address is outside the allowed networks (--endpoint-slices-networks)"
            )
        # The exploded form never starts or ends with a separator, so it always yields a valid DNS label.
        return _Address(str(ip), f"IPv{ip.version}", ip.exploded.replace(".", "-").replace(":", "-"))


def _find_problem(service: ExposedService, instance: Instance, address: _Address) -> str:
    if address.problem:
        return address.problem
    if instance.port == identifiers.NO_PORT:
        return "no port is registered"
    if address.family not in service.families:
        return f"the Service's ipFamilies do not include {address.family}"
    if address.text in service.cluster_ips:
        return "the address is the Service's own cluster IP"
    return ""


def _match_ports(
    number: int, name: str, *, ports: Sequence[ServicePort], known_names: Collection[str]
) -> tuple[tuple[str, int, str, str], ...]:
    """Return the slice ports for an instance with this port number and, optionally, port name.

    Traffic always goes to the registered port, and ``targetPort`` only selects instances. It cannot serve as
    an override, because Kubernetes defaults it to ``port`` and we cannot tell whether the user set it.
    """
    has_one_target = len({port.target for port in ports}) == 1

    def is_match(port: ServicePort) -> bool:
        if not name:
            return has_one_target or port.target == number
        if isinstance(port.target, str):
            return port.target == name
        return port.name == name if port.name and port.name in known_names else port.target == number

    return tuple(sorted((p.name, number, p.protocol, p.app_protocol) for p in ports if is_match(p)))


def _make_endpoint(address: _Address, *, is_ready: bool, is_named: bool) -> dict[str, Any]:
    conditions = {"ready": is_ready, "serving": is_ready, "terminating": False}
    endpoint: dict[str, Any] = {"addresses": [address.text], "conditions": conditions}
    if is_named:
        endpoint["hostname"] = address.hostname
    return endpoint

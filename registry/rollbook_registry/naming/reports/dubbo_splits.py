"""Finds the reasons why Dubbo consumers may not divide their calls as a service's traffic split specifies."""

import contextlib
from typing import Final

from rollbook.model.identifiers import ServiceKey
from rollbook.model.protect_threshold import eligible
from rollbook.model.traffic_split import divide_traffic
from rollbook_common.api.split_callers import DubboService, DubboSplitReport
from rollbook_common.nacos.split_weights import is_dubbo_provider
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import ServiceFilter
from rollbook_registry.naming.reports.memberships import Selection

_DEFAULT_WARM_UP: Final = 600.0


def check_dubbo_split(
    catalog: Catalog, key: ServiceKey, can_read: ServiceFilter, wall: float
) -> Steps[DubboSplitReport]:
    service, records = catalog.get_service(key), catalog.durable_records
    instances = list(service.instances.values()) if service is not None else []
    providers = Selection()
    for instance in instances:
        if is_dubbo_provider(instance.metadata):
            providers.add_instance(catalog, instance.ip, instance.port, instance.owner)
        yield

    services: set[ServiceKey] = set()
    # Only the registration of an interface includes the warm-up period, but it applies to the application's
    # registration too.
    periods: dict[tuple[str, int], float] = {}
    for one in (yield from providers.list_instances(catalog)):
        metadata, endpoint = one.instance.metadata, (one.instance.ip, one.instance.port)
        if is_dubbo_provider(metadata):
            services.add(one.service)
            if "interface" in metadata:
                period = _read_seconds(metadata, "warmup", _DEFAULT_WARM_UP)
                periods[endpoint] = max(period, periods.get(endpoint, 0))
        yield

    settings = records.subscriber_settings(key)
    split = settings.balancing.split or ()
    differing = [s for s in services if (records.subscriber_settings(s).balancing.split or ()) != split]
    subsets = divide_traffic(split, eligible(instances, settings.protect_threshold)) if split else []
    # Warm-up can shift calls only between subsets that share the traffic.
    sharing = [instance for subset in subsets if 0 < subset.share < 1 for instance in subset.instances]
    remaining = []
    for instance in sharing:
        if is_dubbo_provider(instance.metadata):
            usual = periods.get((instance.ip, instance.port), _DEFAULT_WARM_UP)
            period = _read_seconds(instance.metadata, "warmup", usual)
            left = _read_seconds(instance.metadata, "timestamp", 0) + period - wall
            if period > 0 and left > 0:
                remaining.append(left)
        yield
    visible = sorted(filter(can_read, differing))
    return DubboSplitReport(
        other_services=[DubboService(namespace=s.namespace, group=s.group, service=s.name) for s in visible],
        incomplete=len(visible) < len(differing),
        warming_up=len(remaining),
        warm_up_seconds=round(max(remaining, default=0)),
    )


def _read_seconds(metadata: dict[str, str], name: str, default: float) -> float:
    """Convert a metadata value from milliseconds to seconds. Dubbo parses it as a 64-bit integer."""
    with contextlib.suppress(ValueError):
        return int(metadata.get(name, "")[:19]) / 1000
    return default

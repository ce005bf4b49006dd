"""Maps host names such as ``orders.eu.ns.rollbook`` to services, for the proxy and the xDS server."""

from rollbook.model import identifiers
from rollbook.model.identifiers import ServiceKey
from rollbook_common.net.browser_origin import SERVICE_HOST_SUFFIX


def parse_service_host(host: str, default_namespace: str) -> ServiceKey:
    name = host[: -len(SERVICE_HOST_SUFFIX)]
    name, namespace = _split_host_suffix(name, "ns", default_namespace)
    name, group = _split_host_suffix(name, "group", identifiers.DEFAULT_GROUP)
    return identifiers.make_service_key(name, namespace=namespace, group=group)


def _split_host_suffix(name: str, suffix: str, default: str) -> tuple[str, str]:
    # For example, splitting "orders.eu.ns" with the suffix "ns" returns ("orders", "eu").
    parts = name.rsplit(".", 2)
    if len(parts) == 3 and parts[2].lower() == suffix:  # noqa: PLR2004  # name, value, suffix
        return parts[0], parts[1]
    return name, default

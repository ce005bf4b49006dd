"""Maps DNS names to services, and instances to the names that SRV records point to."""

import ipaddress
from typing import Final

from rollbook.model.identifiers import DEFAULT_GROUP, ServiceKey, fold_service_key, strip_zone

type Address = ipaddress.IPv4Address | ipaddress.IPv6Address

ADDRESS_LABEL: Final = "addr"


def list_candidates(labels: list[str], namespace: str) -> tuple[ServiceKey, ...]:
    """Return the services that the labels before the domain can refer to, in order of precedence.

    The suffixes ``GROUP.group`` and ``NAMESPACE.ns`` are the same as in the proxy's host names.
    """
    if labels[0].startswith("_") and "_tcp" in labels[1:]:
        labels = [labels[0][1:], *(label for label in labels[1:] if label != "_tcp")]
    match labels:
        case [first, *others, name, "ns"]:
            labels, namespace = [first, *others], name
    match labels:
        case [first, *others, group, "group"]:
            meanings = [(group, [first, *others])]
        case [first, *others, group]:
            meanings = [(group, [first, *others]), (DEFAULT_GROUP, labels)]
        case _:
            meanings = [(DEFAULT_GROUP, labels)]
    return tuple(fold_service_key(namespace, group, ".".join(parts)) for group, parts in meanings)


def is_parent(labels: list[str]) -> bool:
    """Return whether other names may exist below this one. NXDOMAIN would deny all of them (RFC 8020)."""
    return labels[0] in {"_tcp", ADDRESS_LABEL, DEFAULT_GROUP.lower()} or bool(
        {"ns", "group"} & {*labels[:2]}
    )


def parse_address(text: str) -> Address | None:
    try:
        return ipaddress.ip_address(strip_zone(text))
    except ValueError:
        return None


def format_address_name(address: Address) -> str:
    return f"{address.exploded.replace('.', '-').replace(':', '-')}.{ADDRESS_LABEL}"


def parse_address_name(labels: list[str]) -> Address | None:
    if labels[1:] != [ADDRESS_LABEL]:
        return None
    return parse_address(labels[0].replace("-", ".")) or parse_address(labels[0].replace("-", ":"))

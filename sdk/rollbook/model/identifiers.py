"""Types and validation rules for the identifiers of services, instances, leases and configurations.

The limits come from the Nacos Open API guide, so that any registration that Nacos accepts is also valid here.
The only exception is that names cannot contain ``/``, because they are used in URL paths.
"""

import contextlib
import functools
import ipaddress
import re
import string
import sys
import unicodedata
from typing import Final, NamedTuple, NewType

from rollbook.caches import bounded_cache
from rollbook.errors import bad_value
from rollbook.model.name_caches import cache_names
from rollbook.phrases import Phrase

LeaseId = NewType("LeaseId", str)
"""Identifies a client's lease. Each process generates a random ID."""


InstanceKey = NewType("InstanceKey", str)
"""Identifies an instance within its service as ``ip:port:cluster``, followed by ``:owner`` for a pod."""

DEFAULT_NAMESPACE: Final = "public"
UNSET_NAMESPACE: Final = DEFAULT_NAMESPACE.encode().decode()
"""Marks a namespace argument as omitted, so that a `Client` can substitute its own namespace.

It equals ``public``, because that is what an omitted namespace means in a message or a stored record. It is a
separate object, so that ``is`` can distinguish it from a ``public`` that a program has passed explicitly.
"""
DEFAULT_GROUP: Final = "DEFAULT_GROUP"
DEFAULT_CLUSTER: Final = "DEFAULT"

MAX_NAME_LENGTH: Final = 512
MAX_NAMESPACE_LENGTH: Final = 128
MAX_CLUSTER_LENGTH: Final = 64
MAX_HOST_LENGTH: Final = 253
MAX_ID_LENGTH: Final = 256
MAX_PORT: Final = 65535
NO_PORT: Final = 0
"""The port of an instance that does not listen. Some Nacos consumers register themselves this way."""
PORT_NAME_KEY: Final = "port-name"

MAX_DATA_ID_LENGTH: Final = 256
MAX_GROUP_LENGTH: Final = 128
DATA_ID_REGEX: Final = r"[\w.:-]+"
"""Matches a data ID or a configuration's group. As in Nacos, letters and digits can be from any script."""
_DATA_ID: Final = re.compile(DATA_ID_REGEX)

NAMESPACE_REGEX: Final = r"[0-9A-Za-z_-]+"
GROUP_REGEX: Final = r"[0-9A-Za-z_.:-]+"
CLUSTER_REGEX: Final = r"[0-9A-Za-z-]+"
# List \x85 and \ufeff explicitly, because Python and JSON Schema disagree on whether `\s` matches them.
SERVICE_REGEX: Final = r"[^\s/\x00-\x1f\x7f\x85\ufeff]+"
# Allow underscores, which Docker Compose uses in host names.
_HOSTNAME_LABEL_REGEX: Final = r"[0-9A-Za-z](?:[0-9A-Za-z_-]{0,61}[0-9A-Za-z])?"
HOSTNAME_REGEX: Final = rf"{_HOSTNAME_LABEL_REGEX}(?:\.{_HOSTNAME_LABEL_REGEX})*\.?"
ZONE_REGEX: Final = r"%[0-9A-Za-z_.-]{1,64}"
"""The zone of an IPv6 address, as in ``fe80::1%eth0``. It names a network interface of the instance."""
ID_REGEX: Final = r"[0-9A-Za-z._:/#@-]+"
OWNER_REGEX: Final = r"[0-9A-Za-z._-]+"

ID_TEMPLATE_PLACEHOLDERS: Final = ("service", "port", "pod", "host", "namespace", "node")
"""In a pod, ``host`` is the pod name. ``namespace`` is the Rollbook namespace."""
ACCEPTED_ID_TEMPLATE: Final = "a template that uses only the placeholders " + ", ".join(
    f"{{{name}}}" for name in ID_TEMPLATE_PLACEHOLDERS
)

_IPV4_BYTE_REGEX: Final = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"

_IPV4 = re.compile(r"\.".join([_IPV4_BYTE_REGEX] * 4))  # faster than a repeated group
_NAMESPACE = re.compile(NAMESPACE_REGEX)
_GROUP = re.compile(GROUP_REGEX)
_CLUSTER = re.compile(CLUSTER_REGEX)
# Reject lone surrogates, which are valid in Python strings but cannot be encoded as UTF-8.
_SERVICE = re.compile(rf"(?![^\ud800-\udfff]*[\ud800-\udfff]){SERVICE_REGEX}")
_HOSTNAME = re.compile(HOSTNAME_REGEX)
_ID = re.compile(ID_REGEX)
_OWNER = re.compile(OWNER_REGEX)


class ServiceKey(NamedTuple):
    """Identifies a service by its namespace, group and name."""

    namespace: str
    group: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.group}@@{self.name}"


@cache_names(maxsize=16_384)
def intern_service_key(namespace: str, group: str, name: str) -> ServiceKey:
    """Return a shared key object. This saves memory, because many objects hold the same key."""
    return ServiceKey(sys.intern(namespace), sys.intern(group), sys.intern(name))


@cache_names(maxsize=16_384)
def intern_unset_service_key(group: str, name: str) -> ServiceKey:
    """Return a shared key object that keeps `UNSET_NAMESPACE`, which `intern_service_key` would lose."""
    return ServiceKey(UNSET_NAMESPACE, sys.intern(group), sys.intern(name))


def fold_service_key(namespace: str, group: str, name: str) -> ServiceKey:
    """Return a key for comparisons that ignore case. For most services, it equals the original key."""
    return ServiceKey(namespace.lower(), group.upper(), name.lower())


@functools.lru_cache(maxsize=1024)
def check_namespace(value: str, field: str = "namespace") -> str:
    if len(value) > MAX_NAMESPACE_LENGTH or not _NAMESPACE.fullmatch(value):
        raise bad_value(
            field, value, Phrase("1 to %(limit)s letters, digits, '-' or '_'", limit=MAX_NAMESPACE_LENGTH)
        )
    # The cache must not return UNSET_NAMESPACE to a later caller that passes "public".
    return DEFAULT_NAMESPACE if value is UNSET_NAMESPACE else value


@functools.lru_cache(maxsize=1024)
def check_group(value: str, field: str = "group") -> str:
    if len(value) > MAX_NAMESPACE_LENGTH or not _GROUP.fullmatch(value):
        raise bad_value(
            field,
            value,
            Phrase("1 to %(limit)s letters, digits, '-', '_', '.' or ':'", limit=MAX_NAMESPACE_LENGTH),
        )
    return value


def check_service(value: str, field: str = "service") -> str:
    # "." and ".." cannot be used in URLs, because clients and proxies remove them when they normalize paths.
    if len(value) > MAX_NAME_LENGTH or "@@" in value or value in {".", ".."} or not _SERVICE.fullmatch(value):
        raise bad_value(
            field,
            value,
            Phrase(
                "1 to %(limit)s characters without whitespace, '/' or '@@', and not '.' or '..'",
                limit=MAX_NAME_LENGTH,
            ),
        )
    return value


@functools.lru_cache(maxsize=1024)
def check_cluster(value: str, field: str = "cluster") -> str:
    if len(value) > MAX_CLUSTER_LENGTH or not _CLUSTER.fullmatch(value):
        raise bad_value(
            field, value, Phrase("1 to %(limit)s letters, digits or '-'", limit=MAX_CLUSTER_LENGTH)
        )
    return value


def unmap_ipv4(address: str) -> str:
    """Convert an IPv4-mapped address from a dual-stack socket, such as ``::ffff:10.0.0.7``, to IPv4."""
    return address.removeprefix("::ffff:")


def check_ip(value: str, field: str = "ip") -> str:
    """Validate an IP address or host name, and return its canonical form."""
    # Most addresses are already canonical IPv4. They bypass the cache, which they would otherwise overflow.
    if _IPV4.fullmatch(value):
        return value
    # Truncate the value, because `ipaddress` copies its whole input. An oversized value remains invalid.
    return _normalize_ip(value[: 2 * MAX_HOST_LENGTH], field)


def check_client_ip(value: str, field: str = "ip") -> str:
    """Like :func:`check_ip`, but convert an IPv4-mapped address to IPv4, however it is spelled."""
    if _IPV4.fullmatch(unmapped := unmap_ipv4(value)):
        return unmapped
    ip = check_ip(value, field)
    return str(ipaddress.IPv6Address(ip).ipv4_mapped or ip) if ip.startswith("::ffff:") else ip


match_ipv4_address: Final = _IPV4.fullmatch
"""Match an IPv4 address in canonical form. Returns ``None`` for any other string."""


@cache_names(maxsize=16_384)
def _normalize_ip(value: str, field: str) -> str:
    try:
        address = ipaddress.ip_address(value)
    except ValueError:
        # A string of only digits and dots is a mistyped IPv4 address, not a host name (RFC 1123, section
        # 2.1).
        if (
            len(value.removesuffix(".")) <= MAX_HOST_LENGTH
            and _HOSTNAME.fullmatch(value)
            and not re.fullmatch(r"[\d.]+", value)
        ):
            return value.lower()
        raise bad_value(
            field,
            value,
            Phrase(
                "an IPv4 or IPv6 address, or a host name of at most %(limit)s characters",
                limit=MAX_HOST_LENGTH,
            ),
        ) from None
    if "%" in value and not re.fullmatch(f"[^%]+{ZONE_REGEX}", value):
        raise bad_value(
            field, value, "an IPv6 address whose zone is 1 to 64 letters, digits, '.', '_' or '-'"
        )
    return str(address)


def strip_zone(host: str) -> str:
    """Remove the zone from an IPv6 address. Only link-local addresses need one to be reachable."""
    return host.partition("%")[0]


def is_loopback_host(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def check_port(value: int, field: str = "port", *, least: int = 1) -> int:
    if not least <= value <= MAX_PORT:
        raise bad_value(
            field,
            value,
            Phrase("an integer between %(minimum)s and %(limit)s", minimum=least, limit=MAX_PORT),
        )
    return value


def check_id(value: str, field: str) -> str:
    if len(value) > MAX_ID_LENGTH or not _ID.fullmatch(value):
        raise bad_value(field, value, f"1 to {MAX_ID_LENGTH} letters, digits or characters from ._:/#@-")
    return value


def check_owner(value: str, field: str = "owner") -> str:
    if len(value) > MAX_ID_LENGTH or not _OWNER.fullmatch(value):
        raise bad_value(
            field, value, Phrase("1 to %(limit)s letters, digits, '.', '_' or '-'", limit=MAX_ID_LENGTH)
        )
    return value


def make_service_key(
    name: str, *, namespace: str = DEFAULT_NAMESPACE, group: str = DEFAULT_GROUP
) -> ServiceKey:
    return ServiceKey(check_namespace(namespace), check_group(group), check_service(name))


def split_grouped_name(text: str) -> tuple[str | None, str]:
    """Split ``group@@service`` into its parts. The group is ``None`` if there is no separator."""
    group, separator, name = text.partition("@@")
    # Split at the first separator, because a service name can start with "@".
    return (group, name) if separator else (None, text)


def parse_service_name(text: str, field: str, default_namespace: str = DEFAULT_NAMESPACE) -> ServiceKey:
    """Parse ``[namespace/][group@@]service``."""
    namespace, slash, rest = text.rpartition("/")
    group, name = split_grouped_name(rest)
    if group == "" or (slash and not namespace):
        raise bad_value(field, text, "a name of the form [namespace/][group@@]service")
    return ServiceKey(
        check_namespace(namespace or default_namespace, f"{field} (its namespace)"),
        check_group(group or DEFAULT_GROUP, f"{field} (its group)"),
        check_service(name, field),
    )


def check_id_template(text: str, field: str = "instance_id") -> str:
    """Validate a template for instance IDs, such as ``{service}:{port}``."""
    with contextlib.suppress(ValueError):
        if all(
            name is None or (name in ID_TEMPLATE_PLACEHOLDERS and not spec and not conversion)
            for _, name, spec, conversion in string.Formatter().parse(text)
        ):
            return text
    raise bad_value(field, text, ACCEPTED_ID_TEMPLATE)


def format_url_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def format_instance_key(*, ip: str, port: int, cluster: str, owner: str = "") -> InstanceKey:
    host = format_url_host(ip) if ":" in ip else ip
    return InstanceKey(f"{host}:{port}:{cluster}:{owner}" if owner else f"{host}:{port}:{cluster}")


_INSTANCE_KEY = re.compile(
    rf"(?P<ip>\[[0-9A-Fa-f:.]+(?:{ZONE_REGEX})?\]|[^:\[\]]+):(?P<port>[0-9]{{1,5}})"
    rf"(?::(?P<cluster>{CLUSTER_REGEX})(?::(?P<owner>{OWNER_REGEX}))?)?(?:~[0-9a-f]+)?"
)


class InstanceKeyParts(NamedTuple):
    ip: str
    port: int
    cluster: str
    owner: str


@cache_names(maxsize=32_768)
def parse_instance_key(value: str, field: str = "key") -> InstanceKeyParts:
    """Parse ``ip:port[:cluster[:owner]]``. The cluster defaults to ``DEFAULT``."""
    found = _INSTANCE_KEY.fullmatch(value)
    if found is None:
        raise bad_value(field, value, "ip:port[:cluster[:owner]], with IPv6 addresses in brackets")
    return InstanceKeyParts(
        check_ip(found["ip"].strip("[]"), field),
        check_port(int(found["port"]), field, least=NO_PORT),
        found["cluster"] or DEFAULT_CLUSTER,
        found["owner"] or "",
    )


@bounded_cache(maxsize=16_384)
def check_data_id(value: str, field: str = "dataId") -> str:
    return _check_config_name(value, field, MAX_DATA_ID_LENGTH)


@functools.lru_cache(maxsize=1024)
def check_config_group(value: str, field: str = "group") -> str:
    """Validate the group of a configuration, which unlike the group of a service is not limited to ASCII."""
    return _check_config_name(value, field, MAX_GROUP_LENGTH)


def _check_config_name(value: str, field: str, max_length: int) -> str:
    # "." and ".." cannot be used in URLs, because clients and proxies remove them when they normalize paths.
    # Exports also use both names as file names.
    if len(value) <= max_length and value not in {".", ".."} and _DATA_ID.fullmatch(value):
        return value
    accepted = Phrase(
        "1 to %(limit)s letters, digits, '-', '_', '.' or ':', and not '.' or '..'", limit=max_length
    )
    if not unicodedata.is_normalized("NFC", value[:max_length]):
        # Such a name looks valid, and is easily copied from a file name on macOS.
        accepted = Phrase("%(name)s, with accented letters in composed form (Unicode NFC)", name=accepted)
    raise bad_value(field, value, accepted)

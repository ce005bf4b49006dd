"""Parsers for settings that have their own syntax, such as ports, metadata and health checks.

On invalid input, each parser raises a ``Problem`` that names the flag and the accepted format.
"""

import ipaddress
import re
from typing import Final, Literal, NamedTuple

import msgspec

from rollbook.errors import bad_value
from rollbook.model.identifiers import MAX_PORT
lazy from rollbook_common.kubernetes.extra_services import ExtraService, decode_extra_services

_PORT_NAME: Final = re.compile(r"[0-9A-Za-z][0-9A-Za-z._-]*")
# Reject a leading "//", so that the URL `http://HOST/path` is not mistaken for the form `http:/path`.
_HTTP_PATH: Final = re.compile(r"/(?!/)\S*")
_PORTS_FORMAT: Final = (
    f"a port between 1 and {MAX_PORT}, or a list of named ports such as http=8080,grpc=9090"
)
_METADATA_FORMAT: Final = (
    'a JSON object of strings such as {"version": "2"}, or a list such as version=2,zone=a'
)


class NamedPort(NamedTuple):
    name: str
    port: int


class HealthCheckOption(NamedTuple):
    kind: Literal["tcp", "http", "none"]
    path: str = ""


def _parse_port(text: str, full_text: str, field: str) -> int:
    # Check the length first, because int() is slow on very long input.
    if not re.fullmatch(r"[0-9]{1,5}", text) or not 1 <= int(text) <= MAX_PORT:
        raise bad_value(field, full_text, _PORTS_FORMAT)
    return int(text)


def parse_ports(text: str, field: str = "--ports") -> tuple[NamedPort, ...]:
    parts = [part.strip() for part in text.split(",")]
    if parts == [""]:
        return ()
    if len(parts) == 1 and "=" not in parts[0]:
        return (NamedPort("", _parse_port(parts[0], text, field)),)
    found = []
    for part in parts:
        name, equals, number = part.partition("=")
        if not equals or not _PORT_NAME.fullmatch(name.strip()):
            raise bad_value(field, text, _PORTS_FORMAT)
        found.append(NamedPort(name.strip(), _parse_port(number.strip(), text, field)))
    if len({p.name for p in found}) < len(found) or len({p.port for p in found}) < len(found):
        raise bad_value(field, text, "a list without duplicate names or port numbers")
    return tuple(found)


def parse_extra_services(text: str) -> tuple[ExtraService, ...]:
    if not text:
        return ()
    try:
        return decode_extra_services(text)
    except ValueError:
        accepted = 'a JSON array such as [{"service": "admin", "ports": [["", 9090]]}]'
        raise bad_value("--extra-services", text, accepted) from None


def parse_metadata(text: str, field: str = "--metadata") -> dict[str, str]:
    text = text.strip()
    if not text:
        return {}
    if text.startswith("{"):
        try:
            return msgspec.json.decode(text, type=dict[str, str])
        except msgspec.ValidationError:
            raise bad_value(field, text, _METADATA_FORMAT) from None
        except msgspec.DecodeError as error:
            raise bad_value(field, text, f"{_METADATA_FORMAT} ({error})") from None
    found: dict[str, str] = {}
    for part in text.split(","):
        key, equals, value = part.partition("=")
        key = key.strip()
        if not equals or not key:
            raise bad_value(field, text, _METADATA_FORMAT)
        if key in found:
            raise bad_value(field, text, f"a list without duplicate keys ({key!r} is repeated)")
        found[key] = value.strip()
    return found


def parse_health_check(text: str, field: str = "--health-check") -> HealthCheckOption:
    kind, _, path = text.partition(":")
    if text == "tcp":
        return HealthCheckOption("tcp")
    if text == "none":
        return HealthCheckOption("none")
    if kind == "http" and _HTTP_PATH.fullmatch(path):
        return HealthCheckOption("http", path)
    raise bad_value(field, text, "tcp, none, or http:/path with no spaces in the path")


def parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        accepted = "a network such as 192.168.1.0/24 or fd00::/8"
        raise bad_value("--preferred-networks", text, accepted) from None

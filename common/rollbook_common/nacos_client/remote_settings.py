"""Parses and validates the flags that describe the remote side, for the bridge and the CLI."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol
from urllib.parse import urlsplit

from rollbook.errors import Problem, bad_value, missing_value
from rollbook.model import identifiers
from rollbook.model.identifiers import MAX_PORT
from rollbook.net.registry_address import DEFAULT_HTTP_PORT, DEFAULT_SESSION_PORT
from rollbook_common.files.text_encoding import read_text
from rollbook_common.net.tls import make_tls_context_factory

GRPC_PORT_OFFSET: Final = 1000

_ACCEPTED_REMOTE: Final = "HOST[:PORT] or http(s)://HOST[:PORT][/PATH], with IPv6 addresses in brackets"
_OTHER_PORTS: Final = {9848: "gRPC", 9849: "gRPC", DEFAULT_SESSION_PORT: "Raft or Rollbook sessions"}


class RemoteAddress(NamedTuple):
    host: str
    port: int
    grpc_port: int
    tls: bool
    path: str

    @property
    def url(self) -> str:
        """The base URL of the HTTP API, such as ``http://nacos:8848/nacos``."""
        scheme = "https" if self.tls else "http"
        return f"{scheme}://{identifiers.format_url_host(self.host)}:{self.port}{self.path}"


class RemoteSettings(Protocol):
    """What the client needs to know about the remote side."""

    @property
    def remote_addresses(self) -> Sequence[RemoteAddress]: ...

    @property
    def remote_credentials_file(self) -> Path | None: ...

    @property
    def remote_ca_file(self) -> Path | None: ...

    @property
    def service_patterns(self) -> Sequence[tuple[str, str]]:
        """Group and name patterns. Their groups are listed one by one if listing all groups is denied."""


def check_remote_settings(settings: RemoteSettings) -> None:
    if not settings.remote_addresses:
        raise missing_value("--remote", _ACCEPTED_REMOTE)
    if settings.remote_ca_file:
        make_tls_context_factory(str(settings.remote_ca_file), "--remote-ca-file")
        for address in settings.remote_addresses:
            if not address.tls:
                raise bad_value("--remote", address.url, "https:// URLs if --remote-ca-file is set")
    if settings.remote_credentials_file:
        read_credentials(settings.remote_credentials_file)


def parse_namespace_map(items: Iterable[str]) -> dict[str, str]:
    """Return the remote namespace for each Rollbook namespace in ``--namespaces``."""
    found: dict[str, str] = {}
    for item in items:
        local, separator, remote = (part.strip() for part in item.partition("="))
        try:
            local, remote = map(identifiers.check_namespace, (local, remote if separator else local))
        except Problem as problem:
            accepted = f"LOCAL or LOCAL=REMOTE, using namespace IDs, not display names ({problem.accepted})"
            raise bad_value("--namespaces", item, accepted) from None
        if local in found or remote in found.values():
            repeated = f"local namespace {local}" if local in found else f"remote namespace {remote}"
            raise bad_value("--namespaces", item, f"a one-to-one mapping, but {repeated} is listed twice")
        found[local] = remote
    if not found:
        raise missing_value("--namespaces", "one or more namespaces, as LOCAL or LOCAL=REMOTE")
    return found


def parse_remote_address(text: str, grpc_port: int = 0) -> RemoteAddress:
    if "@" in text:
        accepted = "an address without credentials; put them in --remote-credentials-file"
        raise bad_value("--remote", "***@" + text.rpartition("@")[2], accepted)
    try:
        parts = urlsplit(text if "://" in text else f"//{text}")
        port = {"": DEFAULT_HTTP_PORT, "http": 80, "https": 443}[parts.scheme]
        port = port if parts.port is None else identifiers.check_port(parts.port)
        host = identifiers.check_ip(parts.hostname or "")
    except KeyError, ValueError, Problem:
        raise bad_value("--remote", text, _ACCEPTED_REMOTE) from None
    if parts.query or parts.fragment or " " in parts.path or "//" in parts.path:
        raise bad_value("--remote", text, _ACCEPTED_REMOTE)
    # An explicit, different gRPC port shows that an unusual HTTP port is intended.
    if port in _OTHER_PORTS and grpc_port in {0, port}:
        accepted = f"the HTTP port, usually 8848; port {port} normally serves {_OTHER_PORTS[port]}"
        raise bad_value("--remote", text, f"{accepted} (if it does serve HTTP, set --remote-grpc-port)")
    grpc_port = grpc_port or port + GRPC_PORT_OFFSET
    if grpc_port > MAX_PORT:
        raise missing_value("--remote-grpc-port", f"set, because {port} + {GRPC_PORT_OFFSET} is not a port")
    return RemoteAddress(host, port, grpc_port, parts.scheme == "https", parts.path.rstrip("/") or "/nacos")


def read_credentials(path: Path) -> tuple[str, str]:
    """Return the user name and password for the remote side. Errors never include the file's content."""
    try:
        text = read_text(path).strip()
    except (OSError, ValueError) as error:
        raise unusable_file("--remote-credentials-file", path, error) from None
    name, _, password = text.partition(":")
    if not name or not password or "\n" in text:
        raise unusable_file("--remote-credentials-file", path, "the content is malformed")
    return name, password


def unusable_file(flag: str, path: Path, cause: object, alternative: str = "") -> Problem:
    accepted = f"a readable file that contains {alternative}NAME:PASSWORD on a single line"
    detail = f"cannot use {flag} {path}: {getattr(cause, 'strerror', cause)}; it must be {accepted}"
    return Problem("bad_value", detail, field=flag, accepted=accepted)

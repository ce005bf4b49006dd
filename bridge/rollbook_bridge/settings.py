"""The bridge's settings. All of them are validated at startup, before either side is contacted."""

from __future__ import annotations

import dataclasses
import re
from functools import cached_property
from pathlib import Path  # noqa: TC003  # the settings parser evaluates type annotations at runtime
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from rollbook.errors import Problem, bad_value, missing_value
from rollbook.model import identifiers
from rollbook.model.identifiers import DEFAULT_NAMESPACE, MAX_HOST_LENGTH, MAX_PORT
from rollbook.net.registry_address import (
    DEFAULT_HTTP_PORT,
    DEFAULT_SESSION_PORT,
    check_registry_addresses,
)
from rollbook.patterns import WILDCARD, check_group_pattern, check_service_pattern
from rollbook_common.files.text_encoding import read_text, read_token_file
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_common.program.logs import AUTO, LOG_FORMAT_HELP, LOG_FORMATS, LOG_LEVELS
from rollbook_common.settings.declarations import setting

GRPC_PORT_OFFSET: Final = 1000

_NAME: Final = re.compile(rf"[0-9A-Za-z._:-]{{1,{MAX_HOST_LENGTH}}}")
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


@dataclasses.dataclass(frozen=True, kw_only=True)
class BridgeSettings:
    registry: tuple[str, ...] = setting(
        ...,
        "Comma-separated addresses of the Rollbook registry, as HOST[:PORT], or rollbooks://HOST[:PORT] for "
        "TLS. The default port is 7848.",
    )
    registry_http_port: int = setting(
        0,
        "Port of the registry's HTTP API. With 0, the bridge uses the port in --registry if it serves HTTP, "
        "and 8848 otherwise.",
        minimum=0,
        maximum=MAX_PORT,
    )
    registry_ca: str = setting(
        "",
        "CA certificates used to verify the registry at rollbooks:// addresses, given as a PEM file or as "
        "inline PEM. A file is reloaded when it changes. Defaults to the system's trusted CAs.",
    )
    token_file: Path | None = setting(
        None,
        "File containing a token or NAME:PASSWORD for the Rollbook registry. It is reread for each "
        "connection. If unset, no credentials are sent. A user must be an administrator if the bridge "
        "imports or detaches configurations. A service account must be the registry's --bridge-account.",
    )
    remote: tuple[str, ...] = setting(
        ...,
        "Comma-separated HTTP addresses of the Nacos cluster or the other Rollbook installation, as "
        "HOST[:PORT] with the default port 8848, or as a URL such as https://HOST:PORT/nacos.",
    )
    remote_grpc_port: int = setting(
        0,
        "gRPC port of the remote side. With 0, it is the HTTP port plus 1000.",
        minimum=0,
        maximum=MAX_PORT,
    )
    remote_credentials_file: Path | None = setting(
        None,
        "File containing NAME:PASSWORD for the remote side. It is reread for each login. If unset, the "
        "bridge does not log in. If set, the login must succeed, even if the server does not require one. "
        "The user must be able to list and read the selected namespaces. It needs write access to the "
        "services and configurations that you export, and to the group `mapping` if you use Dubbo.",
    )
    remote_ca_file: Path | None = setting(
        None,
        "PEM file with the CA certificates used to verify the remote side at https:// addresses. Defaults to "
        "the system's trusted CAs.",
    )
    name: str = setting(
        ...,
        "Name of this Rollbook installation, such as east. Exported copies carry it as their origin.",
        danger="All replicas of a bridge must use the same name, and installations that share a remote side "
        "must use different names.",
    )
    remote_name: str = setting(
        "",
        "Name of the remote side. Imported copies carry it as their origin. Defaults to the host of the "
        "first --remote address, followed by its port unless that is 8848.",
        formula="Set it explicitly if the address may change.",
        danger="If the name changes, the configurations that were imported under the old name stay read-only "
        "and stop receiving updates. Detach them, and the bridge adopts those that are identical.",
    )
    namespaces: tuple[str, ...] = setting(
        (DEFAULT_NAMESPACE,),
        "Comma-separated Rollbook namespaces to synchronize, as LOCAL, or as LOCAL=REMOTE if the namespace "
        "has a different ID on the remote side.",
    )
    direction: str = setting(
        "both",
        "Direction in which services are copied. 'import' copies them from the remote side to Rollbook, and "
        "'export' copies them from Rollbook to the remote side.",
        choices=("both", "import", "export", "none"),
    )
    services: tuple[str, ...] = setting(
        (),
        "Comma-separated services to synchronize, as [GROUP@@]NAME, where * matches any characters. A name "
        "without a group matches in every group. Defaults to all services.",
    )
    configs: tuple[str, ...] = setting(
        (),
        "Comma-separated Rollbook namespaces whose configurations are copied, as NAMESPACE=import or "
        "NAMESPACE=export. Each must also be listed in --namespaces. By default, none are copied.",
        danger="An import adopts an existing configuration that has identical content, unless it comes from "
        "a ConfigMap. It becomes a read-only copy, and is deleted when the original is deleted.",
    )
    keep_for: float = setting(
        300.0,
        "How long copied instances stay registered while the side that they came from is unreachable.",
        unit="s",
        minimum=0,
        maximum=7 * 24 * 3600,
        formula="A longer time rides out longer outages, but also keeps stopped instances listed for longer.",
    )
    poll_interval: float = setting(
        2.0,
        "Interval between checks for new services and configurations. Changes to known ones are pushed.",
        unit="s",
        minimum=0.05,
        maximum=3600,
    )
    dry_run: bool = setting(
        default=False,
        help="List what would be synchronized or skipped, and exit without writing anything.",
        switch=True,
    )
    host: str = setting("", "Address on which --port listens. Defaults to all addresses.")
    port: int = setting(
        8851,
        "Port for /healthz, /readyz, /metrics, and /status. Use 0 to pick a free port.",
        minimum=0,
        maximum=MAX_PORT,
    )
    log_level: str = setting("info", "Minimum level of messages to log.", choices=LOG_LEVELS)
    log_format: str = setting(AUTO, LOG_FORMAT_HELP, choices=LOG_FORMATS)

    def __post_init__(self) -> None:
        check_registry_addresses(self.registry, "--registry")
        make_tls_context_factory(self.registry_ca, "--registry-ca")
        if not self.remote_addresses:
            raise missing_value("--remote", _ACCEPTED_REMOTE)
        self._check_names()
        self._check_files()
        _ = self.service_patterns
        if not self.config_directions and self.direction == "none":
            raise bad_value("--direction", "none", "both, import or export unless --configs is set")

    def _check_names(self) -> None:
        if not self.remote_name:
            host, port, *_ = self.remote_addresses[0]
            derived = identifiers.strip_zone(host) + ("" if port == DEFAULT_HTTP_PORT else f":{port}")
            object.__setattr__(self, "remote_name", derived)
        for flag, name in (("--name", self.name), ("--remote-name", self.remote_name)):
            if not _NAME.fullmatch(name):
                raise bad_value(flag, name, f"1 to {MAX_HOST_LENGTH} letters, digits, '.', '_', ':' or '-'")
        if self.name.lower() == self.remote_name.lower():
            raise bad_value(
                "--name", self.name, "different from --remote-name, which defaults to the host in --remote"
            )

    def _check_files(self) -> None:
        if self.remote_ca_file:
            make_tls_context_factory(str(self.remote_ca_file), "--remote-ca-file")
            if not all(address.tls for address in self.remote_addresses):
                raise bad_value("--remote", ",".join(self.remote), "https:// URLs if --remote-ca-file is set")
        if self.remote_credentials_file:
            read_credentials(self.remote_credentials_file)
        if self.token_file:
            try:
                read_token_file(self.token_file)
            except OSError as error:
                raise _unusable_file("--token-file", self.token_file, error, "a token or ") from None

    @cached_property
    def remote_addresses(self) -> list[RemoteAddress]:
        return [parse_remote_address(text, self.remote_grpc_port) for text in self.remote]

    @cached_property
    def namespace_map(self) -> dict[str, str]:
        """The remote namespace for each Rollbook namespace."""
        found: dict[str, str] = {}
        for item in self.namespaces:
            local, separator, remote = (part.strip() for part in item.partition("="))
            try:
                local, remote = map(identifiers.check_namespace, (local, remote if separator else local))
            except Problem as problem:
                accepted = f"LOCAL or LOCAL=REMOTE, where each is a namespace ID of {problem.accepted}"
                raise bad_value("--namespaces", item, accepted) from None
            if local in found or remote in found.values():
                repeated = f"local namespace {local}" if local in found else f"remote namespace {remote}"
                raise bad_value("--namespaces", item, f"a one-to-one mapping, but {repeated} is listed twice")
            found[local] = remote
        if not found:
            raise missing_value("--namespaces", "one or more namespaces, as LOCAL or LOCAL=REMOTE")
        return found

    @cached_property
    def config_directions(self) -> dict[str, str]:
        """The direction, ``import`` or ``export``, for each Rollbook namespace that has one."""
        mapped = self.namespace_map
        found: dict[str, str] = {}
        for item in self.configs:
            namespace, _, direction = (part.strip() for part in item.partition("="))
            if direction.lower() not in {"import", "export"}:
                raise bad_value("--configs", item, "NAMESPACE=import or NAMESPACE=export")
            if namespace not in mapped:
                accepted = f"for a local namespace that is listed in --namespaces ({', '.join(mapped)})"
                raise bad_value("--configs", item, accepted)
            if namespace in found:
                raise bad_value("--configs", item, f"the only entry for the namespace {namespace}")
            found[namespace] = direction.lower()
        return found

    @cached_property
    def service_patterns(self) -> list[tuple[str, str]]:
        """The group pattern and the name pattern of each entry in ``--services``."""
        return [
            (
                check_group_pattern(WILDCARD if group is None else group, "--services"),
                check_service_pattern(name, "--services"),
            )
            for group, name in map(identifiers.split_grouped_name, self.services or (WILDCARD,))
        ]


def parse_remote_address(text: str, grpc_port: int = 0) -> RemoteAddress:
    if "@" in text:
        accepted = "an address without credentials; put them in --remote-credentials-file"
        raise bad_value("--remote", "***@" + text.rpartition("@")[2], accepted)
    try:
        parts = urlsplit(text if "://" in text else f"//{text}")
        port = {"": DEFAULT_HTTP_PORT, "http": 80, "https": 443}[parts.scheme]
        port = port if parts.port is None else identifiers.check_port(parts.port)
        host = identifiers.check_ip(parts.hostname or "")
    except (KeyError, ValueError, Problem):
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
        raise _unusable_file("--remote-credentials-file", path, error) from None
    name, _, password = text.partition(":")
    if not name or not password or "\n" in text:
        raise _unusable_file("--remote-credentials-file", path, "the content is malformed")
    return name, password


def _unusable_file(flag: str, path: Path, cause: object, alternative: str = "") -> Problem:
    accepted = f"a readable file that contains {alternative}NAME:PASSWORD on a single line"
    detail = f"cannot use {flag} {path}: {getattr(cause, 'strerror', cause)}; it must be {accepted}"
    return Problem("bad_value", detail, field=flag, accepted=accepted)

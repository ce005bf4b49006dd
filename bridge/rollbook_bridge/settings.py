"""The bridge's settings. All of them are validated at startup, before either side is contacted."""

import dataclasses
import re
from functools import cached_property
from pathlib import Path
from typing import Final

from rollbook.errors import bad_value
from rollbook.model import identifiers
from rollbook.model.identifiers import DEFAULT_NAMESPACE, MAX_HOST_LENGTH, MAX_PORT
from rollbook.net.registry_address import (
    DEFAULT_HTTP_PORT,
    check_registry_addresses,
)
from rollbook.patterns import WILDCARD, check_group_pattern, check_service_pattern
from rollbook_common.files.text_encoding import read_token_file
from rollbook_common.nacos_client.remote_settings import (
    RemoteAddress,
    check_remote_settings,
    parse_namespace_map,
    parse_remote_address,
    unusable_file,
)
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_common.program.logs import AUTO, LOG_FORMAT_HELP, LOG_FORMATS, LOG_LEVELS
from rollbook_common.settings.declarations import setting

_NAME: Final = re.compile(rf"[0-9A-Za-z._:-]{{1,{MAX_HOST_LENGTH}}}")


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
        "and 8848 otherwise. Before it copies configurations, the bridge verifies that both ports belong "
        "to the same installation.",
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
        check_remote_settings(self)
        self._check_names()
        self._check_token_file()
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

    def _check_token_file(self) -> None:
        if self.token_file:
            try:
                read_token_file(self.token_file)
            except OSError as error:
                raise unusable_file("--token-file", self.token_file, error, "a token or ") from None

    @cached_property
    def remote_addresses(self) -> list[RemoteAddress]:
        return [parse_remote_address(text, self.remote_grpc_port) for text in self.remote]

    @cached_property
    def namespace_map(self) -> dict[str, str]:
        """The remote namespace for each Rollbook namespace."""
        return parse_namespace_map(self.namespaces)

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

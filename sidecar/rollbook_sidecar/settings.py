"""The sidecar's settings, with their defaults and validation.

Each field defines a flag, an environment variable and a key in the settings file. The descriptions are used
for both ``--help`` and the settings reference. The settings that a pod can change are inherited from
``SidecarTuning``.
"""

import dataclasses
import importlib.util
import ipaddress
import re
import socket
from pathlib import Path
from typing import Final

from rollbook.balance import Rules, check_strategy
from rollbook.errors import Problem, bad_size, bad_value, missing_value
from rollbook.model import (
    HEARTBEAT_INTERVAL_KEY,
    REMOVE_AFTER_KEY,
    UNHEALTHY_AFTER_KEY,
    Entry,
    EntryRef,
    check_entry,
    identifiers,
)
from rollbook.model.balancing_settings import Balancing
from rollbook.model.configs import check_config_tag
from rollbook.model.identifiers import (
    DEFAULT_CLUSTER,
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    MAX_PORT,
    PORT_NAME_KEY,
    ServiceKey,
)
from rollbook.model.limits import MAX_WEIGHT
from rollbook.net.registry_address import check_registry_addresses
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET
from rollbook_common.net.nacos_servers import find_server, parse_servers
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_common.program.extras import format_install_hint
from rollbook_common.settings.declarations import setting
from rollbook_common.settings.sidecar_tuning import MAX_TIMING, SidecarTuning
from rollbook_common.settings.toml_values import TomlForm, format_file_mode, format_list, format_string_table
from rollbook_sidecar import settings_formats
lazy from rollbook_common.configs.mount_options import ConfigFile, parse_config_files, parse_reload_target

_FILE_MODES: Final = ("600", "640", "644")


@dataclasses.dataclass(frozen=True, kw_only=True)
class SidecarSettings(SidecarTuning):
    registry: tuple[str, ...] = setting(
        ...,
        "Comma-separated registry addresses, as HOST[:PORT]. The default port is 7848. Use "
        "rollbooks://HOST[:PORT] to connect with TLS.",
    )
    registry_ca: str = setting(
        "",
        "CA certificates for verifying rollbooks:// registries, as a PEM file or inline PEM data. A file is "
        "reloaded when it changes. Defaults to the system's trusted CAs.",
    )
    lookup_host: str = setting(
        "127.0.0.1",
        "Address on which the lookup API and the proxy listen.",
        danger="A non-loopback address lets other machines read all instance lists and call services through "
        "this pod. It also disables the configuration endpoint.",
    )
    lookup_port: int = setting(
        8849, "Port for the lookup API and the proxy. 0 selects a free port.", minimum=0, maximum=MAX_PORT
    )
    hooks_host: str = setting(
        "",
        "Address on which the startup probe and the drain hooks listen. Defaults to all interfaces if "
        "--drain-secret is set, and to loopback otherwise.",
    )
    hooks_port: int = setting(
        8850, "Port for the startup probe and the drain hooks. 0 disables them.", minimum=0, maximum=MAX_PORT
    )
    hooks_metrics: bool = setting(
        default=False,
        help="Also serve /metrics on --hooks-port, so that Prometheus can scrape it from outside the pod.",
    )
    service: str = setting(
        "",
        "Name of the service to register the application in. If empty, nothing is registered.",
        also="--register",
    )
    ports: str = setting(
        "",
        "Port to register, such as 8080, or a list such as http=8080,grpc=9090.",
        also="--port",
        toml=TomlForm(format_list, "a port such as 8080, or a table such as {http = 8080, grpc = 9090}"),
    )
    extra_services: str = setting(
        "",
        "Additional services to register the application in, as a JSON array. The webhook sets this option.",
        hidden=True,
    )
    nacos_client: bool = setting(
        default=False,
        help="Also drain the instances that the application registers itself. The webhook sets this option.",
        hidden=True,
    )
    nacos_port: int = setting(
        0,
        "Loopback port on which to relay the application's Nacos HTTP connections to the registry. The port "
        "for gRPC is 1000 higher. 0 disables the relay. The webhook sets this option.",
        minimum=0,
        maximum=MAX_PORT - GRPC_PORT_OFFSET,
        hidden=True,
    )
    nacos_dubbo: bool = setting(
        default=False,
        help="Let the relayed application publish Dubbo's metadata. The webhook sets this option.",
        hidden=True,
    )
    nacos_spring: bool = setting(
        default=False,
        help="Ask for instance lists that make Spring follow traffic splits. The webhook sets this option.",
        hidden=True,
    )
    nacos_plain_lists: bool = setting(
        default=False,
        help="Ask for instance lists without repeated entries. The webhook sets this option.",
        hidden=True,
    )
    nacos_aliases: str = setting(
        "", "The pod's aliases for Nacos namespaces. The webhook sets this option.", hidden=True
    )
    aliased_ports: tuple[str, ...] = setting(
        (),
        "Comma-separated ports that the relay serves in the same way as --nacos-port. The webhook sets this "
        "option.",
        hidden=True,
    )
    watched_servers: tuple[str, ...] = setting(
        (),
        "Comma-separated Nacos servers, as HOST:PORT, that use unusual ports. The sidecar reports any "
        "connections to them. The webhook sets this option.",
        hidden=True,
    )
    namespace: str = setting(
        DEFAULT_NAMESPACE,
        "Rollbook namespace in which the sidecar registers the application, finds services, and reads "
        "configurations. A request can name another namespace.",
    )
    home_namespace: str = setting("", "Accepted only if it equals --namespace.", hidden=True)
    group: str = setting(DEFAULT_GROUP, "Group to register the application in.")
    cluster: str = setting(
        DEFAULT_CLUSTER, "Instance cluster of the application, usually its availability zone."
    )
    weight: float = setting(
        1.0,
        "The instance's relative share of traffic. An instance with weight 0 receives no traffic.",
        minimum=0,
        maximum=MAX_WEIGHT,
    )
    metadata: str = setting(
        "",
        "Instance metadata, as a JSON object of strings or as k=v,k2=v2.",
        toml=TomlForm(
            format_string_table,
            'a table of strings, numbers or booleans with unique keys, such as {version = "2", zone = "a"}',
        ),
    )
    instance_id: str = setting(
        "{service}:{port}:{host}",
        "Template for the human-readable instance ID. It can contain the placeholders "
        + ", ".join(f"{{{name}}}" for name in identifiers.ID_TEMPLATE_PLACEHOLDERS)
        + ".",
    )
    ip: str = setting(
        "",
        "Address to register for the application. Defaults to the local address that is used to reach the "
        "registry.",
    )
    preferred_networks: tuple[str, ...] = setting(
        (),
        "Comma-separated networks, such as 192.168.1.0/24, in order of preference. The sidecar registers a "
        "local address from the first network that contains one.",
    )
    owner: str = setting("", "UID of the pod, when running in Kubernetes.")
    pod_name: str = setting(
        "", "Pod name, used for {pod} and {host} in --instance-id. Defaults to the host name."
    )
    node_name: str = setting("", "Node name, used for {node} in --instance-id. Defaults to the host name.")
    health_check: str = setting(
        "tcp",
        "Type of health check: 'tcp', 'http:/path' or 'none'. A TCP check connects to each port. An HTTP "
        "check uses the port named 'http', or else the first port, and expects a status from 200 to 399.",
        danger="With 'none', the instance stays healthy even if the application has failed.",
    )
    heartbeat_interval: float = setting(
        0.0,
        "Time between heartbeats. It can only shorten the registry's interval. 0 uses the registry's "
        "interval.",
        unit="s",
        minimum=0,
        maximum=MAX_TIMING,
        formula="Use at most one third of --unhealthy-after.",
    )
    unhealthy_after: float = setting(
        0.0,
        "Time without a heartbeat before the instance becomes unhealthy. 0 uses the registry's default.",
        unit="s",
        minimum=0,
        maximum=MAX_TIMING,
        formula="Use at least three heartbeat intervals, and no more than --remove-after.",
        danger="Below two heartbeat intervals, a single late heartbeat makes the instance unhealthy.",
    )
    remove_after: float = setting(
        0.0,
        "Time without a heartbeat before the instance is removed. 0 uses the registry's default.",
        unit="s",
        minimum=0,
        maximum=MAX_TIMING,
        formula="Use at least twice --unhealthy-after.",
    )
    subscribe: tuple[str, ...] = setting(
        (),
        "Comma-separated services to subscribe to at startup, each written as service, namespace/service, "
        "group@@service or namespace/group@@service.",
    )
    reread_interval: float = setting(
        30.0,
        "How often cached instance lists are compared with the registry, in case an update was missed.",
        unit="s",
        minimum=0.1,
        maximum=3600,
        hidden=True,
    )
    cache_dir: Path | None = setting(
        None,
        "Directory in which to persist the cache, so that the sidecar can restart during a registry outage. "
        "It is created if it does not exist. If unset, the cache is not persisted.",
        formula="Choose a directory that survives a sidecar restart. The webhook uses /dev/shm/rollbook.",
    )
    save_interval: float = setting(
        5.0,
        "Minimum time between saves of the cache file. If nothing has changed, only its timestamp is "
        "updated.",
        unit="s",
        minimum=0.1,
        maximum=3600,
        danger="If the sidecar crashes during a registry outage, it loses the changes since the last save.",
        hidden=True,
    )
    configs: tuple[str, ...] = setting(
        (),
        "Comma-separated configurations to mount as files, each written as dataId or namespace/group/dataId. "
        "Append =PATH to set the file name, and ? to make the file optional.",
    )
    configs_dir: Path | None = setting(
        None,
        "Directory for the configuration files, which is created if it does not exist. All files are "
        "replaced together atomically.",
    )
    configs_mount_points: tuple[str, ...] = setting(
        (),
        "Comma-separated, percent-encoded paths to create in --configs-dir, so that other volumes can be "
        "mounted there. A path that ends with a slash is a directory. The webhook sets this option.",
        hidden=True,
    )
    configs_mode: str = setting(
        "640",
        "Permissions of the configuration files. If the directory has the setgid bit, the files inherit its "
        "group.",
        choices=_FILE_MODES,
        toml=TomlForm(format_file_mode, "600, 640 or 644, optionally with the prefix 0o"),
        danger="With 644, every user on the machine can read the files. In Kubernetes, they are still "
        "visible only inside the pod.",
    )
    configs_reload: str = setting(
        "",
        "How to notify the application when its files change: http://localhost:PORT/PATH sends a POST "
        "request, and signal:NAME:FILE signals the process whose PID is in FILE. Failed notifications are "
        "retried until they succeed.",
    )
    configs_tag: str = setting(
        "", "Tag that selects gray releases, both for mounted files and for reads on localhost."
    )
    xds_port: int = setting(
        0,
        "Port on 127.0.0.1 for the xDS server, which lets gRPC clients dial xds:///{service}. 0 disables it. "
        "Set GRPC_XDS_BOOTSTRAP_CONFIG in the application to the response from /xds/bootstrap on "
        "--lookup-port.",
        minimum=0,
        maximum=MAX_PORT,
    )
    dns_port: int = setting(
        0, "UDP and TCP port for DNS queries. 0 disables DNS.", minimum=0, maximum=MAX_PORT
    )
    dns_host: str = setting(
        "127.0.0.1",
        "Address on which the DNS server listens.",
        danger="A non-loopback address lets other machines find every service that this sidecar can read.",
    )
    dns_max_addresses: int = setting(
        0,
        "Maximum number of addresses in an A or AAAA response. 0 means no limit.",
        minimum=0,
        maximum=1000,
        formula="Use 1 if clients sort the addresses, as glibc and Java do, and so prefer the nearest one.",
        danger="With 1, a client has no other address to try if the instance has just failed.",
    )
    dns_domain: str = setting("rollbook", "Domain of the DNS names, as in orders.rollbook.")
    token_file: Path | None = setting(
        None,
        "File that contains a registry token or a user's NAME:PASSWORD. It is read again for each "
        "connection.",
    )
    drain_secret: str = setting(
        "", "Secret that requests to the drain hooks must send in the X-Rollbook-Drain header.", secret=True
    )
    drain_timeout: float = setting(
        10.0,
        "Maximum time that a drain waits for subscribers to acknowledge it, including any time spent waiting "
        "for the registry to restart.",
        unit="s",
        minimum=0,
        maximum=MAX_TIMING,
        formula="Use 10 s or one third of the pod's grace period, whichever is shorter.",
        danger="This timeout and --linger count toward the pod's grace period, so leave enough time for the "
        "application to shut down.",
    )
    linger: float = setting(
        2.0,
        "Additional wait at the end of a drain, to cover callers that had just looked up the address.",
        unit="s",
        minimum=0,
        maximum=MAX_TIMING,
        formula="Set it to the longest time that callers hold an address before using it.",
    )
    grace_period: float = setting(
        30.0,
        "Time that the application has to shut down after a drain. The instance stays unhealthy until a "
        "health check fails and then passes again, or until this time has passed and checks still succeed.",
        unit="s",
        minimum=0,
        maximum=MAX_TIMING,
        formula="Use the pod's terminationGracePeriodSeconds.",
    )

    def __post_init__(self) -> None:
        check_registry_addresses(self.registry, "--registry")
        make_tls_context_factory(self.registry_ca, "--registry-ca")
        identifiers.check_namespace(self.namespace, "--namespace")
        if self.home_namespace not in {"", self.namespace}:
            accepted = f"omitted or equal to --namespace ({self.namespace}), which also applies to lookups"
            raise bad_value("--home-namespace", self.home_namespace, accepted)
        self._check_listen_addresses()
        self._check_registration_options()
        self._check_config_options()
        self._check_dns_options()
        check_strategy(self.strategy, "--strategy")
        if len(set(self.subscribed_services)) > self.max_services:
            raise bad_size(
                "--subscribe", f"{len(self.subscribe)} services", "a list no longer than --max-services"
            )

    @property
    def subscribed_services(self) -> list[ServiceKey]:
        return [
            identifiers.parse_service_name(item, "--subscribe", self.namespace) for item in self.subscribe
        ]

    @property
    def copies_dir(self) -> Path | None:
        """The directory for saved configurations. The port keeps sidecars on the same machine apart."""
        return self.cache_dir / f"configs-{self.lookup_port}" if self.cache_dir else None

    @property
    def config_files(self) -> tuple[ConfigFile, ...]:
        if not self.configs:
            return ()
        return parse_config_files(",".join(self.configs), "--configs", self.namespace)

    @property
    def default_balancing(self) -> Balancing:
        return Balancing(strategy=self.strategy, prefer_zone=self.prefer_zone, slow_start=self.slow_start)

    @property
    def outlier_rules(self) -> Rules:
        return Rules(failures=self.outlier_failures, ejection=self.outlier_time, share=self.outlier_share)

    @property
    def allowed_hosts(self) -> frozenset[str]:
        return frozenset(host.lower() for host in self.proxy_hosts)

    @property
    def hooks_address(self) -> str:
        if self.hooks_host:
            return self.hooks_host
        if not self.drain_secret:
            return "127.0.0.1"
        return "::" if ":" in self.ip else "0.0.0.0"  # noqa: S104  # protected by the drain secret

    def make_entries(self, *, ip: str, host: str, field: str = "") -> tuple[Entry, ...]:
        """Return the entries that register the application, one for each port of each service."""
        if not self.service:
            return ()
        metadata = settings_formats.parse_metadata(self.metadata)
        for key, seconds in (
            (HEARTBEAT_INTERVAL_KEY, self.heartbeat_interval),
            (UNHEALTHY_AFTER_KEY, self.unhealthy_after),
            (REMOVE_AFTER_KEY, self.remove_after),
        ):
            if seconds:
                metadata[key] = str(round(seconds * 1000))
        has_no_check = settings_formats.parse_health_check(self.health_check).kind == "none"
        ports = settings_formats.parse_ports(self.ports)
        main = ServiceKey(self.namespace, self.group, self.service)
        instances = [(main, name, port, metadata) for name, port in ports]
        instances += [
            (extra.resolve_key(self.namespace, self.group), name, port, extra.resolve_metadata(metadata))
            for extra in settings_formats.parse_extra_services(self.extra_services)
            for name, port in extra.ports or ports
        ]
        entries: dict[EntryRef, Entry] = {}
        for service, name, port, pairs in instances:
            instance_id = self.instance_id.format(
                service=service.name,
                port=port,
                host=self.pod_name or host,
                pod=self.pod_name or host,
                node=self.node_name or host,
                namespace=service.namespace,
            )
            entry = Entry(
                service=service.name,
                namespace=service.namespace,
                group=service.group,
                cluster=self.cluster,
                ip=ip,
                port=port,
                weight=self.weight,
                metadata={**pairs, PORT_NAME_KEY: name} if name else pairs,
                instance_id=instance_id,
                owner=self.owner,
                alive=True if has_no_check else None,
            )
            entries.setdefault(entry.ref, check_entry(entry, field))
        return tuple(entries.values())

    def _check_listen_addresses(self) -> None:
        identifiers.check_ip(self.lookup_host, "--lookup-host")
        if self.hooks_host:
            identifiers.check_ip(self.hooks_host, "--hooks-host")
        if not (self.drain_secret.isascii() and (self.drain_secret.isprintable())):
            raise bad_value("--drain-secret", "(not shown)", "a string of printable ASCII characters")
        if self.drain_secret != self.drain_secret.strip():
            raise bad_value("--drain-secret", "(not shown)", "a string without leading or trailing spaces")
        if self.hooks_port and not self.drain_secret and not identifiers.is_loopback_host(self.hooks_address):
            raise bad_value(
                "--hooks-host",
                self.hooks_host,
                "a loopback address unless --drain-secret is set, because anyone could drain this pod",
            )
        parse_servers(self.watched_servers, "--watched-servers")
        for port in self.aliased_ports:
            if find_server(f"localhost:{port}") is None or not port.isdigit():
                raise bad_value("--aliased-ports", port, f"a port from 1 to {MAX_PORT - GRPC_PORT_OFFSET}")
        if self.hooks_port and self.hooks_port == self.lookup_port:
            raise bad_value("--hooks-port", self.hooks_port, "a different port from --lookup-port")
        if self.xds_port and self.xds_port in {self.lookup_port, self.hooks_port}:
            raise bad_value(
                "--xds-port", self.xds_port, "a different port from --lookup-port and --hooks-port"
            )

    def _check_dns_options(self) -> None:
        identifiers.check_ip(self.dns_host, "--dns-host")
        if not re.fullmatch(rf"(?=.{{1,100}}$){identifiers.HOSTNAME_REGEX}", self.dns_domain):
            raise bad_value("--dns-domain", self.dns_domain, "a domain name of at most 100 characters")
        if self.dns_port and self.dns_port in {self.lookup_port, self.hooks_port, self.xds_port}:
            raise bad_value("--dns-port", self.dns_port, "a different port from the sidecar's other ports")
        if importlib.util.find_spec("dns") is None:
            raise Problem("bad_value", f"--dns-port requires dnspython.\n{format_install_hint('sidecar')}")

    def _check_config_options(self) -> None:
        files = self.config_files
        if files and self.configs_dir is None:
            raise missing_value("--configs-dir", "a directory when --configs is set")
        if not files and (self.configs_dir or self.configs_reload):
            raise missing_value(
                "--configs",
                "a list of configurations, such as app.yaml, when --configs-dir or --configs-reload is set",
            )
        if self.configs_tag:
            check_config_tag(self.configs_tag, "--configs-tag")
        if len(files) > self.max_configs:
            raise bad_size("--configs", f"{len(files)} configurations", "a list no longer than --max-configs")
        if self.configs_reload:
            target = parse_reload_target(self.configs_reload, "--configs-reload", allows_pid_file=True)
            if target.signal and not (target.pid_file or self.owner):
                raise bad_value(
                    "--configs-reload",
                    self.configs_reload,
                    f"signal:{target.signal}:FILE outside Kubernetes, where FILE is a PID file",
                )

    def _check_address_options(self) -> None:
        for text in self.preferred_networks:
            settings_formats.parse_network(text)
        if self.ip:
            address = identifiers.check_ip(self.ip, "--ip")
            if _is_wildcard_address(address):
                raise bad_value("--ip", self.ip, "a specific address that callers can reach")
            if self.preferred_networks:
                raise bad_value("--preferred-networks", self.preferred_networks, "empty when --ip is set")

    def _check_registration_options(self) -> None:
        found = settings_formats.parse_ports(self.ports)
        if found and not self.service:
            raise missing_value("--service", "a service name when --ports is set")
        if self.service and not found:
            raise missing_value(
                "--ports", "a value such as 8080 or http=8080,grpc=9090 when --service is set"
            )
        if self.nacos_client and not (self.owner and self.ip):
            raise bad_value("--nacos-client", "true", "false unless --owner and --ip identify a pod")
        self._check_address_options()
        settings_formats.parse_metadata(self.metadata)
        settings_formats.parse_health_check(self.health_check)
        identifiers.check_id_template(self.instance_id, "--instance-id")
        for flag, value in (
            ("--heartbeat-interval", self.heartbeat_interval),
            ("--unhealthy-after", self.unhealthy_after),
            ("--remove-after", self.remove_after),
        ):
            if 0 < value < 0.001:  # noqa: PLR2004  # the protocol uses whole milliseconds
                raise bad_value(flag, f"{value:g} s", "0 or at least 1 ms")
        if self.remove_after and self.unhealthy_after > self.remove_after:
            raise bad_value(
                "--unhealthy-after",
                f"{self.unhealthy_after:g} s",
                f"at most --remove-after ({self.remove_after:g} s)",
            )
        if self.service:
            # Build the entries now, so that invalid names or oversized metadata are reported at startup.
            self.make_entries(ip=self.ip or "127.0.0.1", host=socket.gethostname(), field="--")


def _is_wildcard_address(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_unspecified
    except ValueError:
        return False

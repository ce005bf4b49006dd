"""Settings for ports, TLS, connection limits, and timeouts."""

import dataclasses
import os
import socket
from pathlib import Path

from rollbook.errors import bad_value, missing_value
from rollbook.model.identifiers import is_loopback_host
from rollbook_common.settings.declarations import setting
from rollbook_registry.runtime.settings_group import SettingsGroup
from rollbook_registry.transport.core.trusted_proxies import TrustedProxies


@dataclasses.dataclass(frozen=True, kw_only=True)
class TransportSettings(SettingsGroup):
    host: str = setting(
        "127.0.0.1",
        "Address to listen on. By default, the registry uses TCP port 8848 for HTTP and the console, 7848 "
        "for sessions and replication, and 9848 for Nacos gRPC. Nacos 1.x pushes use --udp-port.",
        danger="On a non-loopback address, any client that can reach the registry can read its catalog, "
        "unless you use --auth users.",
    )
    allowed_hosts: tuple[str, ...] = setting(
        (),
        "Comma-separated hostnames to accept in the Host header, such as the name of a local reverse proxy. "
        "The header is checked when the registry listens on loopback, and in the standalone image when "
        "logins are off. IP addresses, localhost, names without a dot, private names such as "
        "host.docker.internal, and the machine's own hostname are always accepted.",
        danger="A website served under one of these names can read all instance lists through a browser on "
        "this machine.",
    )
    trusted_proxies: tuple[str, ...] = setting(
        (),
        "Comma-separated IP addresses or networks of reverse proxies, such as an Ingress controller. For "
        "requests from these proxies, the client's address is taken from X-Forwarded-For and is used for "
        "login throttling, per-address limits, the audit log, and gray releases.",
        formula="List every proxy between the clients and the registry. Each proxy must append to "
        "X-Forwarded-For or replace it.",
        danger="Anyone who connects from these networks can claim any address, and can thereby evade login "
        "throttling and per-address limits.",
    )
    http_port: int = setting(
        8848, "Port for the HTTP API. Use 0 to pick a free port.", minimum=0, maximum=65535
    )
    session_port: int = setting(
        7848,
        "Port for sessions (the WebSocket connections of sidecars and SDK clients) and for replication. Use "
        "0 to pick a free port.",
        minimum=0,
        maximum=65535,
    )
    grpc_port: int = setting(
        9848,
        "Port for the Nacos gRPC API. Use 0 to pick a free port.",
        minimum=0,
        maximum=65535,
        formula="Set this to --http-port plus 1000, because Nacos clients derive the gRPC port from the "
        "HTTP port.",
    )
    tls_certificate_file: Path | None = setting(
        None,
        "PEM file with the registry's certificate, followed by any intermediate certificates. Enables TLS "
        "on all TCP ports and between replicas. Requires --tls-key-file. The file is reloaded when it "
        "changes, and new connections use the new certificate.",
        formula="The certificate must cover the hostnames that clients connect to. It does not need to "
        "cover the names of individual replicas.",
        danger="TLS adds about 30 KiB of memory per connection.",
    )
    tls_key_file: Path | None = setting(
        None,
        "PEM file with the unencrypted private key for --tls-certificate-file. The file is reloaded when it "
        "changes.",
    )
    tls_required: bool = setting(
        default=True,
        help="Whether to reject plaintext connections (400 tls_required) when a TLS certificate is "
        "configured. If false, each port accepts both TLS and plaintext, which is useful while you migrate "
        "clients to TLS.",
        danger="If false, an attacker on the network can read and modify plaintext traffic, and can "
        "downgrade connections between replicas to plaintext.",
    )
    max_connections: int = setting(
        15_000,
        "Maximum total number of connections to the HTTP and session ports. Further connections are "
        "rejected with 503 registry_full, except for health probes. Of this total, --max-sessions "
        "connections are reserved for sessions.",
        minimum=2,
        maximum=1_000_000,
        formula="Use --max-sessions plus the number of plain HTTP connections. Stay at least 128 below the "
        "file descriptor limit.",
        danger="Every open connection uses memory, even when it is idle.",
    )
    max_sessions: int = setting(
        10_000,
        "Maximum number of sessions. Further sessions are rejected with 503 registry_full. Plain HTTP "
        "connections cannot use this capacity.",
        minimum=1,
        maximum=1_000_000,
        formula="Allow one session for each sidecar and each process that uses the SDK, including those "
        "that would fail over from another replica.",
        danger="A session with one instance and three subscriptions uses about 11 KiB of memory.",
    )
    max_connections_per_address: int = setting(
        0,
        "Maximum number of connections from one client IP address. Use 0 for no limit. A connection from "
        "one of the --trusted-proxies counts toward the limit of the client that is currently using it.",
        minimum=0,
        maximum=1_000_000,
        formula="Use several times the largest number of client processes that share an IP address.",
        danger="Many clients can share one IP address behind a load balancer or a node's NAT.",
    )
    max_nacos_connections: int = setting(
        10_000,
        "Maximum number of connections from Nacos gRPC clients.",
        minimum=1,
        maximum=1_000_000,
        formula="Allow two connections for each Spring application and four for each Dubbo application, "
        "including those that would fail over from another replica.",
        danger="A connection through the relay, with TLS, uses about 45 KiB of memory.",
    )
    request_timeout: float = setting(
        10.0,
        "Timeout for receiving a request. It applies separately to the first byte on a new connection, to "
        "the headers, and to the body. After a timeout, the registry responds with 408 too_slow or closes "
        "the connection.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Allow several round trips for your slowest client. A slow client does not delay other "
        "clients.",
    )
    keepalive_timeout: float = setting(
        75.0,
        "How long an HTTP connection can stay idle between requests before the registry closes it.",
        unit="s",
        minimum=0.1,
        maximum=86400.0,
        formula="Use more than the idle timeouts of your clients and proxies, so that they close their "
        "connections first.",
    )
    write_timeout: float = setting(
        30.0,
        "How long a client can stop reading, once all send buffers are full, before the registry resets its "
        "connection. Session clients then reconnect and resume. Slow clients are disconnected sooner while "
        "too many large responses are waiting to be sent.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Allow enough time to send the largest instance list to your slowest client.",
    )
    tcp_keepalive: float = setting(
        15.0,
        "How long a connection can be idle before the kernel starts sending TCP keepalive probes. The "
        "connection is closed if the probes go unanswered for the same duration.",
        unit="s",
        minimum=1.0,
        maximum=7200.0,
        formula="Use less than the idle timeout of any firewall or load balancer between the clients and "
        "the registry.",
        hidden=True,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        self._choose_address_family()
        TrustedProxies(self.trusted_proxies)  # raises an error if a network is invalid
        if self.max_sessions >= self.max_connections:
            raise bad_value(
                "--max-sessions",
                self.max_sessions,
                f"less than --max-connections ({self.max_connections})",
            )
        if (self.tls_certificate_file is None) != (self.tls_key_file is None):
            missing = "--tls-certificate-file" if self.tls_certificate_file is None else "--tls-key-file"
            raise missing_value(missing, "a file path, because TLS requires both a certificate and a key")

    def _choose_address_family(self) -> None:
        if self.host == "0.0.0.0" and ":" in os.environ.get("KUBERNETES_SERVICE_HOST", ""):  # noqa: S104
            object.__setattr__(self, "host", "::")

    @property
    def is_loopback_only(self) -> bool:
        return is_loopback_host(self.host)

    @property
    def checks_host_names(self) -> bool:
        """Whether the registry needs protection against DNS rebinding."""
        return self.is_loopback_only

    @property
    def known_host_names(self) -> frozenset[str] | None:
        if not self.checks_host_names:
            return None
        return frozenset(
            name.lower().removesuffix(".") for name in (*self.allowed_hosts, socket.gethostname())
        )

"""Validation of the registry's settings, and values derived from them.

``flags.py`` declares each setting with its own bounds. This module checks the constraints that involve
several settings, and builds the configuration objects that the components take.
"""

from __future__ import annotations

import dataclasses
import os
import re
import socket
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from rollbook.errors import bad_value, missing_value
from rollbook.model.identifiers import check_namespace, is_loopback_host
from rollbook.model.records import Check
from rollbook_common.kubernetes.namespace_rules import NamespaceRules
from rollbook_common.net.address_filter import AddressFilter
from rollbook_registry.app.flags import RegistryFlags
from rollbook_registry.auth.core.identity import PrivilegedAccounts
from rollbook_registry.console.dashboard_links import parse_dashboard_links
from rollbook_registry.discovery.subscriptions.udp_push import UdpPushLimits
from rollbook_registry.naming.quotas import Quotas
from rollbook_registry.replication.core.distro_config import DistroConfig
from rollbook_registry.replication.core.peer_addresses import (
    PEERS_FORMAT,
    PeerAddress,
    parse_ordinal,
    parse_peer_addresses,
)
from rollbook_registry.storage.etcd.core.access import EtcdAccess

if TYPE_CHECKING:
    from collections.abc import Mapping

_ACCOUNT_PATTERN = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9.-]{1,253}")


@dataclasses.dataclass(frozen=True, kw_only=True)
class RegistrySettings(RegistryFlags):
    def __post_init__(self) -> None:
        self._choose_address_family()
        self._check_order("unhealthy_after", "remove_after", may_be_equal=True)
        self._check_order("heartbeat_interval", "unhealthy_after", may_be_equal=False)
        self._check_order("check_timeout", "check_interval", may_be_equal=True)
        if self.etcd_endpoints:
            self._check_order("etcd_timeout", "store_timeout", may_be_equal=True)
        _ = self.check_address_filter  # raises an error if a network is invalid
        if self.max_sessions >= self.max_connections:
            raise bad_value(
                "--max-sessions",
                self.max_sessions,
                f"less than --max-connections ({self.max_connections})",
            )
        self._check_accounts()
        if not self.audience:
            raise missing_value("--audience", "the audience of the clients' service account tokens")
        NamespaceRules.parse_rules(self.kubernetes_namespaces, "--kubernetes-namespaces")
        parse_dashboard_links(self.dashboard_links, "--dashboard-links")
        self._check_etcd()
        if (self.tls_certificate_file is None) != (self.tls_key_file is None):
            missing = "--tls-certificate-file" if self.tls_certificate_file is None else "--tls-key-file"
            raise missing_value(missing, "a file path, because TLS requires both a certificate and a key")
        if self.auth == "auto" and not self.needs_identity and not self.is_loopback_only:
            raise bad_value(
                "--host",
                self.host,
                "a loopback address unless you choose an authentication mode: use --auth users to require "
                "logins, or --auth none to let anyone who can reach the port write",
            )
        if self.service_roles and not self.needs_identity and not self.needs_login:
            raise bad_value(
                "--service-roles", "true", "false while authentication is off (see --auth and --nacos-auth)"
            )
        self._check_replicas()

    def _choose_address_family(self) -> None:
        if self.host == "0.0.0.0" and ":" in os.environ.get("KUBERNETES_SERVICE_HOST", ""):  # noqa: S104
            object.__setattr__(self, "host", "::")

    def _check_order(self, lower: str, upper: str, *, may_be_equal: bool) -> None:
        seconds, limit = getattr(self, lower), getattr(self, upper)
        if seconds > limit or (seconds == limit and not may_be_equal):
            relation = "at most" if may_be_equal else "less than"
            accepted = f"{relation} --{upper.replace('_', '-')} ({limit:g} s)"
            raise bad_value(f"--{lower.replace('_', '-')}", f"{seconds:g} s", accepted)

    def _check_accounts(self) -> None:
        for flag, account in (
            ("--operator-account", self.operator_account),
            ("--bridge-account", self.bridge_account),
        ):
            if account and not _ACCOUNT_PATTERN.fullmatch(account):
                raise bad_value(flag, account, "a service account in the form NAMESPACE/NAME")
        for namespace in self.bridge_config_namespaces:
            check_namespace(namespace, "--bridge-config-namespaces")
        for account in self.administrator_accounts:
            if not _ACCOUNT_PATTERN.fullmatch(account):
                raise bad_value(
                    "--administrator-accounts",
                    account,
                    "a comma-separated list of service accounts in the form NAMESPACE/NAME",
                )

    def _check_etcd(self) -> None:
        for url in self.etcd_endpoints:
            try:
                found = urlsplit(url)
                is_valid = found.scheme in {"http", "https"} and found.hostname and found.port
            except ValueError:
                is_valid = False
            if not is_valid or found.path or found.query or found.username is not None:
                raise bad_value(
                    "--etcd-endpoints",
                    url,
                    "a comma-separated list of URLs in the form http://HOST:PORT or https://HOST:PORT",
                )
        if not self.etcd_prefix.startswith("/") or not self.etcd_prefix.endswith("/"):
            raise bad_value("--etcd-prefix", self.etcd_prefix, "a string that starts and ends with '/'")
        if (self.etcd_certificate_file is None) != (self.etcd_key_file is None):
            raise bad_value(
                "--etcd-key-file",
                str(self.etcd_key_file or ""),
                "a file path if --etcd-certificate-file is set, and empty otherwise",
            )
        if bool(self.etcd_user) != (self.etcd_password_file is not None):
            raise bad_value(
                "--etcd-password-file",
                str(self.etcd_password_file or ""),
                "a file path if --etcd-user is set, and empty otherwise",
            )

    def _check_replicas(self) -> None:
        if not self.peers:
            if self.replicas != 1:
                raise missing_value("--peers", f"{PEERS_FORMAT}, because --replicas is {self.replicas}")
            return
        if self.replica_ordinal not in self.peer_addresses:
            raise bad_value(
                "--ordinal",
                self.ordinal,
                f"one of {sorted(self.peer_addresses)}, or -1 if the hostname ends in one of these numbers",
            )
        if self.peer_secret_file is None:
            raise missing_value(
                "--peer-secret-file",
                "the path of a file with a shared secret, which replicas use to authenticate each other",
            )
        for flag, value, least, what in (
            ("--peer-timeout", self.peer_timeout, 2 * self.peer_ping, "twice --peer-ping"),
            ("--orphan-ttl", self.orphan_ttl, self.isolation_timeout, "--isolation-timeout"),
        ):
            if value <= least:
                raise bad_value(flag, value, f"greater than {what} ({least:g} s)")

    # --- stores and replicas -------------------------------------------------------------------------

    @property
    def etcd_access(self) -> EtcdAccess:
        return EtcdAccess(
            endpoints=self.etcd_endpoints,
            ca_file=self.etcd_ca_file,
            certificate_file=self.etcd_certificate_file,
            key_file=self.etcd_key_file,
            user=self.etcd_user,
            password_file=self.etcd_password_file,
        )

    @property
    def peer_addresses(self) -> Mapping[int, PeerAddress]:
        return parse_peer_addresses(self.peers, self.replicas) if self.peers else {}

    @property
    def replica_ordinal(self) -> int:
        if not self.peers:
            return 0
        if self.ordinal >= 0:
            return self.ordinal
        found = parse_ordinal(socket.gethostname())
        return -1 if found is None else found

    @property
    def distro_config(self) -> DistroConfig:
        return DistroConfig(
            ping_interval=self.peer_ping,
            peer_timeout=self.peer_timeout,
            orphan_ttl=self.orphan_ttl,
            isolation_timeout=self.isolation_timeout,
            bootstrap_wait=self.snapshot_after,
            heartbeat_timeout=self.unhealthy_after,
            reconnect_time=self.remove_after,
            digest_interval=self.digest_interval,
            pull_retry=self.pull_retry,
            pull_tries=self.pull_tries,
            log_writes=self.replication_log_writes,
            log_bytes=self.replication_log_bytes,
            part_bytes=self.replication_part_bytes,
            part_entries=self.replication_part_entries,
        )

    # --- APIs and identities -------------------------------------------------------------------------

    @property
    def is_loopback_only(self) -> bool:
        return is_loopback_host(self.host)

    @property
    def known_host_names(self) -> frozenset[str] | None:
        if not self.is_loopback_only:
            return None
        return frozenset(
            name.lower().removesuffix(".") for name in (*self.allowed_hosts, socket.gethostname())
        )

    @property
    def serves_nacos_http(self) -> bool:
        return self.nacos and self.nacos_http

    @property
    def serves_nacos_grpc(self) -> bool:
        return self.nacos and self.nacos_grpc

    @property
    def udp_limits(self) -> UdpPushLimits:
        return UdpPushLimits(
            time_to_live=self.udp_time_to_live,
            retry_interval=self.udp_retry,
            max_attempts=self.udp_tries,
            max_subscriptions=self.max_udp_subscriptions,
            max_per_address=self.max_udp_per_address,
            allows_loopback=self.is_loopback_only,
        )

    @property
    def needs_identity(self) -> bool:
        if self.auth == "auto":
            return "KUBERNETES_SERVICE_HOST" in os.environ
        return self.auth in {"kubernetes", "users"}

    @property
    def needs_login(self) -> bool:
        return self.nacos_auth or self.auth == "users"

    @property
    def has_anonymous_clients(self) -> bool:
        return self.nacos and self.needs_identity and not self.needs_login

    @property
    def privileged_accounts(self) -> PrivilegedAccounts:
        return PrivilegedAccounts(
            self.operator_account, frozenset(self.administrator_accounts), self.bridge_account
        )

    @property
    def namespace_rules(self) -> NamespaceRules:
        return NamespaceRules.parse_rules(self.kubernetes_namespaces, "--kubernetes-namespaces")

    # --- instances -----------------------------------------------------------------------------------

    @property
    def quotas(self) -> Quotas:
        return Quotas(
            max_instances=self.max_instances,
            max_services=self.max_services,
            max_metadata=self.max_metadata_bytes,
            ownerless_share=self.ownerless_share if self.has_anonymous_clients else 1.0,
        )

    @property
    def default_check(self) -> Check:
        return Check(
            type=self.check_type,  # type: ignore[arg-type]  # flags.py restricts the choices
            interval=self.check_interval,
            timeout=self.check_timeout,
            failures=self.check_failures,
            successes=self.check_successes,
        )

    @property
    def check_address_filter(self) -> AddressFilter:
        own = ("127.0.0.0/8", "::1/128") if self.is_loopback_only else ()
        allowed = [network for network in own if network not in self.check_deny]
        return AddressFilter(allow=dict.fromkeys((*self.check_allow, *allowed)), deny=self.check_deny)

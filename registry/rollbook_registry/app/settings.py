"""All settings of the registry.

Each layer declares its own flags in its ``settings.py``. This module combines them, adds those of the process
and the console, and derives the values that depend on several layers.
"""

import dataclasses

from rollbook.errors import bad_value
from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.program.logs import AUTO, LOG_FORMAT_HELP, LOG_FORMATS, LOG_LEVELS
from rollbook_common.settings.declarations import setting
from rollbook_common.settings.toml_values import TomlForm, format_list
from rollbook_registry.api.settings import ApiSettings
from rollbook_registry.backups.settings import BackupSettings
from rollbook_registry.console.services.dashboard_links import parse_dashboard_links
from rollbook_registry.discovery.settings import DiscoverySettings
from rollbook_registry.discovery.subscriptions.udp_push import UdpPushLimits
from rollbook_registry.notifications.settings import NotificationSettings
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.storage.settings import StorageSettings


@dataclasses.dataclass(frozen=True, kw_only=True)
class RegistrySettings(DiscoverySettings, ApiSettings, StorageSettings, BackupSettings, NotificationSettings):
    dashboard_links: tuple[str, ...] = setting(
        (),
        "Comma-separated links to show on each service's page in the console, as NAME=URL. The URL can "
        "contain the placeholders {namespace}, {group}, and {service}. Encode a comma in a URL as %2C.",
        formula="For example, use 'Dashboard=https://grafana.example/d/services?var-service={service}' to "
        "link to a Grafana dashboard.",
        toml=TomlForm(format_list, "an array of NAME=URL strings, or a table of URLs without commas"),
    )
    collect_interval: float = setting(
        3600.0,
        "Interval between scheduled full garbage collections, which the registry runs when it is mostly "
        "idle. They also detect and free leaked memory. Use 0 to disable them.",
        unit="s",
        minimum=0.0,
        maximum=604_800.0,
    )
    slow_callback: float = setting(
        0.1,
        "How long a callback can block the event loop before it is reported as slow. Every slow callback is "
        "counted in the metrics, and at most one per minute is logged.",
        unit="s",
        minimum=0.01,
        maximum=60.0,
    )
    log_level: str = setting(
        "info", "Minimum severity of the messages to log. Audit events are always logged.", choices=LOG_LEVELS
    )
    log_format: str = setting(AUTO, LOG_FORMAT_HELP, choices=LOG_FORMATS)

    def __post_init__(self) -> None:
        super().__post_init__()
        _ = self.check_address_filter  # raises an error if a network is invalid
        parse_dashboard_links(self.dashboard_links, "--dashboard-links")
        if self.auth == "auto" and not self.needs_identity and not self.is_loopback_only:
            raise bad_value(
                "--host",
                self.host,
                "a loopback address unless you choose an authentication mode: use --auth users to require "
                "logins, or --auth none to let anyone who can reach the port write",
            )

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
    def may_lose_data_dir(self) -> bool:
        """Whether the data directory may be replaced even though it has survived a restart."""
        return False

    @property
    def has_anonymous_clients(self) -> bool:
        return self.nacos and self.needs_identity and not self.needs_login

    @property
    def check_address_filter(self) -> AddressFilter:
        own = ("127.0.0.0/8", "::1/128") if self.is_loopback_only else ()
        allowed = [network for network in own if network not in self.check_deny]
        return AddressFilter(allow=dict.fromkeys((*self.check_allow, *allowed)), deny=self.check_deny)

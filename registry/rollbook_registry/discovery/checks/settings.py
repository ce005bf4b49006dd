import dataclasses
from pathlib import Path

from rollbook.model.records import (
    CHECK_TYPES,
    MAX_CHECK_INTERVAL,
    MAX_CHECK_THRESHOLD,
    MIN_CHECK_INTERVAL,
    Check,
)
from rollbook_common.settings.declarations import setting
from rollbook_registry.runtime.settings_group import SettingsGroup


@dataclasses.dataclass(frozen=True, kw_only=True)
class CheckSettings(SettingsGroup):
    check_type: str = setting(
        "tcp",
        "Default health check for persistent instances. 'tcp' opens a connection, 'http' expects a status "
        "from 200 to 399 for GET /, 'https' does the same over TLS, and 'none' assumes that the instance is "
        "alive.",
        choices=CHECK_TYPES,
    )
    check_ca_file: Path | None = setting(
        None,
        "PEM file with the CA certificates for 'https' health checks. An instance's certificate must match "
        "the host that the instance was registered with. The file is reloaded when it changes. If unset, "
        "certificates are not verified, as with kubelet probes.",
    )
    check_interval: float = setting(
        5.0,
        "Default interval between health checks of a persistent instance.",
        unit="s",
        minimum=MIN_CHECK_INTERVAL,
        maximum=MAX_CHECK_INTERVAL,
        formula="To keep up even when every check times out, use at least the number of persistent "
        "instances multiplied by --check-timeout and divided by --check-concurrency.",
    )
    check_timeout: float = setting(
        1.0,
        "Timeout for one health check of a persistent instance, including DNS resolution. The value cannot "
        "exceed --check-interval.",
        unit="s",
        minimum=0.01,
        maximum=MAX_CHECK_INTERVAL,
    )
    check_failures: int = setting(
        3,
        "Number of consecutive failed health checks after which a persistent instance is marked unhealthy. "
        "Detection takes up to this many check intervals, plus --check-timeout if the instance does not "
        "respond at all.",
        minimum=1,
        maximum=MAX_CHECK_THRESHOLD,
        danger="With 1, a single lost packet can make an instance unhealthy.",
    )
    check_successes: int = setting(
        1,
        "Number of consecutive successful health checks after which a persistent instance is marked healthy "
        "again.",
        minimum=1,
        maximum=MAX_CHECK_THRESHOLD,
    )
    check_concurrency: int = setting(
        100,
        "Maximum number of concurrent health checks. If every check times out, the registry completes this "
        "many checks per --check-timeout. The remaining checks are delayed, which does not count as a "
        "failure.",
        minimum=1,
        maximum=10_000,
    )
    check_first_rate: float = setting(
        1000.0,
        "Maximum rate at which persistent instances receive their first health check. This spreads out the "
        "load after a restart or a bulk registration.",
        unit="a second",
        minimum=1.0,
        hidden=True,
    )
    check_allow: tuple[str, ...] = setting(
        (),
        "Comma-separated networks, such as 127.0.0.0/8, that health checks can connect to even though a "
        "larger network is denied. The most specific matching network takes precedence. Loopback addresses "
        "are allowed automatically if --host is a loopback address.",
        danger="Any client that can register persistent instances can make the registry connect to these "
        "networks.",
    )
    check_deny: tuple[str, ...] = setting(
        (),
        "Comma-separated networks that health checks must not connect to. Loopback, link-local, multicast, "
        "and reserved addresses, as well as cloud metadata services, are denied by default.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_order("check_timeout", "check_interval", may_be_equal=True)

    @property
    def default_check(self) -> Check:
        return Check(
            type=self.check_type,  # type: ignore[arg-type]  # the flag restricts the choices
            interval=self.check_interval,
            timeout=self.check_timeout,
            failures=self.check_failures,
            successes=self.check_successes,
        )

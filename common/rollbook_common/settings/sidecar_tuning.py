"""The sidecar settings that the chart and a pod annotation can change.

They are declared here so that the webhook can validate them. Settings that carry the pod's identity, that the
webhook depends on, or that have their own annotation belong in ``SidecarSettings`` instead. The chart's
``values.schema.json`` repeats the names.
"""

import dataclasses
from typing import Final

from rollbook.balance import DEFAULT_STRATEGY, STRATEGIES
from rollbook.model import MAX_TIMING_MS
from rollbook.model.balancing_settings import MAX_SLOW_START_SECONDS
from rollbook.model.proxy_settings import MAX_PROXY_ATTEMPTS
from rollbook_common.program.logs import AUTO, LOG_FORMAT_HELP, LOG_FORMATS, LOG_LEVELS
from rollbook_common.settings.declarations import setting

MAX_TIMING: Final = MAX_TIMING_MS / 1000


@dataclasses.dataclass(frozen=True, kw_only=True)
class SidecarTuning:
    check_interval: float = setting(
        5.0,
        "Time between health checks. After a failed check, the sidecar checks at least once per second.",
        unit="s",
        minimum=0.1,
        maximum=3600,
        formula="The worst-case time to detect a failure is --check-interval + --check-failures x "
        "(--check-timeout + 1 s).",
    )
    check_timeout: float = setting(
        1.0,
        "Timeout for each health check.",
        unit="s",
        minimum=0.05,
        maximum=60,
        formula="Set it above the application's longest pause, such as a garbage collection pause.",
    )
    check_successes: int = setting(
        1,
        "Number of consecutive successful checks required to become healthy, including at startup.",
        minimum=1,
        maximum=100,
        formula="Raise it if the application often fails shortly after starting.",
    )
    check_failures: int = setting(
        2,
        "Number of consecutive failed checks required to become unhealthy.",
        minimum=1,
        maximum=100,
        danger="With a value of 1, a single slow response makes the instance unhealthy.",
    )
    max_services: int = setting(
        1000,
        "Maximum number of subscribed services. At the limit, the least recently used service is evicted.",
        minimum=1,
        maximum=100_000,
        formula="Do not exceed the registry's --max-subscriptions.",
        danger="If the application uses more services than this, lookups keep evicting lists that are still "
        "needed.",
    )
    first_lookup_timeout: float = setting(
        2.0,
        "How long the first lookup of a service waits for the registry before returning 503.",
        unit="s",
        minimum=0,
        maximum=60,
        formula="Keep it below the application's own lookup timeout.",
    )
    max_configs: int = setting(
        1000,
        "Maximum number of watched configurations, including mounted files. At the limit, the least recently "
        "read configuration is evicted.",
        minimum=1,
        maximum=100_000,
    )
    max_config_bytes: int = setting(
        32 * 1024 * 1024,
        "Maximum total size of cached configurations. Above the limit, the least recently read "
        "configurations are evicted, unless they are mounted as files.",
        unit="bytes",
        minimum=0,
        maximum=2**40,
        formula="Keep it well below the sidecar's memory limit.",
    )
    strategy: str = setting(
        DEFAULT_STRATEGY,
        "Default load balancing strategy: "
        + ", ".join(STRATEGIES)
        + ", or the name of an installed plugin. A pick's query parameters and the service settings take "
        "precedence.",
    )
    prefer_zone: float = setting(
        0.0,
        "Fraction of the local zone's total weight that must be eligible for all traffic to stay in that "
        "zone. Below this level, some traffic spills over to other zones. 0 disables zone preference. A "
        "pick's query parameters and the service settings take precedence.",
        minimum=0,
        maximum=1,
        danger="With a value near 0, a few surviving instances can receive all the traffic in their zone.",
    )
    slow_start: float = setting(
        0.0,
        "Time over which a new instance ramps up to its full weight. 0 disables slow start. A pick's query "
        "parameters and the service settings take precedence.",
        unit="s",
        minimum=0,
        maximum=MAX_SLOW_START_SECONDS,
        formula="Set it to the time that the application needs to warm up.",
    )
    proxy: bool = setting(
        True,  # noqa: FBT003  # the setting's default value
        "Enable the HTTP proxy. It accepts requests to /proxy/{service}/..., as well as requests to "
        "http://{service}.rollbook/... from clients that use the sidecar as their HTTP proxy.",
    )
    proxy_tries: int = setting(
        3,
        "Maximum number of instances to try for each proxied request, unless the service sets "
        "proxy.attempts.",
        minimum=1,
        maximum=MAX_PROXY_ATTEMPTS,
    )
    proxy_retry_share: float = setting(
        0.2,
        "Retry budget, as a fraction of a service's recent requests. About 10 additional retries are allowed "
        "every 10 s. 0 disables retries.",
        minimum=0,
        maximum=1,
        danger="Retries increase the load on a service that is already overloaded.",
    )
    proxy_connect_timeout: float = setting(
        2.0,
        "Timeout for connecting to an instance, after which the proxy tries another instance.",
        unit="s",
        minimum=0.01,
        maximum=60,
        formula="Keep it above 1 s, which is when the kernel retransmits a lost SYN packet.",
    )
    proxy_answer_timeout: float = setting(
        60.0,
        "How long the proxy waits for an instance to start responding, unless the service sets "
        "proxy.timeout. A longer X-Rollbook-Deadline request header extends it.",
        unit="s",
        minimum=0.1,
        maximum=MAX_TIMING,
        formula="Set it above the duration of the slowest request, including long polls.",
    )
    proxy_idle_timeout: float = setting(
        300.0,
        "How long a request body, response body or WebSocket can be idle before the proxy closes it.",
        unit="s",
        minimum=0.1,
        maximum=MAX_TIMING,
    )
    proxy_deadline: float = setting(
        0.0,
        "Total time allowed for a response to start, across all attempts. 0 means no limit. The "
        "X-Rollbook-Deadline request header takes precedence.",
        unit="s",
        minimum=0,
        maximum=MAX_TIMING,
    )
    proxy_keep: float = setting(
        4.0,
        "How long the proxy keeps an idle connection to an instance open.",
        unit="s",
        minimum=0.1,
        maximum=3600,
        formula="Keep it below the instances' keep-alive timeout, which is 5 s on many servers.",
    )
    outlier_failures: int = setting(
        5,
        "Number of consecutive failures before an instance is temporarily ejected. Both proxied and reported "
        "requests are counted. An xDS client other than Java ejects an instance with this many calls in "
        "5 s if more than 85% of them fail. 0 disables ejection.",
        minimum=0,
        maximum=1000,
    )
    outlier_time: float = setting(
        30.0,
        "Duration of the first ejection. Each consecutive ejection is longer by this amount, up to 300 s.",
        unit="s",
        minimum=0.1,
        maximum=300,
    )
    outlier_share: float = setting(
        0.5,
        "Maximum fraction of a service's instances that can be ejected. One instance can always be ejected, "
        "unless it is the only instance. For xDS clients, the fraction is at most 0.5.",
        minimum=0,
        maximum=1,
    )
    proxy_hosts: tuple[str, ...] = setting(
        (),
        "Comma-separated names to accept in the Host header, in addition to localhost, IP addresses and "
        "{service}.rollbook. Applies to lookups, the proxy, and hooks that have no secret.",
        danger="A web page served from one of these names can read instance lists and call services through "
        "a browser on this machine.",
    )
    log_level: str = setting("info", "Minimum level of messages to log.", choices=LOG_LEVELS)
    log_format: str = setting(AUTO, LOG_FORMAT_HELP, choices=LOG_FORMATS)

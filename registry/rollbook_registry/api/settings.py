"""Settings for sessions and requests, combined with the other settings that the APIs apply or report."""

import dataclasses

from rollbook_common.settings.declarations import setting
from rollbook_registry.api.nacos_settings import NacosSettings
from rollbook_registry.auth.oidc.settings import OidcSettings
from rollbook_registry.configs.settings import ConfigSettings
from rollbook_registry.discovery.checks.settings import CheckSettings
from rollbook_registry.replication.settings import ReplicationSettings
from rollbook_registry.transport.settings import TransportSettings


@dataclasses.dataclass(frozen=True, kw_only=True)
class ApiSettings(
    CheckSettings, ConfigSettings, OidcSettings, ReplicationSettings, NacosSettings, TransportSettings
):
    ack_timeout: float = setting(
        10.0,
        "How long a session has to acknowledge an instance list or a change. After a timeout, the registry "
        "closes the session with code 4003, and the client reconnects and receives the full list.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Keep this at or below the sidecars' --drain-timeout, because an unresponsive subscriber "
        "delays draining by this long. If you run the bridge, keep it above 4s, which is how long the bridge "
        "can wait for the remote side before it acknowledges a change.",
        danger="If this is shorter than the pauses of CPU-starved clients, those clients reconnect "
        "repeatedly.",
    )
    max_long_polls: int = setting(
        5_000,
        "Maximum number of concurrent long-polling requests, such as those with the wait parameter.",
        minimum=1,
        maximum=1_000_000,
        formula="Use at most --max-connections minus --max-sessions.",
    )
    max_barriers: int = setting(
        16,
        "Maximum number of concurrent barriers per session. A barrier is a request that waits until all "
        "subscribers have acknowledged a change.",
        minimum=1,
        maximum=10_000,
        formula="A draining sidecar needs one barrier.",
    )
    max_list_cache: int = setting(
        32 * 1024 * 1024,
        "Maximum memory for the cache of encoded instance lists. The oldest lists are evicted first.",
        unit="bytes",
        minimum=0,
        maximum=2**40,
        formula="Use the total size of all lists that are read over HTTP, counting a list once for each "
        "filter in use.",
        danger="If the cache is too small, each request has to encode its list again, which blocks the "
        "event loop.",
        hidden=True,
    )
    max_subscriptions: int = setting(
        10_000,
        "Maximum number of subscriptions per session or Nacos gRPC connection.",
        minimum=1,
        maximum=1_000_000,
        formula="Use at least the value of the sidecars' --max-services.",
    )
    max_patterns: int = setting(
        100,
        "Maximum number of name patterns that one session or Nacos gRPC connection can subscribe to. Each "
        "matching service counts toward --max-subscriptions.",
        minimum=0,
        maximum=10_000,
    )
    max_entries: int = setting(
        20_000,
        "Maximum number of instances that one session or Nacos gRPC connection can register.",
        minimum=1,
        maximum=1_000_000,
        formula="Allow for all annotated pods in the Kubernetes cluster, because the operator registers "
        "them over a single session.",
    )
    idle_timeout: float = setting(
        60.0,
        "Time without any message from a client after which the registry closes its session.",
        unit="s",
        minimum=0.1,
        formula="Use several times the interval at which clients send pings, which is 2s.",
        danger="Clients that do not send pings must send heartbeats more often than this.",
        hidden=True,
    )

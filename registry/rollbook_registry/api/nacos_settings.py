"""Settings for the Nacos APIs, including UDP pushes to Nacos 1.x clients."""

import dataclasses
import re
from functools import cached_property
from typing import Final

from rollbook.errors import bad_value
from rollbook_common.settings.declarations import setting
from rollbook_registry.runtime.settings_group import SettingsGroup

NACOS_PREFIX: Final = "/nacos"

_CONTEXT_PATH: Final = re.compile(r"(/(?!v[123](/|$))[\w-][\w.-]*)*", re.ASCII)

# The Nacos API authenticates every request whose path starts like its context path, so that first segment
# must not be shared with another route. A test compares this pattern with the registered routes.
_RESERVED_PATH: Final = re.compile(
    r"/(client-problems|cluster|config-(deliveries|errors|mismatches|proposals|rollouts|search)|configs"
    r"|console|definitions|disagreements|drift|events|failures|healthz|installation|instances|logout"
    r"|memberships|metrics|nacos|namespaces|openapi\.json|outages|overrides|peers|permissions"
    r"|persistent-instances|prometheus|quotas|readyz|rejections|relay|roles|services|session|settings|status"
    r"|timeline|users)/"
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class NacosSettings(SettingsGroup):
    nacos: bool = setting(
        default=True,
        help="Whether to serve Nacos clients over HTTP, gRPC, and UDP. To disable only one API, use "
        "--nacos-http or --nacos-grpc.",
        danger="Without --nacos-auth, any client can register instances that do not belong to a pod, except "
        "in services that --kubernetes-namespaces restricts.",
    )
    nacos_grpc: bool = setting(default=True, help="Whether to serve the Nacos gRPC API on --grpc-port.")
    nacos_detect_after: float = setting(
        10.0,
        "How long a Nacos gRPC client can be idle before the registry pings it.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Use more than 5s, which is how often the clients send their own pings, and less than "
        "--unhealthy-after, so that idle clients stay healthy.",
        hidden=True,
    )
    nacos_detect_timeout: float = setting(
        5.0,
        "How long the registry waits for an idle Nacos gRPC client to respond to a ping. After a timeout, "
        "it closes the connection, and the client's instances expire unless the client reconnects.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        hidden=True,
    )
    nacos_http: bool = setting(
        default=True,
        help="Whether to serve the Nacos HTTP API under /nacos on --http-port, and to push changes to Nacos "
        "1.x clients over UDP.",
        danger="Without --nacos-auth, any client can register instances that do not belong to a pod.",
    )
    nacos_context_path: str = setting(
        NACOS_PREFIX,
        "Additional path under which the Nacos HTTP API is served, such as / or /registry. Set it to the "
        "contextPath of your Nacos clients. The API always remains available under /nacos.",
    )
    max_nacos_updates: int = setting(
        10_000,
        "Maximum number of overrides created by updating an instance's weight, metadata, or enabled flag "
        "through the Nacos API. Each such override is deleted one minute after its instance is removed. "
        "Updates that take an instance out of service can exceed the limit.",
        minimum=0,
        maximum=1_000_000,
        formula="Set this to the number of instances that Nacos clients register.",
        danger="Each override is a durable record, and any client that can register instances can create "
        "them.",
    )
    udp_port: int = setting(
        0,
        "UDP port on which the registry sends pushes to Nacos 1.x clients and receives their "
        "acknowledgments. Use 0 to pick a free port.",
        minimum=0,
        maximum=65535,
        formula="Choose a fixed port if you need to allow it in a firewall.",
    )
    udp_time_to_live: float = setting(
        30.0,
        "How long a Nacos 1.x client receives UDP pushes for a service after it last requested the instance "
        "list.",
        unit="s",
        minimum=1.0,
        maximum=3600.0,
        formula="Use three times the polling interval of the clients, which is 10s for Nacos clients.",
        hidden=True,
    )
    udp_retry: float = setting(
        1.0,
        "How long the registry waits for a UDP push to be acknowledged before it sends the current instance "
        "list again.",
        unit="s",
        minimum=0.01,
        maximum=60.0,
        formula="Use more than the garbage collection pauses of your clients.",
        danger="If this is shorter than the typical round-trip time, every list is sent several times.",
        hidden=True,
    )
    udp_tries: int = setting(
        3,
        "Number of consecutive unacknowledged UDP pushes after which the registry stops pushing to a "
        "client. Pushes resume when the client requests the instance list again.",
        minimum=1,
        maximum=100,
        hidden=True,
    )
    max_udp_subscriptions: int = setting(
        20_000,
        "Maximum total number of UDP subscriptions. Clients beyond this limit see changes only when they "
        "poll.",
        minimum=1,
        maximum=1_000_000,
        formula="Multiply the number of Nacos 1.x clients by the number of services that each one "
        "subscribes to.",
    )
    max_udp_per_address: int = setting(
        1000,
        "Maximum number of UDP subscriptions from one client IP address.",
        minimum=1,
        maximum=1_000_000,
        danger="Many clients can share one IP address behind a node's NAT.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for prefix in set(self.nacos_prefixes) - {NACOS_PREFIX}:
            if not self.nacos_context_path or not _CONTEXT_PATH.fullmatch(prefix):
                accepted = "/ or a path of letters, digits, '.', '_', and '-', with no segment v1, v2, or v3"
                raise bad_value("--nacos-context-path", self.nacos_context_path, accepted)
            if reserved := _RESERVED_PATH.match(f"{prefix}/"):
                accepted = f"a path outside /{reserved[1]}, which Rollbook already uses"
                raise bad_value("--nacos-context-path", self.nacos_context_path, accepted)

    @cached_property
    def nacos_prefixes(self) -> tuple[str, ...]:
        """The context paths without a trailing slash, longest first. The root is an empty string."""
        configured = f"/{self.nacos_context_path.removeprefix('/')}".removesuffix("/")
        return tuple(sorted({NACOS_PREFIX, configured}, key=len, reverse=True))

    @cached_property
    def nacos_subtrees(self) -> tuple[str, ...]:
        """The paths that belong entirely to the Nacos HTTP API, each with a trailing slash."""
        if "" in self.nacos_prefixes:
            # /prometheus is omitted because it belongs to the native API.
            return (f"{NACOS_PREFIX}/", "/v1/", "/v2/", "/v3/", "/actuator/", "/serverlist/")
        # The console API of Nacos 3 has no context path.
        return (*(f"{prefix}/" for prefix in self.nacos_prefixes), "/v3/console/", "/v3/auth/")

    @cached_property
    def nacos_metrics_paths(self) -> frozenset[str]:
        """The aliases of ``/metrics``. They skip the same checks as ``/metrics`` itself."""
        return frozenset(f"{prefix}/actuator/prometheus" for prefix in self.nacos_prefixes)

    def strip_nacos_prefix(self, path: str) -> str:
        """Return a request path as it appears in the Nacos routing table."""
        prefix = next((each for each in self.nacos_prefixes if f"{path}/".startswith(f"{each}/")), "")
        return path.removeprefix(prefix).removesuffix("/")

    @property
    def serves_nacos_http(self) -> bool:
        return self.nacos and self.nacos_http

    @property
    def serves_nacos_grpc(self) -> bool:
        return self.nacos and self.nacos_grpc

"""Settings for expiry, the limits of the catalog, and snapshots."""

import dataclasses
from pathlib import Path

from rollbook_common.settings.declarations import setting
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.shared_networks import SharedNetworks
from rollbook_registry.naming.quotas import Quotas
from rollbook_registry.naming.self_preservation import SelfPreservationLimits
from rollbook_registry.runtime.settings_group import SettingsGroup


@dataclasses.dataclass(frozen=True, kw_only=True)
class DiscoverySettings(SettingsGroup):
    heartbeat_interval: float = setting(
        5.0,
        "How often the registry asks clients to send heartbeats.",
        unit="s",
        minimum=0.05,
        maximum=3600.0,
        formula="Use at most one third of --unhealthy-after. The registry receives one heartbeat per client "
        "in each interval, so a shorter interval increases its load.",
    )
    unhealthy_after: float = setting(
        ExpiryTimings.unhealthy_after,
        "Time without a heartbeat after which an instance is marked unhealthy and stops receiving traffic.",
        unit="s",
        minimum=0.1,
        maximum=86400.0,
        formula="Use three times --heartbeat-interval, which tolerates two lost heartbeats.",
        danger="If this is less than twice --heartbeat-interval, a single late heartbeat makes an instance "
        "unhealthy.",
    )
    remove_after: float = setting(
        ExpiryTimings.remove_after,
        "Time without a heartbeat after which an instance is removed. This is also the duration of the "
        "initial sync after the registry starts.",
        unit="s",
        minimum=0.2,
        maximum=86400.0,
        formula="Use twice --unhealthy-after, and more than clients need to reconnect after a registry "
        "restart.",
        danger="If this is shorter than the time that clients need to reconnect, a broken connection causes "
        "their instances to be removed.",
    )
    operator_remove_after: float = setting(
        ExpiryTimings.operator_remove_after,
        "Time without a heartbeat from the operator after which instances registered only by the operator "
        "are removed.",
        unit="s",
        minimum=1.0,
        maximum=86400.0,
        formula="Allow for the longest expected operator outage, such as an upgrade, a node failure, or a "
        "slow image pull.",
        danger="If the operator is down for longer, all pods without a sidecar are removed at the same time.",
    )
    shared_networks: tuple[str, ...] = setting(
        (),
        "Comma-separated NAMESPACE=CIDR items that list the shared networks of Rollbook namespaces. A "
        "namespace can appear more than once. In these namespaces, an ephemeral instance that a Nacos client "
        "registers at any other address is private, so only callers on the same machine receive it.",
        formula="List the IPv4 and IPv6 networks of a test environment's pods, servers, and proxies, but not "
        "those of developers' laptops.",
        danger="If a network is missing, its instances receive no calls from other machines.",
    )
    saved_splits_file: Path | None = setting(
        None,
        "Path to splits.json, mounted from the ConfigMap that the operator's --saved-splits-map specifies. A "
        "registry that starts without its records applies these traffic splits until the operator has "
        "restored them.",
    )
    nacos_reconnection: float = setting(
        ExpiryTimings.reconnection_grace,
        "Extra time before the instances of Nacos gRPC clients expire after the registry has restarted, "
        "stalled, lost its quorum, or closed their connections. Some clients reconnect long before they "
        "register again.",
        unit="s",
        minimum=0.0,
        maximum=3600.0,
        formula="The default allows enough time for nacos-sdk-python. The Java and Go clients need only 3s.",
        danger="Instances that failed at the same time as the registry also stay registered for this extra "
        "time.",
        hidden=True,
    )
    empty_service_after: float = setting(
        ExpiryTimings.empty_service_ttl,
        "How long a service remains in the catalog after its last instance is removed.",
        unit="s",
        minimum=0.0,
    )
    outage_retention: float = setting(
        86400.0,
        "How long a service that lost its last instance unexpectedly is reported as down, unless it recovers "
        "or the outage is dismissed. A service that has subscribers is reported for as long as it has them. "
        "Set this to 0 to report only services that have subscribers.",
        unit="s",
        minimum=0.0,
        maximum=30 * 86400.0,
    )
    expiry_tick: float = setting(
        0.25,
        "How often the registry checks for missed heartbeats. This determines the precision of all expiry "
        "timeouts.",
        unit="s",
        minimum=0.01,
        maximum=1.0,
        formula="Use at most one twentieth of --unhealthy-after.",
        hidden=True,
    )
    self_preservation_share: float = setting(
        SelfPreservationLimits.share,
        "Maximum fraction of leases that can expire in one self-preservation window. Any other overdue "
        "leases are kept until a later window. Set to 1 to disable self-preservation.",
        minimum=0.0,
        maximum=1.0,
        formula="Choose a fraction larger than your largest routine failure, such as the loss of one node "
        "or one zone.",
        danger="With 0, only --self-preservation-floor leases can expire in each window.",
    )
    self_preservation_floor: int = setting(
        SelfPreservationLimits.floor,
        "Number of leases that can always expire in one self-preservation window, regardless of "
        "--self-preservation-share.",
        minimum=0,
        maximum=1_000_000,
        formula="Set this to the number of pods on your largest node.",
    )
    self_preservation_window: float = setting(
        SelfPreservationLimits.window,
        "Length of the window in which self-preservation limits the number of expired leases.",
        unit="s",
        minimum=1.0,
        maximum=3600.0,
        formula="Use at least twice --remove-after, so that a single failure spans at most two windows.",
    )
    stuck_after: float = setting(
        300.0,
        "How long a pod can be terminating before the /drift endpoint reports it as stuck.",
        unit="s",
        minimum=1.0,
        maximum=86400.0,
        formula="Use more than the longest termination grace period of your pods.",
    )
    max_instances: int = setting(
        200_000,
        "Maximum number of instances in the registry.",
        minimum=1,
        maximum=10_000_000,
        formula="Use twice the expected number, which leaves room to roll out all services at the same time.",
        danger="At the limit, new registrations are rejected. The affected clients log the error and retry.",
    )
    max_services: int = setting(
        50_000,
        "Maximum number of services in the registry, including empty services that have not been removed "
        "yet.",
        minimum=1,
        maximum=10_000_000,
        formula="Use twice the expected number, plus any short-lived services that appear and disappear "
        "within --empty-service-after.",
    )
    max_metadata_bytes: int = setting(
        256 * 1024 * 1024,
        "Maximum memory used by the metadata of instances and services, counted as the length of the keys "
        "and values plus 128 bytes per pair. A key or value that is not ASCII counts five bytes per "
        "character. The metadata of overrides has a separate limit of the same size.",
        unit="bytes",
        minimum=1024 * 1024,
        maximum=2**40,
        formula="Use at most a quarter of the memory available to the registry. Snapshots need twice this "
        "much space in --data-dir.",
        danger="Each instance can have 32 KiB of metadata, so without this limit, 100,000 instances could "
        "use more than 3 GiB.",
    )
    ownerless_share: float = setting(
        0.5,
        "Fraction of --max-instances, --max-services, and --max-metadata-bytes available to instances and "
        "services that do not belong to a pod. Applies only if native clients must authenticate but Nacos "
        "clients are anonymous (--auth kubernetes with --nacos-auth false).",
        minimum=0.0,
        maximum=1.0,
        formula="Use 1 if Nacos clients register all your instances.",
        danger="With a high value, anonymous clients can exhaust the limits and prevent pods from "
        "registering.",
    )
    max_events: int = setting(
        50_000,
        "Maximum number of instance events kept in memory for the /events endpoint. At most 200 are kept "
        "per service.",
        minimum=0,
        maximum=1_000_000,
    )
    max_deferred: int = setting(
        100_000,
        "Maximum number of instances queued for registration. An instance is queued when a heartbeat "
        "carries its full description and the registry does not know it yet.",
        minimum=1,
        maximum=10_000_000,
        formula="Use the same value as --max-instances if all clients might register at the same time.",
    )
    snapshot_interval: float = setting(
        30.0,
        "Maximum time between snapshots of the ephemeral instances, which the registry loads when it "
        "restarts. Removals are journaled immediately.",
        unit="s",
        minimum=1.0,
        maximum=3600.0,
        formula="Keep this at or below --remove-after, because a restarted registry does not know about "
        "registrations made after the last snapshot. Small snapshots are saved more often: the registry "
        "waits 50 times as long as the last snapshot took, but at least 1s.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        SharedNetworks(self.shared_networks)  # raises an error if an item is invalid
        self._check_order("unhealthy_after", "remove_after", may_be_equal=True)
        self._check_order("heartbeat_interval", "unhealthy_after", may_be_equal=False)

    def make_quotas(self, *, has_anonymous_clients: bool) -> Quotas:
        return Quotas(
            max_instances=self.max_instances,
            max_services=self.max_services,
            max_metadata=self.max_metadata_bytes,
            ownerless_share=self.ownerless_share if has_anonymous_clients else 1.0,
        )

"""What the checks know about the running release, the planned release, and the cluster."""

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import msgspec

from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.namespace_users import NamespaceUser
from rollbook_common.kubernetes.pods import read_environment
from rollbook_common.program.shell_commands import format_command


class Registry:
    """The settings of a registry, read from its StatefulSet.

    The running registry and the planned one are read in the same way, so `registry.extraArgs` counts in both.
    """

    def __init__(self, stateful_set: Mapping[str, Any]) -> None:
        self._spec = stateful_set["spec"]
        self._status = stateful_set.get("status", {})
        self._pod = self._spec["template"]["spec"]
        # Admission webhooks add containers only to pods, so the registry is always the first.
        container = self._pod["containers"][0]
        self.env = read_environment(container)
        self.arguments: list[str] = container["args"]
        self.flags = {
            name.removeprefix("--"): value
            for name, _, value in (arg.partition("=") for arg in self.arguments)
        }

    def is_on(self, flag: str) -> bool:
        return self.flags.get(flag) == "true"

    def split_flag(self, flag: str) -> list[str]:
        return list(filter(None, self.flags.get(flag, "").split(",")))

    @property
    def namespace_rules(self) -> NamespaceRules:
        return NamespaceRules.parse_rules(self.split_flag("kubernetes-namespaces"), "kubernetesNamespaces")

    def find_secret(self, volume_name: str) -> dict[str, Any]:
        """Return the source of a Secret volume, or an empty mapping if the pod has no such volume."""
        volumes = {volume["name"]: volume.get("secret", {}) for volume in self._pod["volumes"]}
        return dict(volumes.get(volume_name, {}))

    @property
    def pod_count(self) -> int:
        return int(self._spec["replicas"])

    @property
    def replicas(self) -> int:
        """The value of `registry.replicas`, which exceeds `pod_count` during `registry.scaleDown`."""
        return int(self.flags.get("replicas", 1))

    @property
    def has_volume(self) -> bool:
        return bool(self._spec.get("volumeClaimTemplates"))

    @property
    def volume_values(self) -> dict[str, Any]:
        """The immutable values under `registry.persistence`, or an empty mapping if there is no volume."""
        if not self.has_volume:
            return {}
        claim = self._spec["volumeClaimTemplates"][0]["spec"]
        return {
            "accessModes": claim["accessModes"],
            "size": claim["resources"]["requests"]["storage"],
            "storageClass": claim.get("storageClassName", ""),
        }

    @property
    def has_temporary_records(self) -> bool:
        """Whether the only copy of the records is in the pod, which the previous release's chart allows."""
        return self.replicas == 1 and not self.has_volume and not self.uses_etcd

    @property
    def uses_etcd(self) -> bool:
        return "ROLLBOOK_ETCD_ENDPOINTS" in self.env

    @property
    def configured_etcd(self) -> tuple[str, str] | None:
        """The endpoints and prefix of etcd, even if only an init container uses it to move the records."""
        for env in (self.env, *map(read_environment, self._pod.get("initContainers", ()))):
            if "ROLLBOOK_ETCD_ENDPOINTS" in env:
                return env["ROLLBOOK_ETCD_ENDPOINTS"], env["ROLLBOOK_ETCD_PREFIX"]
        return None

    @property
    def moves_back(self) -> bool:
        return any("move-back" in each.get("args", ()) for each in self._pod.get("initContainers", ()))

    @property
    def is_move_confirmed(self) -> bool:
        """Whether `store.etcd.moved` is set."""
        return "ROLLBOOK_STORE_MOVED" in self.env

    @property
    def is_rolled_out(self) -> bool:
        return bool(self._status.get("currentRevision") == self._status.get("updateRevision"))

    @property
    def is_ready(self) -> bool:
        return bool(self._status.get("readyReplicas"))


def read_other_values(
    service: Mapping[str, Any], operator: Mapping[str, Any], webhook: Mapping[str, Any]
) -> dict[str, object]:
    """Return the guarded values that leave no trace in the registry's StatefulSet, if they are not off."""

    def find_container(deployment: Mapping[str, Any]) -> Mapping[str, Any]:
        return dict(deployment["spec"]["template"]["spec"]["containers"][0]) if deployment else {}

    variables = read_environment(find_container(webhook))
    servers = variables.get("ROLLBOOK_REPLACED_NACOS_SERVERS")
    keeps_addresses = variables.get("ROLLBOOK_KEEP_DUBBO_ADDRESSES")
    values = {
        "registry.service.type": service.get("spec", {}).get("type", "").removeprefix("ClusterIP"),
        "endpointSlices.enabled": "--endpoint-slices=true" in find_container(operator).get("args", ()),
        "replacedNacosServers": servers and servers.split(","),
        "keepDubboAddresses": keeps_addresses == "true",
    }
    if servers and keeps_addresses is None:
        # The previous release lacks these values, but acts as if they were set whenever it replaces servers.
        values |= {"keepDubboAddresses": True, "nacosNamespaceAliases": ["*/public=public"]}
    return {path: value for path, value in values.items() if value}


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The release that is about to be applied, as `templates/_setup.tpl` describes it.

    Attributes:
        name: The prefix of the release's object names.
        helm_record: The Secret in which Helm stores the revision that rendered this plan.
        explicit: The guarded values that the user has set. Their defaults are null for this reason.
        etcd_members: The size of the bundled etcd, or 0 if it is disabled.
        classless_claims: Maps each claim that names no StorageClass to the value that would name one.
        tls_secret: The Secret to generate for the registry's certificate, if any.
        admin_secret: The Secret to generate for the administrator's password, if any.
    """

    namespace: str
    release: str
    name: str
    helm_record: str
    stateful_set: dict[str, Any]
    explicit: frozenset[str]
    etcd_members: int
    classless_claims: dict[str, str]
    tls_secret: str
    admin_secret: str
    admin_key: str
    labels: dict[str, str]

    @property
    def wanted(self) -> Registry:
        return Registry(self.stateful_set)

    @property
    def first_claim(self) -> str:
        """The name of the first registry replica's PersistentVolumeClaim."""
        return f"data-{self.name}-registry-0"

    @property
    def kubectl(self) -> str:
        return format_command(t"kubectl --namespace {self.namespace}")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Cluster:
    """The state of the cluster before the change.

    Attributes:
        running: The registry, or ``None`` if its StatefulSet does not exist.
        has_snapshot_secret: Whether the snapshot Secret exists. The previous release creates this Secret for
            a single registry without a volume, so it identifies such a registry even after the StatefulSet
            has been deleted.
        other_values: The result of `read_other_values`.
        encryption_keys: The keys file of the running registry, if any.
        can_bind_classless_claims: Whether a claim that names no StorageClass would get a volume.
        namespace_users: The objects that use Rollbook. They are listed only if the namespace rules change.
    """

    running: Registry | None = None
    etcd_members: int = 0
    has_snapshot_secret: bool = False
    has_network_policy: bool = False
    other_values: Mapping[str, object] = dataclasses.field(default_factory=dict)
    encryption_keys: bytes = b""
    bound_claims: frozenset[str] = frozenset()
    can_bind_classless_claims: bool = True
    namespace_users: Collection[NamespaceUser] = ()


class Obstacle(NamedTuple):
    """A problem that blocks the release. ``keep`` contains the chart values that avoid it, by path."""

    text: str
    keep: Mapping[str, object] = {}

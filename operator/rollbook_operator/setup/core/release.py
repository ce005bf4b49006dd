"""What the checks know about the running release, the planned release, and the cluster."""

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple, Self

import msgspec

from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.namespace_users import NamespaceUser
from rollbook_common.program.shell_commands import format_command

VALUES_ANNOTATION: Final = "setup.rollbook.io/values"
"""The annotation that records `Values`. It is on the registry's StatefulSet, so both are updated together."""


class Values(msgspec.Struct, frozen=True, kw_only=True):
    """A release's chart values after their defaults have been resolved, from `templates/_setup.tpl`.

    A rollback runs an earlier version of the Job, so a later version must keep these fields.

    Attributes:
        guarded: The values that an upgrade must not reset by omitting them, by path. The value of a disabled
            feature is false or empty.
        replicas: The value of `registry.replicas`, which exceeds the pod count during `registry.scaleDown`.
        moves_back: Whether the registry's pod moves the records to SQLite before it starts.
        is_move_confirmed: Whether `store.etcd.moved` is set.
    """

    guarded: dict[str, Any]
    kubernetes_namespaces: list[str]
    replicas: int
    is_replicated: bool
    tls_secret: str
    keys_secret: str
    keys_key: str
    etcd_endpoints: list[str]
    etcd_prefix: str
    moves_back: bool
    is_move_confirmed: bool

    @classmethod
    def read_record(cls, stateful_set: Mapping[str, Any]) -> Self | None:
        """Return the recorded values, or ``None`` if the StatefulSet has no usable record."""
        text = stateful_set.get("metadata", {}).get("annotations", {}).get(VALUES_ANNOTATION, "")
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError:
            return None

    @property
    def namespace_rules(self) -> NamespaceRules:
        return NamespaceRules.parse_rules(self.kubernetes_namespaces, "kubernetesNamespaces")

    @property
    def uses_etcd(self) -> bool:
        return bool(self.etcd_endpoints) and not self.moves_back


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The release that is about to be applied, as `templates/_setup.tpl` describes it.

    Attributes:
        name: The prefix of the release's object names.
        explicit: The guarded values that the user has set. Their defaults are null for this reason.
        etcd_members: The size of the bundled etcd, or 0 if it is disabled.
        volumes: The `persistence` values of each component whose claims the chart creates.
        tls_secret: The Secret to generate for the registry's certificate, if any.
        tls_names: The value of `tls.extraNames`.
        admin_secret: The Secret to generate for the administrator's password, if any.
    """

    namespace: str
    release: str
    name: str
    is_rollback: bool
    values: Values
    explicit: frozenset[str]
    etcd_members: int
    volumes: dict[str, dict[str, Any]]
    tls_secret: str
    tls_names: list[str]
    admin_secret: str
    admin_key: str
    labels: dict[str, str]

    def name_first_claim(self, component: str) -> str:
        return f"{self.name}-backups" if component == "backups" else f"data-{self.name}-{component}-0"

    @property
    def kubectl(self) -> str:
        return format_command(t"kubectl --namespace {self.namespace}")


def read_volume_values(claim: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `persistence` values that correspond to a claim or a claim template."""
    spec = claim["spec"]
    return {
        "accessModes": spec["accessModes"],
        "size": spec["resources"]["requests"]["storage"],
        "storageClass": spec.get("storageClassName", ""),
    }


class StatefulSet:
    """The state of a StatefulSet. Do not infer chart values from it, as other tools may have patched it."""

    def __init__(self, found: Mapping[str, Any]) -> None:
        spec, status = found["spec"], found.get("status", {})
        templates = {each["metadata"]["name"]: each for each in spec.get("volumeClaimTemplates", ())}
        self.volume = read_volume_values(templates["data"]) if "data" in templates else {}
        self.pod_count: int = spec["replicas"]
        self.is_ready = bool(status.get("readyReplicas"))
        self.is_rolled_out: bool = status.get("currentRevision") == status.get("updateRevision")
        self.has_import = any(
            each["name"] == "import" for each in spec["template"]["spec"].get("volumes", ())
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class Cluster:
    """The state of the cluster before the change.

    Attributes:
        recorded: The running release's values. The previous release does not record them.
        has_snapshot_secret: Whether the snapshot Secret exists, which the previous release creates for a
            single registry without a volume.
        has_classless_volume: Whether an administrator has created a volume for a claim without a class.
        namespace_users: The objects that use Rollbook. They are listed only if the namespace rules change.
    """

    recorded: Values | None = None
    stateful_sets: Mapping[str, StatefulSet] = dataclasses.field(default_factory=dict)
    claims: Mapping[str, Mapping[str, Any]] = dataclasses.field(default_factory=dict)
    has_snapshot_secret: bool = False
    encryption_keys: bytes = b""
    default_classes: Collection[str] = ()
    has_classless_volume: bool = False
    namespace_users: Collection[NamespaceUser] = ()

    @property
    def registry(self) -> StatefulSet | None:
        return self.stateful_sets.get("registry")

    @property
    def etcd_members(self) -> int:
        return self.stateful_sets["etcd"].pod_count if "etcd" in self.stateful_sets else 0

    def is_bound(self, claim: str) -> bool:
        return claim in self.claims and bool(self.claims[claim]["spec"].get("volumeName"))


class Obstacle(NamedTuple):
    """A problem that blocks the release. ``keep`` contains the chart values that avoid it, by path."""

    text: str
    keep: Mapping[str, object] = {}

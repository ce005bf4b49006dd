"""The responses of the timeline, and of the search for changes that may have caused a failure."""

from typing import Final

import msgspec

from rollbook.model.configs import FORMAL, ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook.phrases import gettext_noop
from rollbook_common.api.failures import Failure

CONFIG: Final = "config"
ROLLOUT: Final = "rollout"
SERVICE: Final = "service"
ADMIN: Final = "admin"
KINDS: Final = (CONFIG, ROLLOUT, SERVICE, ADMIN)

# Additional values for the `kind` of a `Horizon`.
HISTORY: Final = "history"
PEOPLE: Final = "people"
PROGRAMS: Final = "programs"
OUTAGE: Final = "outage"

ROLLED_OUT: Final = "rolled_out"
RESTARTED: Final = "restarted"
ROLLOUT_UNDONE: Final = "rollout_undone"
PODS_FAILING: Final = "pods_failing"
OUTAGE_STARTED: Final = "outage_started"
OUTAGE_ENDED: Final = "outage_ended"
PROPOSAL_ACTIONS: Final = ("proposed", "proposal_closed")

SUSPECT_SECONDS: Final = 30 * 60
"""The length of the period before a failure in which even a cleared change is a suspect."""

ANNOTATION: Final = "annotation "
LABEL: Final = "label "
RESTART_ANNOTATION: Final = ANNOTATION + "kubectl.kubernetes.io/restartedAt"


class FieldChange(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The `old` and `new` values of a field, or the items that were `added` to and `removed` from a list.

    An empty value means that the field was unset. A field that can contain secrets has no values.
    """

    field: str
    old: str = ""
    new: str = ""
    added: str = ""
    removed: str = ""


class TimelineEntry(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A change or an event. `kind` is `config`, `rollout`, `service`, or `admin`. `at` is a Unix timestamp.

    For a configuration, `name` is the data ID, and `action` is `published`, `deleted`, `rolled_back`,
    `proposed`, or `proposal_closed`. `syntax_error` is set if the change left content that does not parse.
    `is_removed` is true if the version no longer exists. After a restore, another one can have its number.

    A rollout is a new revision of a `workload`, such as `deployment/orders`. `name` is its service,
    and `action` is `rolled_out`, `restarted`, or `rollout_undone`. Only the images that differ are listed.
    `differences` names the other parts of the pods that differ, such as `env` or `annotation
    checksum/config`.

    For a service, `action` is `offline`, `online`, `split_changed`, `split_removed`, `pods_failing`,
    `outage_started` (with a `reason`), `outage_ended`, `outage_dismissed`, or the reason of an event, and
    `instance` is the key of the affected instance.

    An `admin` entry concerns the user, role, or namespace that `name` identifies, or a restore.

    The `author` of a rollout is the tool that deployed it. `via_operator_pod` is true if someone used the
    operator's identity, for example by running `kubectl exec` in its pod.
    """

    at: float
    kind: str
    namespace: str
    group: str
    name: str
    action: str
    author: str = ""
    note: str = ""
    version: int = 0
    restored_version: int = 0
    gray: str = FORMAL
    instance: str = ""
    syntax_error: str = ""
    workload: str = ""
    images: tuple[str, ...] = ()
    previous_images: tuple[str, ...] = ()
    differences: tuple[str, ...] = ()
    changes: tuple[FieldChange, ...] = ()
    reason: str = ""
    via_operator_pod: bool = False
    is_removed: bool = False

    @property
    def changes_only_metadata(self) -> bool:
        """Whether a rollout has merely restarted the pods, which then read their ConfigMaps and Secrets."""
        # Rollbook's own annotations configure the sidecar, so they can break a pod directly.
        is_inert = all(
            n.startswith((ANNOTATION, LABEL)) and "rollbook.io/" not in n for n in self.differences
        )
        return self.action == RESTARTED or (bool(self.differences) and is_inert and not self.images)

    @property
    def config(self) -> ConfigKey:
        return ConfigKey(self.namespace, self.group, self.name)

    @property
    def service(self) -> ServiceKey:
        return ServiceKey(self.namespace, self.group, self.name)


class TimelineRow(msgspec.Struct, kw_only=True):
    """A single entry or a burst of related entries, newest first. `actions` counts the entries by action."""

    entries: list[TimelineEntry]
    actions: dict[str, int]


class Horizon(msgspec.Struct, frozen=True, kw_only=True):
    """The time before which entries of one `kind` may be missing.

    `history` covers all changes, rollouts, and outages. `people`, `programs`, `rollout`, and `outage` each
    cover a part of the history that has reached its size limit. `service` covers the other instance events,
    and `config` covers the data about which configurations a service uses. If `name` is set, the horizon
    applies only to that service.
    """

    kind: str
    since: float
    name: str = ""


class Timeline(msgspec.Struct, kw_only=True):
    """One page of the timeline, newest first. To fetch the next page, pass `next` as `until`.

    `next` is empty on the last page. `silent_replicas` lists the replicas that did not respond when asked
    about rollouts, or about the configurations that the selected service uses.
    """

    rows: list[TimelineRow] = []
    next: str = ""
    horizons: list[Horizon] = []
    silent_replicas: list[int] = []


class EarlierVersion(msgspec.Struct, frozen=True, kw_only=True):
    """A version of a configuration that was current for `seconds`.

    `has_started` is true if a container of the service is known to have started with it and stayed ready.
    `is_broken` is true if it has a syntax error, and `is_undone` if it has been rolled back.
    """

    version: int
    seconds: float
    has_started: bool = False
    is_broken: bool = False
    is_undone: bool = False

    @property
    def facts(self) -> list[str]:
        facts = {
            gettext_noop("pods started with it"): self.has_started,
            gettext_noop("syntax error"): self.is_broken,
            gettext_noop("already rolled back"): self.is_undone,
        }
        return [text for text, is_true in facts.items() if is_true]


class Suspect(msgspec.Struct, kw_only=True):
    """A rollout or a configuration change that may have made a service fail.

    For a configuration, `previous_version` is the next of the `earlier_versions` to try, or 0 if none is
    left. If `managed_by` names a ConfigMap or a bridge, the content must be restored there. For a rollout,
    `working_revision` is the hash of the last revision that was cleared. It ran `working_images` and was
    known to work at `worked_at`. `command` restores that revision. There is no command if Kubernetes has
    deleted the revision, or if another tool, which `managed_by` names, may control the workload.

    `is_cleared` is true if a container of the service has started with the change and stayed ready for a
    minute, and null if that is unknown. `is_current` is false if another change has followed, and `is_undone`
    is true if the change was rolled back. `reached_healthy` is true if it also reached a service that is
    still healthy. `awaits_restart` is true if only containers that started before the rollback have crashed.
    """

    change: TimelineEntry
    previous_version: int
    is_current: bool
    is_undone: bool
    reached_healthy: bool = False
    managed_by: str = ""
    command: str = ""
    working_revision: str = ""
    is_cleared: bool | None = None
    working_images: tuple[str, ...] = ()
    worked_at: float = 0.0
    earlier_versions: list[EarlierVersion] = []
    awaits_restart: bool = False

    @property
    def is_untested(self) -> bool:
        return self.is_cleared is False and not self.is_undone


class Suspects(msgspec.Struct, kw_only=True):
    """The changes that may have caused a `failure`, most likely first. They are leads, not proven causes.

    The list has at most one entry for each configuration and revision, and is empty if the service is not
    failing. `failed_dependencies` lists the services that it calls, directly or indirectly, and that began to
    fail first, starting with the earliest. `latest_changes` is set even if the service is not failing.
    If the service cannot serve calls because of overrides, `offline_instances` and `zero_weight_instances`
    list up to five of the overridden instances.
    `instance_failed_at` is the last time at which any instance was seen to be failing.

    The lists can lack changes from before `recorded_since`, which is usually the last restart, and changes
    whose clients were connected to one of the `silent_replicas`.
    """

    suspects: list[Suspect] = []
    recorded_since: float = 0.0
    silent_replicas: list[int] = []
    failure: Failure | None = None
    failed_dependencies: list[Failure] = []
    latest_changes: list[Suspect] = []
    offline_instances: list[str] = []
    zero_weight_instances: list[str] = []
    instance_failed_at: float = 0.0

    @property
    def is_overridden(self) -> bool:
        return bool(self.offline_instances or self.zero_weight_instances)

    @property
    def main_suspect(self) -> Suspect | None:
        """The most likely cause among the changes that have been neither cleared nor undone.

        A plain restart is never the main suspect, because it only exposes another change.
        """
        leads = (
            s for s in self.suspects if not (s.is_cleared or s.is_undone or s.change.action == RESTARTED)
        )
        return None if self.is_overridden else next(leads, None)

    @property
    def awaits_restart(self) -> bool:
        return any(each.awaits_restart for each in self.suspects)

    def needs_remedy(self, latest: Suspect) -> bool:
        """Whether to offer a rollback of one of the `latest_changes`, although the service is not failing."""
        if self.failure or latest.is_undone or latest.change.kind != CONFIG:
            return False
        if latest.change.gray == FORMAL and not latest.previous_version:
            return False
        if latest.is_cleared and latest.change.restored_version:
            return False  # The rollback has worked, even if an older container crashed after it.
        is_risky = latest.is_untested and not latest.change.restored_version
        return is_risky or self.instance_failed_at > latest.change.at

    @property
    def is_ambiguous(self) -> bool:
        """Whether several workloads or configurations are untested, so that any of them can be the cause."""
        return len({s.change.workload or s.change.config for s in self.suspects if s.is_untested}) > 1

"""Response bodies of the configuration API, shared by the registry and its clients.

The compatibility rules in :mod:`rollbook_common.api.responses` also apply to these types.
"""

from typing import Final

import msgspec

HEALTHY: Final = "healthy"
UNHEALTHY: Final = "unhealthy"
TERMINATING: Final = "terminating"

HEALTH_EVIDENCE: Final = "health"
ADDRESS_EVIDENCE: Final = "address"
CONNECTION_EVIDENCE: Final = "connection"
EVIDENCE_KINDS: Final = (HEALTH_EVIDENCE, ADDRESS_EVIDENCE, CONNECTION_EVIDENCE)
"""The values of `ListeningClient.evidence`, with the strongest first."""

ROLLOUT_RUNNING: Final = "running"
ROLLOUT_FAILED: Final = "failed"


class RolloutStatus(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The staged rollout that keeps a configuration from having the content of its ConfigMap.

    `state` is `running` or `failed`, and `revision` identifies the change to the ConfigMap. `percent` is the
    latest step, or 0 if no client has received the content. `detail` gives the reason for a failure.
    """

    state: str
    revision: str
    percent: float = 0.0
    detail: str = ""

    def describe(self) -> str:
        step = f"at step {self.percent:g}%" if self.percent else "before the first step"
        return f"{self.state} {step}: {self.detail}" if self.detail else f"{self.state} {step}"


class ConfigInfo(msgspec.Struct, kw_only=True):
    """The attributes of one version of a configuration, without its content.

    `version` increases with each change. `md5` is empty if the version is a deletion. `source` names the
    ConfigMap or remote registry that manages the configuration, if any. `note` is the author's description of
    the change. `restored_version` is the version that a rollback restored, or 0. `proposed_by` is the author
    of the proposal that `changed_by` published, if any. `rollout` is set while the configuration differs from
    its ConfigMap because of a staged rollout. `is_fix` is true if a rollout of this version began while most
    clients were failing. Timestamps are in Unix seconds.
    """

    namespace: str
    group: str
    data_id: str
    version: int
    md5: str
    size: int
    type: str
    description: str
    tags: tuple[str, ...]
    app: str
    use: str
    effect: str
    schema: str
    source: str
    created_at: float
    created_by: str
    changed_at: float
    changed_by: str
    changed_ip: str
    note: str = ""
    restored_version: int = 0
    proposed_by: str = ""
    is_fix: bool = False
    rollout: RolloutStatus | None = None


class ConfigPage(msgspec.Struct, kw_only=True):
    """One page of configurations, sorted by namespace, group, and data ID.

    To fetch the next page, pass `next` as the `after` parameter. `next` is empty on the last page.
    """

    total: int
    next: str
    configs: list[ConfigInfo]


class ConfigHistory(msgspec.Struct, kw_only=True):
    """The current and earlier versions of a configuration, newest first."""

    versions: list[ConfigInfo]


class GrayVersion(msgspec.Struct, kw_only=True):
    """A gray release, which is served to clients that match `ips`, `clients` (by ID), or `tag`."""

    gray: str
    ips: list[str]
    tag: str
    version: ConfigInfo
    clients: list[str] = []

    @property
    def targets(self) -> list[str]:
        return self.ips + self.clients

    @property
    def recipients(self) -> str:
        return f"tag {self.tag}" if self.tag else ", ".join(self.targets)


class GrayVersions(msgspec.Struct, kw_only=True):
    """A configuration's gray releases, in order of precedence. A client receives the first match."""

    gray: list[GrayVersion]


class ProposalInfo(msgspec.Struct, kw_only=True):
    """A pending proposal, without its content.

    `base_version` is the number of the regular version that the proposal is based on, and `current_version`
    is its number now. Both are 0 if there is no regular version. If they differ, publishing the proposal
    would undo the changes in between. `proposed_at` is in Unix seconds. The attributes, such as `type`, are
    those that the configuration will have once the proposal is published.
    """

    namespace: str
    group: str
    data_id: str
    md5: str
    size: int
    type: str
    note: str
    proposed_by: str
    proposed_at: float
    base_version: int
    current_version: int
    description: str = ""
    tags: tuple[str, ...] = ()
    app: str = ""


class Proposal(ProposalInfo, kw_only=True):
    """A pending proposal with its content, and a unified `diff` against the current regular version.

    `etag` changes whenever the proposal or the regular version changes. Publishing requires it in `If-Match`.
    """

    content: str
    diff: str
    etag: str
    encrypted_data_key: str = ""

    def __repr__(self) -> str:
        return f"Proposal({self.data_id})"  # Content may be secret.


class ProposalList(msgspec.Struct, kw_only=True):
    """Pending proposals, sorted by namespace, group, and data ID."""

    proposals: list[ProposalInfo]


class ListeningClient(msgspec.Struct, kw_only=True):
    """A client that is watching a configuration.

    `md5` identifies the content that the client has confirmed, and `since` is the time of that confirmation.
    `gray` names the gray release that applies to the client, or is `formal` for the regular version.

    `current` says whether the client has received the current content, and `state` says whether that content
    has also reached the application. `state` is `delivered` or `outdated`, or for a sidecar that mounts the
    configuration as a file, `write_pending`, `write_failed`, `reload_pending`, `reload_failed`, or
    `file_kept`. `reason` is the sidecar's explanation, if it gave one.

    `id` selects this client in a gray release, regardless of its address. It is empty for clients that can
    be selected only by address, such as Nacos clients that do not connect through a sidecar. `protocol` is
    `read` for a pod that has read the configuration but is not watching it. Such a pod is listed only if it
    keeps restarting or has read the gray release `beta`, and the totals do not include it.

    `health` is `unhealthy` if the client's pod is not ready or any of its instances is unhealthy,
    `terminating` if its pod is being deleted, empty if nothing is known, and otherwise `healthy`.
    `healthy_instances` counts the healthy instances, `restarts` counts the container restarts if the operator
    reports them, and `failed_ago` is the number of seconds since the last failure that the registry
    remembers.

    `evidence` says what `health` is based on. It is `health` for the client's own pod or instances, `address`
    for instances at its address that may belong to another application, and `connection` if nothing shows
    whether the application works. `may_be_unread` is true if a sidecar receives the content without
    reloading the application. `is_new` is true if the client's pod started with the content of the gray
    release. `check_time` is the number of seconds that a sidecar needs to detect a failure, and `silent_for`
    is the number of seconds since a session's last message. `services` names the services to which the client
    seems to belong, if you can read them. `is_private` is true if the client's machine has only private
    instances.
    """

    name: str
    ip: str
    protocol: str
    replica: int
    gray: str
    md5: str
    since: float
    current: bool
    state: str = ""
    reason: str = ""
    health: str | None = None
    healthy_instances: int = 0
    failed_ago: float | None = None
    id: str = ""
    restarts: int | None = None
    evidence: str = CONNECTION_EVIDENCE
    may_be_unread: bool = False
    is_new: bool = False
    check_time: float = 0.0
    silent_for: float = 0.0
    services: list[str] = []
    is_private: bool = False


class VersionClients(msgspec.Struct, kw_only=True):
    """Client counts for one gray release, or for the regular version (`formal`).

    `total` counts the clients that this version applies to, `current` counts how many of them have
    received it, and `delivered` counts how many of those are in the state `delivered`.
    """

    gray: str
    total: int
    current: int
    delivered: int | None = None


class ConfigClients(msgspec.Struct, kw_only=True):
    """The clients that are watching a configuration, with the up-to-date clients listed last.

    `total` counts all clients, `current` counts the clients that have received the current content, and
    `delivered` counts the clients in the state `delivered`. `silent_replicas` lists the replicas that did not
    respond, whose clients are missing from the result.

    `terminated_ago` contains the number of seconds since a pod began to terminate, for each address or client
    ID where this happened recently. `disconnects` lists the Unix times at which the clients of the `beta`
    release lost their connections, by client ID or else by address. `recorded_since` is the latest time at
    which a replica began to record them. `last_left_at` is the Unix time at which any client last stopped
    watching, or 0.
    """

    version: int
    md5: str
    total: int
    current: int
    versions: list[VersionClients]
    silent_replicas: list[int]
    clients: list[ListeningClient]
    delivered: int
    terminated_ago: dict[str, float] | None = None
    disconnects: dict[str, list[float]] | None = None
    recorded_since: float = 0.0
    last_left_at: float = 0.0


class DeliveryProblem(msgspec.Struct, frozen=True, kw_only=True):
    """The most urgent reason why a pod's application does not have a configuration. `pod` is a UID."""

    pod: str
    config: str
    state: str
    reason: str


class PodDeliveries(msgspec.Struct, frozen=True, kw_only=True):
    """The connected pods that mount configurations as files, identified by UID.

    `problems` lists up to 1,000 pods per replica that have a failed or late delivery. `pending` lists the
    remaining pods that are not up to date. `silent_replicas` lists the replicas that did not respond.
    `other_problems` is like `problems`, but for sidecars that are not identified as a pod. `missing_configs`
    lists the watched configurations that do not exist. Only replicas exchange that field.
    """

    delivered: list[str] = []
    pending: list[str] = []
    problems: list[DeliveryProblem] = []
    other_problems: list[DeliveryProblem] = []
    silent_replicas: list[int] = []
    missing_configs: list[str] | msgspec.UnsetType = msgspec.UNSET

"""Response bodies of the configuration API, shared by the registry and its clients.

The compatibility rules in :mod:`rollbook_common.api.responses` also apply to these types.
"""

from __future__ import annotations

import msgspec


class ConfigInfo(msgspec.Struct, kw_only=True):
    """The attributes of one version of a configuration, without its content.

    `version` increases with each change. `md5` is empty if the version is a deletion. `source` names the
    ConfigMap or remote registry that manages the configuration, if any. `note` is the author's description of
    the change. `restored_version` is the version that a rollback restored, or 0. Timestamps are in Unix
    seconds.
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


class ListeningClient(msgspec.Struct, kw_only=True):
    """A client that is watching a configuration.

    `md5` identifies the content that the client has confirmed, and `since` is the time of that confirmation.
    `gray` names the gray release that applies to the client, or is `formal` for the regular version.

    `current` says whether the client has received the current content, and `state` says whether that content
    has also reached the application. `state` is `delivered` or `outdated`, or for a sidecar that mounts the
    configuration as a file, `write_pending`, `write_failed`, `reload_pending`, `reload_failed`, or
    `file_kept`. `reason` is the sidecar's explanation, if it gave one.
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
    """

    version: int
    md5: str
    total: int
    current: int
    versions: list[VersionClients]
    silent_replicas: list[int]
    clients: list[ListeningClient]
    delivered: int | None = None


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
    `other_problems` is like `problems`, but for sidecars that are not identified as a pod.
    """

    delivered: list[str] = []
    pending: list[str] = []
    problems: list[DeliveryProblem] = []
    other_problems: list[DeliveryProblem] = []
    silent_replicas: list[int] = []

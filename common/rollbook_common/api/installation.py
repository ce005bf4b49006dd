"""The response of ``GET /installation``, which reports security gaps and the state of the stored data."""

import msgspec


class SecurityCheck(msgspec.Struct, kw_only=True, frozen=True):
    """One way in which an installation can be exposed.

    Attributes:
        is_open: Whether the gap is open, or null if the registry cannot tell or the client may not know.
        risk: What can happen while the gap is open.
        remedy: The chart value and the flag that close the gap.
    """

    name: str
    is_open: bool | None
    risk: str
    remedy: str


class EtcdQuorum(msgspec.Struct, kw_only=True, frozen=True):
    """The health of etcd's voting members. Learners do not count.

    Attributes:
        voters: The number of voting members, or 0 if no member provided the member list.
        healthy: The number of voting members that respond and have a leader.
        unknown: The number of voting members that may be healthy, but that no configured endpoint leads to.
    """

    voters: int = 0
    healthy: int = 0
    unknown: int = 0


class BackupStatus(msgspec.Struct, kw_only=True, frozen=True):
    """The state of the scheduled backups.

    Attributes:
        interval: The number of seconds between backups.
        last_success: The Unix time of the newest validated backup, or 0 if there is none.
        keys: The number of kept backups that each encryption key protects. The ID `none` stands for
            plaintext.
        failure: Why the last attempt failed. Empty if it succeeded.
        installation: The installation ID in the newest validated backup. It is empty if that backup has no
            ID, and null if there is no backup with user data.
        kept: The backups that are kept out of the rotation, because many of their records have disappeared.
    """

    interval: float
    last_success: float = 0.0
    keys: dict[str, int] = {}
    failure: str = ""
    installation: str | None = None
    kept: list[str] = []


class SidecarCounts(msgspec.Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The sidecars that are connected to one replica.

    Attributes:
        versions: The number of sidecars that run each of the 20 most common versions.
        unknown_version: The number of other sidecars, including any that report no valid version.
    """

    versions: dict[str, int] = {}
    unknown_version: int = 0


class InstallationReport(msgspec.Struct, kw_only=True):
    """The state of an installation, as seen by one replica.

    Attributes:
        etcd: The state of etcd's quorum, or null if the registry does not use etcd.
        damaged_count: The number of configurations whose metadata is unreadable, or whose content is missing
            or does not match its MD5 hash.
        damaged_configs: The names of up to ten of those configurations.
        unfinished_imports: The Unix start time of each import that is in progress or was interrupted.
        backups: The state of the scheduled backups, or null if there is no schedule.
        config_bytes: The size of the configurations and their history. Deleted configurations do not count,
            because they are purged when space runs out.
        max_config_bytes: The limit for that size, or 0 if configurations are disabled.
        notification_failures: Why each replica dropped its latest notification, by ordinal. A reason is empty
            if the replica did not drop it, and null if the replica did not respond.
        sidecars: The sidecars of each replica, by ordinal. A value is null if the replica did not respond.
    """

    security: list[SecurityCheck]
    etcd: EtcdQuorum | None = None
    damaged_count: int = 0
    damaged_configs: list[str] = []
    unfinished_imports: list[float] = []
    backups: BackupStatus | None = None
    config_bytes: int = 0
    max_config_bytes: int = 0
    notification_failures: dict[int, str | None] = {}
    sidecars: dict[int, SidecarCounts | None] = {}

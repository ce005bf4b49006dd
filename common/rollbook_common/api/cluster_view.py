"""Response types for ``GET /cluster``, which reports one replica's view of the cluster."""

import msgspec

from rollbook_common.api.encryption import EncryptionStatus
from rollbook_common.api.store_failures import EtcdSpace


class MemberView(msgspec.Struct, kw_only=True):
    """The state of a peer, as seen by this replica.

    Attributes:
        boot: The peer's boot ID. Empty if this replica has never heard from it.
        address: The remote address of the connection. Empty if the peer is not connected.
        heard: Whether this replica receives the peer's pings.
        linked: Whether pings arrive in both directions.
        behind: The number of this replica's writes that the peer was missing at its last ping.
        unsent: The number of bytes queued for the peer.
        store_failure: Why the peer cannot use etcd. Empty if it can.
        is_outdated: Whether the peer rejects clients because of a problem with its store.
        why: The reason code for that problem, such as ``wrong_store``, or ``leaving`` while the peer is
            handing over its clients.
    """

    ordinal: int
    boot: str
    address: str
    heard: bool
    linked: bool
    rank: str
    behind: int
    unsent: int
    store_failure: str = ""
    is_outdated: bool = False
    why: str = ""


class StreamView(msgspec.Struct, kw_only=True):
    """This replica's copy of the leases that one replica owns.

    Attributes:
        seq: The sequence number of the last write.
        digest: A hexadecimal digest of the leases.
        complete: Whether the copy is complete.
        orphaned: Seconds since the owning replica was lost, or null while it is alive.
    """

    boot: str
    seq: int
    leases: int
    digest: str
    complete: bool
    orphaned: float | None


class ClusterView(msgspec.Struct, kw_only=True):
    """The state of the cluster, as seen by one replica.

    Attributes:
        ready: Whether this replica is serving clients.
        why: A code that explains why the replica is or is not ready.
        rank: How trustworthy this replica's catalog is.
        replicas: The number of configured replicas.
        majority: Whether this replica has a quorum, meaning that more than half of the replicas are serving.
        members: The other replicas.
        streams: Each replica's leases, by ordinal.
        visible: A hexadecimal digest of all instance lists.
        turns: The number of replication events so far, by event name.
        store_failure: Why this replica's record store is failing, such as ``disk_full``. Empty if it is
            healthy.
        store_copy_failure: Why the local copy of etcd cannot be updated. Empty if the copy is healthy or
            unused.
        etcd_space: How close etcd is to its space quota. Null if the registry does not use etcd, or if no
            member reports its status.
        encryption: The encryption of the durable records. Null if this replica has no keys file.
        certificates: The PEM certificate chain that this replica serves. Empty if TLS is disabled.
    """

    ordinal: int
    boot: str
    ready: bool
    why: str
    rank: str
    replicas: int
    majority: bool
    members: list[MemberView]
    streams: dict[int, StreamView]
    visible: str
    turns: dict[str, int]
    store_failure: str = ""
    store_copy_failure: str = ""
    etcd_space: EtcdSpace | None = None
    encryption: EncryptionStatus | None = None
    certificates: list[str] = []

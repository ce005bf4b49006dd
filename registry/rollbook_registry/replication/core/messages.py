"""The messages that replicas exchange.

Messages are encoded as MessagePack, with the message type in the field ``t``. Receivers ignore unknown types
and fields, so a new version can add both without breaking a rolling upgrade.
"""

import math
from enum import IntEnum, StrEnum
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import Problem, problem_from_validation
from rollbook.model import EntryRef
from rollbook.model.config_responses import PodDeliveries
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook.model.unknown_fields import TolerantDecoder
from rollbook_common.api.encryption import NO_KEY
from rollbook_common.api.installation import SidecarCounts
from rollbook_common.api.nacos_clients import NacosClientReport
from rollbook_common.api.rejections import RejectionReport
from rollbook_registry.configs.core.listener_reports import ListeningReport, PodHealthReport
from rollbook_registry.discovery.outage_detection import OutageState
from rollbook_registry.discovery.subscriptions.subscriber_reports import SubscriberReport
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord, Registration
from rollbook_registry.replication.client_reports import ClientReport

PROTOCOL_VERSION: Final = 1
"""Peers may be one version ahead or behind, which allows rolling upgrades and rollbacks."""

MERGE_RULES_VERSION: Final = 8
"""Version of the rules that merge entries into instance lists.

Increment it whenever the same entries would produce different lists. Replicas with different versions do not
compare their lists.
"""

PODS_ORIGIN: Final = -1
"""Pseudo-origin for pulling the terminating and fenced pods, which belong to no replica."""

encode_peer_message: Final = msgspec.msgpack.Encoder().encode


class ReplicaRank(IntEnum):
    """How trustworthy a replica's catalog is. A ready replica takes precedence over any snapshot."""

    EMPTY = 0  # starting, without a snapshot
    SAVED = 1  # starting, with a snapshot that has not been loaded yet
    PROVISIONAL = 2  # serving, but some publishers may not have reconnected yet
    READY = 3  # serving, and all publishers have had time to reconnect

    @property
    def serves(self) -> bool:
        return self >= ReplicaRank.PROVISIONAL


class RefusalReason(StrEnum):
    PROTO_TOO_OLD = "proto_too_old"
    PROTO_TOO_NEW = "proto_too_new"
    ORDINAL_TAKEN = "ordinal_taken"  # a live process with a different boot ID uses this ordinal
    WRONG_ORDINAL = "wrong_ordinal"
    OTHER_CERTIFICATE = "other_certificate"  # a third party is intercepting the TLS connection


class StreamPosition(NamedTuple):
    """A position in a stream: the origin's boot ID and the sequence number of the last write."""

    boot: str
    seq: int


class StreamDigest(NamedTuple):
    boot: str
    seq: int
    digest: int


class PeerMessage(
    msgspec.Struct,
    frozen=True,
    gc=False,
    kw_only=True,
    omit_defaults=True,
    tag_field="t",
    tag=lambda name: name.lower(),
): ...


class Hello(PeerMessage, frozen=True, kw_only=True):
    """Identifies the sender on a new connection. It is repeated until the peer's pings confirm receipt."""

    proto: int
    ordinal: int
    boot: str
    rules: int = 1
    encryption_key: str = NO_KEY


class Refusal(PeerMessage, frozen=True, kw_only=True):
    reason: RefusalReason
    detail: str = ""


class StoreReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A replica's position in etcd, and its part in the exchange that `store_lag` describes.

    `StorePosition` describes the fields up to ``installations``.

    Attributes:
        request: A random number if the sender lags and is asking for a witness, and otherwise 0.
        witnessed: The requests that the sender had received before it last reached etcd.
        is_outdated: Whether the sender is out of service because of its store.
        reason: Why the sender is out of service, as an `OutOfService` value.
        has_agreed: Whether the sender has ever seen a peer that uses the same store.
        outdated_peers: The replicas that were outdated and have not caught up, even if they have restarted.
    """

    cluster: str = ""
    revision: int = 0
    changed_at: int = 0
    failure: str = ""
    has_records: bool = False
    is_lost: bool = False
    prefix: str = ""
    is_unknown: bool = False
    installations: tuple[str, ...] = ()
    request: int = 0
    witnessed: list[int] = []
    is_outdated: bool = False
    reason: str = ""
    has_agreed: bool = False
    outdated_peers: list[int] = []


class LoadReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A replica's sessions and Nacos gRPC connections, which `client_balance` spreads evenly.

    Attributes:
        arrivals: The number of clients that have connected since the sender started.
        is_fit: Whether the sender has complete instance lists and a working store, and is not overloaded.
        is_moving: Whether the sender is waiting for clients that it has asked to reconnect.
    """

    clients: int = 0
    arrivals: int = 0
    accepts_clients: bool = False
    is_fit: bool = False
    is_moving: bool = False

    @property
    def is_handing_over(self) -> bool:
        return self.clients > 0 and not self.accepts_clients


class PeerPing(PeerMessage, frozen=True, kw_only=True, tag="ping"):
    """A periodic liveness message. It includes stream positions so that peers detect missed changes.

    Attributes:
        to: The recipient's boot ID as known to the sender. If it is wrong, the recipient sends a ``Hello``.
        hears: The replicas whose pings the sender receives.
        links: The subset of ``hears`` that also receives the sender's pings.
        streams: The sender's position in each stream.
        pods: A digest of the sender's terminating and fenced pods.
        time: The sender's hybrid time in milliseconds.
        store: The sender's position in etcd, if it has one to compare.
        overloaded_ports: The ports on which the sender has recently turned clients away.
    """

    boot: str
    to: str
    rank: ReplicaRank
    hears: list[int] = []
    links: list[int] = []
    streams: dict[int, StreamPosition] = {}
    pods: int = 0
    time: int = 0
    store: StoreReport | None = None
    load: LoadReport | None = None
    overloaded_ports: list[str] = []


class LeaseChanges(PeerMessage, frozen=True, kw_only=True, tag="change"):
    """Consecutive writes to the sender's own leases. ``seq`` is the sequence number of the last write."""

    boot: str
    seq: int
    writes: list[LeaseWrite]
    time: int = 0


class PodUpdates(PeerMessage, frozen=True, kw_only=True, tag="marks"):
    """Announces pods that have just been marked as terminating or fenced."""

    pods: list[PodRecord]


class ContentDigest(PeerMessage, frozen=True, kw_only=True, tag="digest"):
    """Digests that let replicas detect divergence (see :mod:`.divergence_repair`).

    Attributes:
        visible: A digest of all instance lists.
        calm: Whether the lists are expected to match, because no transfer is in progress and no replica is
            lost.
    """

    boot: str
    streams: dict[int, StreamDigest]
    visible: int
    calm: bool = False


class PullRequest(PeerMessage, frozen=True, kw_only=True, tag="pull"):
    """Requests an origin's writes after a position, or a full copy of its leases if ``boot`` is empty.

    Attributes:
        n: The ID of the pull, which is echoed in every part of the response.
        index: The index of the requested part.
    """

    n: int
    origin: int
    boot: str = ""
    seq: int = 0
    index: int = 0


class PullPart(PeerMessage, frozen=True, kw_only=True, tag="part"):
    """One part of the response to a :class:`PullRequest`.

    Attributes:
        seq: The sequence number of the last write in ``writes``. In a full copy, it is the stream's position
            when the first part was created.
        whole: Whether the response is a full copy. If so, a lease that appears in no part no longer exists.
        split: Whether the last lease continues in the next part.
        overtaken: Leases that other replicas have ended, mapped to the term in which they ended.
    """

    n: int
    origin: int
    index: int = 0
    boot: str = ""
    seq: int = 0
    whole: bool = False
    writes: list[LeaseWrite] = []
    split: bool = False
    overtaken: dict[LeaseId, int] = {}
    pods: list[PodRecord] = []
    last: bool = False


class Leaving(PeerMessage, frozen=True, kw_only=True, tag="leave"):
    """Announces that the sender is shutting down. Peers treat its leases as orphans immediately."""

    boot: str


class HttpHeartbeat(NamedTuple):
    lease: LeaseId
    ref: EntryRef


class ForwardedHeartbeats(PeerMessage, frozen=True, kw_only=True, tag="forward"):
    """Carries heartbeats of plain HTTP clients to the owner of their leases.

    If ``relayed`` is set, the heartbeats have already passed through an intermediate replica and must not be
    forwarded again.
    """

    beats: list[HttpHeartbeat]
    relayed: bool = False


class BarrierRequest(PeerMessage, frozen=True, kw_only=True, tag="await"):
    """Requests a :class:`BarrierReached` once the recipient's subscribers have caught up with ``streams``."""

    n: int
    streams: dict[int, StreamPosition]
    services: list[ServiceKey]
    pods: list[PodRecord] = []
    max_proxy_delay: float = math.inf


class BarrierReached(PeerMessage, frozen=True, kw_only=True, tag="reached"):
    n: int


class RemovalRequest(PeerMessage, frozen=True, kw_only=True, tag="remove"):
    """Asks a lease's origin to remove a registration. The resulting write serves as the response."""

    registration: Registration
    forced: bool = False
    released: bool = False


class RelayedMessage(PeerMessage, frozen=True, kw_only=True, tag="relay"):
    """Carries a request or response through a third replica when ``sender`` and ``to`` are not linked.

    ``data`` is the encoded message, so that the third replica preserves the fields that it does not know.
    """

    sender: int
    to: int
    data: bytes


class Question(PeerMessage, frozen=True, kw_only=True):
    """A query about the recipient's clients. Its `Answer` repeats the number ``n``."""

    n: int


class Answer(PeerMessage, frozen=True, kw_only=True):
    n: int
    report: object


class ConfigClientsRequest(Question, frozen=True, kw_only=True, tag="configclients"):
    """Asks which clients watch a configuration. The response lists at most ``limit`` clients."""

    namespace: str
    group: str
    data_id: str
    limit: int


class ConfigClientsAnswer(Answer, frozen=True, kw_only=True, tag="configreport"):
    report: ListeningReport


class DeliveriesRequest(Question, frozen=True, kw_only=True, tag="deliveries"):
    """Asks whether the pods that mount configurations have received them."""


class DeliveriesAnswer(Answer, frozen=True, kw_only=True, tag="deliveryreport"):
    report: PodDeliveries


class PodHealthRequest(Question, frozen=True, kw_only=True, tag="podhealth"):
    """Asks what the operator has reported about some pods."""

    uids: list[str]


class PodHealthAnswer(Answer, frozen=True, kw_only=True, tag="podhealthreport"):
    report: PodHealthReport


class NacosClientsRequest(Question, frozen=True, kw_only=True, tag="nacosclients"):
    """Asks which Nacos clients are set up in a way that can fail calls during a rolling update."""


class NacosClientsAnswer(Answer, frozen=True, kw_only=True, tag="nacosclientreport"):
    report: NacosClientReport


class RejectionsRequest(Question, frozen=True, kw_only=True, tag="rejections"):
    """Asks which settings have recently caused clients to be rejected."""


class RejectionsAnswer(Answer, frozen=True, kw_only=True, tag="rejectionreport"):
    report: RejectionReport


class NotifierRequest(Question, frozen=True, kw_only=True, tag="notifier"):
    """Asks why the latest notification was dropped. An empty report means that it was not dropped."""


class NotifierAnswer(Answer, frozen=True, kw_only=True, tag="notifierreport"):
    report: str
    streams: dict[int, StreamPosition] = {}  # the sender's positions, which confirm an exchange of writes


class SidecarsRequest(Question, frozen=True, kw_only=True, tag="sidecars"):
    """Asks how many sidecars of each version are connected to the receiver."""


class SidecarsAnswer(Answer, frozen=True, kw_only=True, tag="sidecarsreport"):
    report: SidecarCounts


class OutageUpdate(PeerMessage, frozen=True, kw_only=True, tag="outages"):
    """Shares the sender's outages. It is repeated for as long as there are any."""

    state: OutageState


class SubscribersRequest(Question, frozen=True, kw_only=True, tag="subscribers"):
    """Asks which clients subscribe to a service. The response lists at most ``limit`` subscribers."""

    namespace: str
    group: str
    service: str
    limit: int


class SubscribersAnswer(Answer, frozen=True, kw_only=True, tag="subscriberreport"):
    report: SubscriberReport


class ClientRequest(Question, frozen=True, kw_only=True, tag="client"):
    """Asks which configurations and services the clients at ``ip`` use. ``limit`` caps the response."""

    ip: str
    limit: int


class ClientAnswer(Answer, frozen=True, kw_only=True, tag="clientreport"):
    report: ClientReport


class UsageRequest(Question, frozen=True, kw_only=True, tag="usage"):
    """A question from the ``incidents`` package, which encodes both the question and its answer."""

    question: msgspec.Raw


class UsageAnswer(Answer, frozen=True, kw_only=True, tag="usagereport"):
    report: msgspec.Raw


AnyPeerMessage = (
    Hello
    | Refusal
    | PeerPing
    | LeaseChanges
    | PodUpdates
    | ContentDigest
    | PullRequest
    | PullPart
    | Leaving
    | ForwardedHeartbeats
    | BarrierRequest
    | BarrierReached
    | RemovalRequest
    | RelayedMessage
    | ConfigClientsRequest
    | ConfigClientsAnswer
    | DeliveriesRequest
    | DeliveriesAnswer
    | PodHealthRequest
    | PodHealthAnswer
    | NacosClientsRequest
    | NacosClientsAnswer
    | RejectionsRequest
    | RejectionsAnswer
    | NotifierRequest
    | NotifierAnswer
    | SidecarsRequest
    | SidecarsAnswer
    | OutageUpdate
    | SubscribersRequest
    | SubscribersAnswer
    | ClientRequest
    | ClientAnswer
    | UsageRequest
    | UsageAnswer
)


class _MessageType(msgspec.Struct):
    t: str


MESSAGE_TYPES: Final = frozenset({str(t.__struct_config__.tag) for t in AnyPeerMessage.__args__})
_decoder: Final[TolerantDecoder[AnyPeerMessage]] = TolerantDecoder(AnyPeerMessage)  # type: ignore[arg-type]  # mypy does not accept a union as a type
_type_decoder: Final = msgspec.msgpack.Decoder(_MessageType)


def decode_peer_message(data: bytes) -> AnyPeerMessage | None:
    """Decode a message, or return ``None`` if its type is unknown.

    Raises:
        Problem: 400 ``bad_frame`` if the message is malformed.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        try:
            if _type_decoder.decode(data).t not in MESSAGE_TYPES:
                return None
        except msgspec.DecodeError:
            pass
        if isinstance(error, msgspec.DecodeError):
            problem = problem_from_validation(error)
            raise Problem(
                "bad_frame", problem.detail, field=problem.field, accepted=problem.accepted
            ) from None
        raise Problem("bad_frame", "the message is nested too deeply", field="frame") from None

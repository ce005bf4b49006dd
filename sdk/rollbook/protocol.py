"""The session protocol between clients and the registry, with one struct per message type.

A session is a WebSocket connection to ``GET /session`` on port 8848 or 7848. The subprotocol selects the
encoding, either ``rollbook.v1.msgpack`` or ``rollbook.v1.json``. A typical session looks like this::

    client                                  registry
    attach{lease, term} ------------------>
                       <------------------- attached{boot, term, resumed, settled, ...}
    register{id, entries} ---------------->
                       <------------------- done{id, term}
    beat{term} --------------------------->                 (no response on success)
    subscribe{id, service, revision, digest}
                       <------------------- snapshot{...} or current{...}
                       <------------------- delta{...}
    ack{service, revision} --------------->
    release{id} -------------------------->

`ClientFrame` lists the messages that a client sends, and `RegistryFrame` lists those that it receives. The
registry confirms ``register``, ``deregister``, ``release`` and ``barrier`` with a ``done`` message.

When the registry rejects a request, it responds with a ``refused`` message that carries the request's ``id``.
The registry rejects unknown fields, whereas clients ignore them to stay compatible with newer registries.

Sessions use WebSocket because it needs only one connection, works through proxies, and has client libraries
in every language. Pings are ordinary messages rather than control frames, so that any client can send them.
"""

from collections.abc import Callable
from typing import Any, Final, Literal

import msgspec

from rollbook.errors import Problem, ProblemDetails, problem_from_validation
from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, InstanceKey, ServiceKey
from rollbook.model.proxy_settings import DEFAULT_PROXY_SETTINGS, ProxySettings

MSGPACK_SUBPROTOCOL: Final = "rollbook.v1.msgpack"
JSON_SUBPROTOCOL: Final = "rollbook.v1.json"
SUBPROTOCOLS: Final = (MSGPACK_SUBPROTOCOL, JSON_SUBPROTOCOL)

FOLLOWS_SPLITS_HEADER: Final = "X-Rollbook-Follows-Splits"
"""Announces in the handshake, as ``true`` or ``false``, whether the client applies traffic splits."""

BOOT_HEADER: Final = "X-Rollbook-Boot"
"""Carries the replica's boot ID in the handshake response, so that a client can verify an HTTP port.

To check that a port belongs to the same installation, call ``GET /cluster`` on it and look for the ID in the
``boot`` fields of the response.
"""

NAMESPACE_HEADER: Final = "X-Rollbook-Pod-Namespace"
"""Carries a pod's Kubernetes namespace in the handshake, and its Rollbook namespace in the response."""

CLIENT_HEADER: Final = "X-Rollbook-Client"
"""Describes the client in the handshake, in the format of a URL query. Unknown fields are ignored.

The fields are listed in ``docs/reference/session-protocol.md``.
"""

MAX_FOUND_SERVICES: Final = 512
"""The maximum number of services in one `Find` message."""

SessionKind = Literal["session", "operator"]


class Frame(
    msgspec.Struct,
    frozen=True,
    gc=False,
    kw_only=True,
    omit_defaults=True,
    forbid_unknown_fields=True,
    tag_field="type",
    tag=str.lower,
):
    """Base class for messages. Do not rename subclasses: the lowercase name is the ``type`` on the wire."""


class ServiceFrame(Frame, frozen=True, kw_only=True):
    service: str
    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP

    @property
    def service_key(self) -> ServiceKey:
        return ServiceKey(self.namespace, self.group, self.service)


class Attach(Frame, frozen=True, kw_only=True):
    """Attaches the session to a lease. Required before ``register`` and ``beat``, but not to subscribe.

    Attributes:
        lease: Lease ID, which each client process generates randomly.
        term: Highest term that the client has seen, initially 0.
        kind: Session type. The operator's entries are merged differently and expire later.
        epoch: For the operator, the number of leader transitions of its Kubernetes Lease. The registry
            rejects an epoch that is lower than the highest it has seen.
    """

    lease: str
    term: int = 0
    kind: SessionKind = "session"
    epoch: int = 0


class Register(Frame, frozen=True, kw_only=True):
    """Registers or updates entries. If one of them is rejected, none is registered.

    Subscribers can see a registration of more than 500 entries as several changes. The session's later
    messages wait until it is complete.
    """

    id: int
    entries: list[Entry]


class Deregister(Frame, frozen=True, kw_only=True):
    """Removes entries from the lease. Unknown entries are ignored."""

    id: int
    entries: list[EntryRef]


class Beat(Frame, frozen=True, kw_only=True):
    """A heartbeat that covers all entries of the lease.

    Attributes:
        term: Term from the ``attached`` message. If it is outdated, the registry responds with
            ``leaseended``.
        down: Entries whose application is unhealthy.
        entries: Entries to register if the registry does not have them. No confirmation is sent.
        failure: Why the health check of the ``down`` entries failed.
        closed_ports: Ports of ``down`` entries on which nothing listens. While a port is in this list, its
            pod's readiness probe cannot make it healthy.
    """

    term: int
    down: list[EntryRef] = []
    entries: list[Entry] = []
    failure: str = ""
    closed_ports: list[int] = []


def describe_closed_port(port: int) -> str:
    return f"nothing is listening on port {port}"


class Release(Frame, frozen=True, kw_only=True):
    """Ends the lease and removes its entries."""

    id: int


class Subscribe(ServiceFrame, frozen=True, kw_only=True):
    """Subscribes to a service's instance list.

    Attributes:
        revision: Revision of the client's cached list, if any.
        digest: Digest of the cached list. If it matches, the registry responds with ``current`` instead of a
            snapshot.
        named: If false, the request only verifies a list received through a pattern, without subscribing by
            name. The registry responds with ``vanished`` if no pattern subscription covers the service
            anymore.
    """

    id: int
    revision: str = ""
    digest: str = ""
    named: bool = True


class Unsubscribe(ServiceFrame, frozen=True, kw_only=True):
    """Ends a subscription by name, if there is one. Updates continue if the service matches a pattern."""


class HeldList(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """An instance list that the client has already cached through a pattern subscription."""

    service: str
    group: str = DEFAULT_GROUP
    revision: str = ""
    digest: str = ""


class PatternFrame(Frame, frozen=True, kw_only=True):
    pattern: str
    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP


class Follow(PatternFrame, frozen=True, kw_only=True):
    """Subscribes to all current and future services that match a pattern.

    After a reconnect, ``held`` names the lists that the client has cached through the pattern, and the
    registry responds with ``current`` for each one that is up to date. ``held`` is limited to
    :data:`MAX_HELD_PER_FRAME` (1,000) lists. To report more, send several messages for the same pattern.
    """

    id: int
    held: list[HeldList] = []


class Unfollow(PatternFrame, frozen=True, kw_only=True):
    """Ends a pattern subscription. Services subscribed to by name or by another pattern are kept."""


class Ack(ServiceFrame, frozen=True, kw_only=True):
    """Acknowledges that the client has applied a revision of an instance list."""

    revision: str


class Ping(Frame, frozen=True, kw_only=True):
    """Checks the connection. The registry responds with a ``pong`` that contains the same ``n``."""

    n: int = 0


class Barrier(Frame, frozen=True, kw_only=True):
    """Waits until the current subscribers of the given services have acknowledged every change so far.

    The barrier also covers the services of the client's pod.

    Attributes:
        services: Services as (namespace, group, service) tuples.
        timeout: Seconds to wait before the registry responds with ``complete: false``.
        pod: UID of a pod whose application registers itself. The barrier also covers those instances. Only
            the operator and sidecars set this field.
        pod_state: State that those instances must be in. If they are not, the registry responds immediately
            with ``complete: false`` and their actual state.
    """

    id: int
    services: list[tuple[str, str, str]]
    timeout: float = 10.0
    pod: str = ""
    pod_state: str = ""


class Find(Frame, frozen=True, kw_only=True):
    """Looks up the exact names of up to 512 services, ignoring case.

    The ``done`` response lists the services that exist and that the client can read. During initial sync, it
    has ``complete: false``. Its ``parents`` are the requested names below which DNS has such a service,
    because the name is that service's group or the end of its dotted name.

    Attributes:
        services: Services as (namespace, group, service) tuples. If there is only one, the namespace ``*``
            finds it in every namespace.
    """

    id: int
    services: list[tuple[str, str, str]]


class Close(Frame, frozen=True, kw_only=True):
    """Sent by the operator when pods are terminating.

    The registry removes the pods' entries and rejects their heartbeats.
    """

    id: int
    uids: list[str]


class GonePod(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """A pod that is confirmed to be gone.

    Attributes:
        ips: IP addresses that the pod no longer serves. Empty for a pod that used the host network.
    """

    uid: str
    ips: list[str] = []


class Fence(Frame, frozen=True, kw_only=True):
    """Sent by the operator when pods are gone. The registry rejects further requests on their behalf."""

    id: int
    pods: list[GonePod]


class PodProblem(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """A problem that occurred ``at`` a Unix time.

    It counts as a failure between ``fails_from`` and ``fails_until``, where 0 means that there is no bound.
    For a crash, ``started_at`` is when the container that exited had started.
    """

    kind: str
    at: float
    detail: str = ""
    fails_from: float = 0.0
    fails_until: float = 0.0
    started_at: float = 0.0

    def is_failure(self, now: float) -> bool:
        return now >= self.fails_from and not 0 < self.fails_until <= now


class PodDetails(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The facts about a pod from which the registry derives rollouts and failures.

    Attributes:
        namespace: The Kubernetes namespace.
        workload: The pod's controller as kubectl names it, such as ``deployment/orders``.
        revision: The hash by which the controller identifies the pod's template.
        template: Hashes of the parts of the pod's template, in the form ``name=hash,name=hash``.
        image_ids: A hash of the digests of the images, once all of them have been pulled.
        created_at: The Unix time at which the pod was created, or was updated in place to its revision.
        ready_at: The Unix time at which the application became ready, or 0 if it is not ready.
        started_at: The Unix time at which the application's running container started.
        never_ran: Whether the pod is stuck or waiting at a step that no configuration can affect.
        managed_by: The workload's controller, or the last tool other than kubectl that wrote its template.
        can_undo: Whether the operator has seen that only kubectl writes the workload's template.
        stored_revisions: The revisions that Kubernetes still stores, separated by spaces, if they are known.
    """

    namespace: str
    name: str
    rollbook_namespace: str
    workload: str
    revision: str = ""
    template: str = ""
    images: tuple[str, ...] = ()
    image_ids: str = ""
    created_at: float = 0.0
    ready_at: float = 0.0
    problem: PodProblem | None = None
    started_at: float = 0.0
    never_ran: bool = False
    managed_by: str = ""
    can_undo: bool = False
    stored_revisions: str | None = None


class PodHealth(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """What Kubernetes reports about a pod. ``restarts`` is the total for all of its containers."""

    uid: str
    ready: bool = False
    restarts: int = 0
    terminating: bool = False
    details: PodDetails | None = None


class PodStatus(Frame, frozen=True, kw_only=True):
    """Sent by the operator when the health of pods changes, and for all pods on each new connection.

    There is no response on success.
    """

    id: int
    pods: list[PodHealth] = []
    gone: list[str] = []


class Synced(Frame, frozen=True, kw_only=True):
    """Sent by the operator after it has reported all pods, so earlier operators' entries can be removed."""

    id: int


class ConfigFrame(Frame, frozen=True, kw_only=True):
    """Base class for messages about a configuration.

    ``tag`` selects a gray release. Each combination of configuration and tag is a separate subscription.
    """

    data_id: str
    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP
    tag: str = ""

    @property
    def config_key(self) -> ConfigKey:
        return ConfigKey(self.namespace, self.group, self.data_id)


class SubscribeConfig(ConfigFrame, frozen=True, kw_only=True):
    """Subscribes to a configuration. The registry responds with ``config`` or ``refused``.

    While its store is unavailable, the registry does not respond to a client that already has content,
    because the registry's copy might be older than the client's.

    Attributes:
        md5: MD5 hash of the client's cached content. If it is current, the response omits the content.
    """

    id: int
    md5: str = ""


class UnsubscribeConfig(ConfigFrame, frozen=True, kw_only=True):
    """Ends a configuration subscription, if there is one."""


class AckConfig(ConfigFrame, frozen=True, kw_only=True):
    """Reports which content the client now has. ``md5`` is empty if the client has no content."""

    md5: str


class ConfigDelivery(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """How far the content with the hash ``md5`` has progressed toward the application.

    Attributes:
        state: One of ``delivered``, ``write_pending``, ``write_failed``, ``reload_pending``,
            ``reload_failed`` or ``file_kept``.
    """

    data_id: str
    state: str
    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP
    tag: str = ""
    md5: str = ""
    reason: str = ""


class ConfigStatus(Frame, frozen=True, kw_only=True):
    """Reports the state of all configurations that a sidecar mounts as files, replacing the previous report.

    A report can contain up to 64 configurations, and there is no response on success. Until a report names
    the content that the client has acknowledged, that content counts as not yet written. The SDK uses the
    same message to report content that it cannot parse.

    Attributes:
        owner: UID of the sidecar's pod. It is used only if the registry does not authenticate its clients.
    """

    id: int
    configs: list[ConfigDelivery]
    owner: str = ""


class Attached(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The response to ``attach``.

    Attributes:
        boot: ID of this run of the registry. After a restart, the registry's lists may be older than the
            client's.
        term: Term that the client must include in its heartbeats.
        resumed: Whether the lease and its entries still existed. If not, the client must register again.
        settled: Whether the registry has completed its initial sync.
        beat_interval: Seconds between heartbeats.
        unhealthy_after: Seconds without a heartbeat before entries are marked unhealthy.
        remove_after: Seconds without a heartbeat before entries are removed.
        accepts_closed_ports: Always true, so a client can ignore it. The previous release's sidecars send
            ``closed_ports`` only if the registry sets this field.
    """

    boot: str
    term: int
    resumed: bool
    settled: bool
    beat_interval: float
    unhealthy_after: float
    remove_after: float
    accepts_closed_ports: bool = False


class Done(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The response to a successful request."""

    id: int
    term: int = 0
    complete: bool = True
    pod_state: str = ""
    services: tuple[tuple[str, str, str], ...] = ()
    parents: tuple[tuple[str, str, str], ...] = ()


class Refused(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The response to a rejected request. ``id`` is 0 if the request had no ID."""

    id: int = 0
    problem: ProblemDetails


class LeaseEnded(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False, tag="leaseended"):
    """The response to a heartbeat with an outdated term, or for a lease that has ended or lost an entry.

    The client must attach and register again.
    """

    lease: str
    term: int


class Snapshot(ServiceFrame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """A service's complete instance list and its settings.

    Attributes:
        settings_unknown: Whether the registry may have lost the service's settings in a restart. The client
            should keep its cached settings until it receives an update without this flag, or ``settled``.
            ``current`` and ``delta`` have the same field.
    """

    revision: str
    digest: str
    settled: bool
    instances: list[Instance]
    protect_threshold: float | None = None
    balancing: Balancing = DEFAULT_BALANCING
    proxy: ProxySettings = DEFAULT_PROXY_SETTINGS
    settings_unknown: bool = False


class Current(ServiceFrame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Confirms that the client's cached instance list is up to date.

    Attributes:
        digest: Digest of the confirmed list. It can differ from the client's digest if a change was in
            flight, in which case the client subscribes again.
    """

    revision: str
    settled: bool
    digest: str = ""
    protect_threshold: float | None = None
    balancing: Balancing = DEFAULT_BALANCING
    proxy: ProxySettings = DEFAULT_PROXY_SETTINGS
    settings_unknown: bool = False


class Followed(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The response to ``follow``. The instance lists are sent separately afterward.

    Attributes:
        services: The services that currently match, as (group, service) tuples.
        problem: The reason that some matching services were omitted, if any.
    """

    id: int
    services: list[tuple[str, str]]
    problem: ProblemDetails | None = None


class Vanished(ServiceFrame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Reports that an empty service was removed. Sent only if the client did not subscribe by name."""


class Omitted(ServiceFrame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Reports that a service was omitted from a pattern subscription or can no longer be read, and why."""

    problem: ProblemDetails


class Delta(ServiceFrame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The changes between two revisions of an instance list.

    Apply ``put`` before ``drop``, so that the list is never empty during a rolling update.

    Attributes:
        base: Revision that the delta applies to.
        digest: Digest of the resulting list.
        drop: Keys of the removed instances.
        at: Unix time of the latest change in the registry.
        protect_threshold: Current protection threshold. A delta may change only this setting.
    """

    base: str
    revision: str
    digest: str
    put: list[Instance] = []
    drop: list[InstanceKey] = []
    at: float = 0.0
    protect_threshold: float | None = None
    balancing: Balancing = DEFAULT_BALANCING
    proxy: ProxySettings = DEFAULT_PROXY_SETTINGS
    settings_unknown: bool = False


class Config(ConfigFrame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """A version of a configuration, sent in response to ``subscribeconfig`` and after each change.

    Attributes:
        version: Version number, which keeps increasing even if the configuration is deleted and recreated.
            Gray releases are numbered separately.
        md5: MD5 hash of the content. Empty if the configuration does not exist.
        text: The content, or ``None`` if the client already has it.
        format: Format declared when the content was published, such as ``yaml``.
        encrypted_data_key: The encrypted data key, if the content was encrypted before it was published.
        gray: Name of the gray release, if one applies to this client.
        at: Unix time of the change.
        unconfirmed: Whether this is only the last known version, because the store is unavailable. A client
            that already knows a version, including a deletion, must keep it.
        problem: The reason that the registry ended the subscription. If this is set, the fields above are
            omitted.
    """

    version: int = 0
    md5: str = ""
    text: str | None = None
    format: str = ""
    encrypted_data_key: str = ""
    gray: str = ""
    at: float = 0.0
    problem: ProblemDetails | None = None
    unconfirmed: bool = False

    def __repr__(self) -> str:
        return f"Config({self.config_key}, version={self.version})"  # Content may be secret.

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        return [("version", self.version)]


class Settled(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Reports that initial sync is complete, so an instance that is missing from a list does not exist."""


class Gone(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Reports pods that terminated during the registry's initial sync.

    Clients may have retained these pods' instances from before the restart. The registry may never have
    listed those instances, so it cannot rely on a delta to remove them.
    """

    owners: list[str]


class Pong(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    n: int = 0


class Goodbye(Frame, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Announces that the registry is closing the session. The client should reconnect to any replica."""

    reason: str


ClientFrame = (
    Attach
    | Register
    | Deregister
    | Beat
    | Release
    | Subscribe
    | Unsubscribe
    | Follow
    | Unfollow
    | Ack
    | Ping
    | Barrier
    | Find
    | Close
    | Fence
    | PodStatus
    | Synced
    | SubscribeConfig
    | UnsubscribeConfig
    | AckConfig
    | ConfigStatus
)

RegistryFrame = (
    Attached
    | Done
    | Refused
    | LeaseEnded
    | Snapshot
    | Current
    | Delta
    | Followed
    | Vanished
    | Omitted
    | Config
    | Settled
    | Gone
    | Pong
    | Goodbye
)


class FrameCodec:
    def __init__(self, subprotocol: str) -> None:
        if subprotocol not in SUBPROTOCOLS:
            raise ValueError(f"invalid subprotocol {subprotocol!r}: must be one of {', '.join(SUBPROTOCOLS)}")
        self.subprotocol = subprotocol
        self.is_binary = subprotocol == MSGPACK_SUBPROTOCOL
        module: Any = msgspec.msgpack if self.is_binary else msgspec.json
        self.encode_frame: Callable[[object], bytes] = module.Encoder().encode
        self._decode_client: Callable[[bytes | str], ClientFrame] = module.Decoder(ClientFrame).decode
        self._decode_registry: Callable[[bytes | str], RegistryFrame] = module.Decoder(RegistryFrame).decode

    def decode_client_frame(self, data: bytes | str) -> ClientFrame:
        try:
            return self._decode_client(data)
        except (msgspec.DecodeError, UnicodeDecodeError, TypeError, RecursionError) as error:
            raise self._bad_frame_problem(error) from None

    def decode_registry_frame(self, data: bytes | str) -> RegistryFrame:
        try:
            return self._decode_registry(data)
        except (msgspec.DecodeError, UnicodeDecodeError, TypeError, RecursionError) as error:
            raise self._bad_frame_problem(error) from None

    def _bad_frame_problem(self, error: Exception) -> Problem:
        if isinstance(error, msgspec.DecodeError):
            problem = problem_from_validation(error)
            return Problem("bad_frame", problem.detail, field=problem.field, accepted=problem.accepted)
        # A TypeError means that the peer sent a text frame although the subprotocol is binary.
        accepted = "a binary MessagePack frame" if self.is_binary else "valid JSON"
        return Problem(
            "bad_frame", f"invalid frame ({error}): must be {accepted}", field="frame", accepted=accepted
        )

"""The state of one Nacos gRPC client: its instances, its subscriptions, and its last activity.

This module performs no I/O. The server delivers the client's messages and provides a stream for pushes.

A client receives a lease when it first registers an instance. If the client closes the connection, its
instances are removed immediately. If the connection ends in any other way, they remain until they expire or
the client registers them again over a new connection.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

import structlog

from rollbook import protocol
from rollbook.errors import Problem, over_limit
from rollbook.model import Entry
from rollbook.model.identifiers import DEFAULT_NAMESPACE, LeaseId, ServiceKey
from rollbook.patterns import Pattern
from rollbook_common.api.caller_shares import CallerShare
from rollbook_common.api.split_callers import (
    FULL_SUPPORT,
    IGNORES_WEIGHTS,
    MAY_IGNORE_WEIGHTS,
    NO_SUPPORT,
    REASONS_BY_SUPPORT,
)
from rollbook_common.nacos.split_weights import is_spring_instance
from rollbook_common.program.pacing import run_paced
from rollbook_common.program.pausable_computations import Steps
from rollbook_common.program.wording import format_count
from rollbook_registry.api.nacos.client_kinds import CallerKind, ClientKind, find_client_kind
from rollbook_registry.api.nacos.context import NacosContext, NacosSubscription
from rollbook_registry.api.nacos.grpc.config_pushes import GrpcConfigListener
from rollbook_registry.api.nacos.grpc.fuzzy_config_watches import ConfigWatcher
from rollbook_registry.api.nacos.grpc.fuzzy_watches import FuzzyWatcher
from rollbook_registry.api.nacos.grpc.list_pushes import GrpcPushEncoder, PushId
from rollbook_registry.api.nacos.relayed_pods import RelayedPod
from rollbook_registry.api.nacos.service_info import NacosTransport, ServiceInfoCache, ServiceInfoQuery
from rollbook_registry.api.nacos.service_names import check_cluster_filter
from rollbook_registry.configs.core.gray_release_matching import ANY_CLIENT, ConfigClient
from rollbook_registry.discovery.bulk_writes import (
    MAX_ENTRIES_AT_ONCE,
    deregister_in_steps,
    register_in_steps,
    release_soon,
)
from rollbook_registry.discovery.subscriptions.list_frames import NO_VERSION
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import CONNECTION_LEASE_PREFIX, LeaseKind
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service, no_service
from rollbook_registry.naming.model.shared_networks import Machine, identify_caller

log = structlog.get_logger("rollbook.nacos")

MIN_RENEWAL_INTERVAL = 1.0
"""Minimum number of seconds between lease renewals, regardless of how many messages the client sends."""

MAX_CLUSTER_FILTERS = 32
"""Maximum number of distinct cluster filters per connection. Each filter needs its own encoded lists."""


class ClientStream(Protocol):
    @property
    def is_writing(self) -> bool: ...

    @property
    def accepts_gzip(self) -> bool: ...

    @property
    def may_be_locked_out(self) -> bool: ...

    def send_payload(self, data: bytes) -> None: ...

    def send_unacknowledged(self, data: bytes) -> None: ...

    def terminate_stream(self, reason: str) -> None: ...


class GrpcPeer(NamedTuple):
    """A client's address and the details that it reported during connection setup.

    Attributes:
        config_client: The address and tag that determine which gray releases the client receives.
        reported_ip: The address that the client reported for itself, which can be empty.
        pod: The client's pod, if its sidecar relays the connection.
    """

    ip: str
    port: int
    user_agent: str = ""
    app: str = ""
    config_client: ConfigClient = ANY_CLIENT
    reported_ip: str = ""
    pod: RelayedPod | None = None

    @property
    def kind(self) -> ClientKind:
        return find_client_kind(self.user_agent)

    def make_query(self, clusters: str, *, healthy_only: bool = False) -> ServiceInfoQuery:
        runs_spring = self.pod is not None and self.pod.is_spring_client(self.user_agent)
        return ServiceInfoQuery(
            NacosTransport.GRPC,
            clusters,
            healthy_only,
            self.kind.is_bridge,
            CallerKind.SPRING if runs_spring else self.kind.caller,
            self.kind.grpc_placeholder,
        )


class GrpcSubscriber(Subscriber):
    """The subscriptions of one connection that share a cluster filter."""

    transport = "grpc"
    receives_deltas = False
    push_seconds = 75e-6  # through the relay and TLS
    encoding: GrpcPushEncoder

    __slots__ = ("_adapted", "_connection", "_shares", "clusters")

    def __init__(
        self, connection: NacosConnection, encoding: GrpcPushEncoder, clusters: str, *, max_subscriptions: int
    ) -> None:
        super().__init__(encoding, max_subscriptions=max_subscriptions)
        self.clusters = clusters
        self.blocked = connection.stream.is_writing
        self._connection = connection
        self._shares = connection.lists.shares
        self._adapted = NO_VERSION, encoding

    def send_frame(self, data: bytes) -> None:
        self._connection.stream.send_payload(data)

    def find_encoding(self, key: ServiceKey, /) -> GrpcPushEncoder:
        pod, encoding = self._connection.peer.pod, self.encoding
        if pod is not None and (plan := self._shares.find_plan(key)) is not None:
            # This runs several times for each push. No two plans have the same first version.
            if self._adapted[0] != plan.first_version:
                self._adapted = plan.first_version, self._adapted[1].adapt_to_pod(key, pod.uid)
            encoding = self._adapted[1]
        return encoding.without_secrets() if self.subscriptions[key].hides_secrets else encoding

    def find_basis(self, key: ServiceKey, /) -> int | None:
        return self.encoding.find_basis(key)

    def encode_large_list(self, snapshot: protocol.Snapshot) -> Steps[bytes]:
        key = ServiceKey(snapshot.namespace, snapshot.group, snapshot.service)
        return self.find_encoding(key).encode_large_push(snapshot)

    def encode_private_push(self, key: ServiceKey, revision: str, /) -> bytes | None:
        return self.find_encoding(key).encode_private_push(key, revision, self._connection.machine)

    def describe_client(self) -> tuple[str, str]:
        peer = self._connection.peer
        return peer.app or peer.user_agent, peer.ip

    def describe_split_support(self, key: ServiceKey) -> str:
        peer, published = self._connection.peer, self._connection.published_entries
        if peer.kind.is_bridge:
            return NO_SUPPORT  # A bridge restores the registered weights.
        # A client that subscribes to its own service, as some Spring versions do, is not a caller of it, so
        # there is nothing to warn about.
        if peer.make_query("").caller is CallerKind.SPRING or key in published:
            return FULL_SUPPORT
        if peer.kind.may_ignore_weights:
            return MAY_IGNORE_WEIGHTS
        runs_spring = any(is_spring_instance(entries[0].metadata) for entries in published.values())
        return IGNORES_WEIGHTS if runs_spring or (peer.pod and peer.pod.has_plain_lists) else FULL_SUPPORT

    def describe_share(self, key: ServiceKey, /) -> CallerShare | None:
        pod, query = self._connection.peer.pod, self.find_encoding(key).query
        return self._shares.describe_caller(
            key,
            pod.uid if pod else "",
            self.describe_client(),
            caller=query.caller,
            has_plain_lists=bool(pod and pod.has_plain_lists),
            ignores_weights=REASONS_BY_SUPPORT.get(self.describe_split_support(key)),
            ignores_zone=query.zone_obstacle,
            inexact=self._connection.lists.find_inexact_share(key, query),
        )

    def list_registered_services(self) -> Iterable[ServiceKey]:
        return self._connection.list_shared_services()

    def handle_ack_timeout(self, key: ServiceKey, seconds: float) -> None:
        # Go 2.2.9 acknowledges no list and never renews its token, so it could not register again.
        if self._connection.stream.may_be_locked_out and self._connection.published_entries:
            return
        self._connection.stream.terminate_stream(
            f"update to {key.name} not acknowledged within {seconds:g} s (--ack-timeout)"
        )


class NacosConnection:
    """The registrations, subscriptions, and lease that belong to one client connection.

    Attributes:
        last_active_at: The monotonic time of the client's last message, in seconds.
        has_reconnected: Whether a client that `reconnects_twice` has registered an instance that existed.
        lease_id: The client's lease, or ``None`` until it registers an instance.
        published_entries: The client's instances, grouped by service.
        registrant: The identity and address of the client's latest instance request.
        config_listener: The client's configuration subscriptions.
        config_watcher: The client's fuzzy watches, or ``None`` if it has never started one.
        service_watcher: The equivalent of ``config_watcher`` for services.
    """

    __slots__ = (
        "_context",
        "_entry_count",
        "_has_shared_instance",
        "_large_list_turn",
        "_last_renewed_at",
        "_latest_write",
        "_lease_holder",
        "_machine",
        "_subscribers",
        "_unpublished_services",
        "_withheld_services",
        "config_listener",
        "config_watcher",
        "connected_at",
        "has_reconnected",
        "id",
        "last_active_at",
        "lease_id",
        "peer",
        "published_entries",
        "registrant",
        "service_watcher",
        "stream",
    )

    def __init__(
        self,
        context: NacosContext,
        *,
        id_: str,
        peer: GrpcPeer,
        stream: ClientStream,
        clock: Callable[[], float],
    ) -> None:
        now = clock()
        self._context = context
        self.id = id_
        self.peer = peer
        self.stream = stream
        self.connected_at = self.last_active_at = now
        self.has_reconnected = False
        self.published_entries: dict[ServiceKey, list[Entry]] = {}
        self.registrant = ""
        self._machine: Machine | None = None
        self._has_shared_instance = False
        self._entry_count = 0
        self._large_list_turn: asyncio.Lock | None = None
        self._latest_write: asyncio.Task[None] | None = None
        self._subscribers: dict[str, GrpcSubscriber] = {}
        # Leases are excluded from garbage collection, so a reference from the lease back to this object could
        # create a cycle that is never freed. Use a plain token as the holder instead.
        self._lease_holder = object()
        self.lease_id: LeaseId | None = None
        self._last_renewed_at = now
        self._unpublished_services: dict[ServiceKey, None] = {}
        self._withheld_services: dict[ServiceKey, None] = {}
        self.config_watcher: ConfigWatcher | None = None
        self.service_watcher: FuzzyWatcher[ServiceKey, Pattern] | None = None
        self.config_listener = GrpcConfigListener(
            context.configs,
            peer.config_client,
            send=stream.send_payload,
            clock=clock,
            is_application=not peer.kind.is_bridge,
            fetches_after_push=peer.kind.fetches_after_push,
            aliased_namespaces=peer.pod.aliased_namespaces if peer.pod else (DEFAULT_NAMESPACE,),
        )

    @property
    def lists(self) -> ServiceInfoCache:
        return self._context.service_info_cache

    def make_query(self, key: ServiceKey, clusters: str, *, healthy_only: bool = False) -> ServiceInfoQuery:
        query, pod = self.peer.make_query(clusters, healthy_only=healthy_only), self.peer.pod
        return query if pod is None else self._context.service_info_cache.adapt_to_pod(key, query, pod.uid)

    @property
    def lasting_name(self) -> str:
        """Identifies the client across reconnections, as far as that is possible."""
        peer = self.peer
        return f"{peer.ip} {peer.reported_ip} {peer.app} {peer.user_agent}"

    @property
    def is_closed(self) -> bool:
        """Whether the client has disconnected. Requests that resume afterward must not add any state."""
        return self.config_listener.is_closed

    @property
    def large_list_turn(self) -> asyncio.Lock:
        """A lock for queries of large lists, which is created lazily because few clients need it."""
        self._large_list_turn = self._large_list_turn or asyncio.Lock()
        return self._large_list_turn

    @property
    def machine(self) -> Machine:
        """The machine whose private instances this client receives."""
        if self._machine is None:
            self._machine = self._identify_machine()
        return self._machine

    def _identify_machine(self, registered_ip: str = "") -> Machine:
        peer = self.peer
        if peer.pod is not None or peer.kind.is_bridge or self._has_shared_instance:
            return Machine(peer.ip, ())
        return identify_caller(peer.ip, peer.reported_ip, registered_ip)

    def _note_registered_entry(self, entry: Entry) -> None:
        """Identify the client's machine again, now that it has registered an address.

        This can change which private instances the client receives, so the lists of its subscribed services
        that have private instances are pushed again.
        """
        before, networks = self.machine, self._context.registry.catalog.shared_networks
        if networks.find_private_addresses(entry, self.registrant, self.peer.reported_ip) is None:
            self._has_shared_instance = True
        self._machine = self._identify_machine(entry.ip)
        if before == self._machine:
            return

        def publish_again(catalog: Catalog, now: float) -> None:
            for subscriber in self._subscribers.values():
                for key in catalog.services.with_private.intersection(subscriber.subscriptions):
                    catalog.instance_lists.update_service(key, (), (), now)

        self._context.registry.apply(publish_again)

    def list_shared_services(self) -> Iterable[ServiceKey]:
        """Return the services in which the client has registered an instance that is not private."""
        services = self._context.registry.catalog.services
        if not services.with_private:
            return self.published_entries
        return [
            key
            for key, entries in self.published_entries.items()
            if not all(services.find_private(key, entry.ref.key) for entry in entries)
        ]

    def list_subscribers(self) -> list[Subscriber]:
        return list(self._subscribers.values())

    def iter_subscriptions(self) -> Iterator[NacosSubscription]:
        peer = self.peer
        for subscriber in self._subscribers.values():
            for key in subscriber.subscriptions:
                yield NacosSubscription(
                    key, subscriber.clusters, self.id, peer.ip, 0, peer.user_agent, peer.app
                )

    # --- the lease -------------------------------------------------------------------------------------

    def record_activity(self, now: float) -> None:
        """Renew the lease. Any message from the client serves as a heartbeat for all its instances."""
        self.last_active_at = now
        if self.lease_id is None and not self._unpublished_services:
            return
        if now - self._last_renewed_at < MIN_RENEWAL_INTERVAL:
            return
        self._last_renewed_at = now
        try:
            if self.lease_id is not None:
                self._renew_client_lease(self.lease_id)
        except Problem:
            # Instances expired or were removed while the connection stayed open. The client is unaware of
            # this and will not register again, so restore them on its behalf.
            log.info("instances_registered_again", connection=self.id, services=len(self.published_entries))
            if self.lease_id is not None and self._owns_lease(self.lease_id):
                self._attach_lease(self.lease_id)
            else:
                self.lease_id = None
            self._unpublished_services = dict.fromkeys(self.published_entries)
        if self._unpublished_services:
            self._republish_services()

    def _republish_services(self) -> None:
        for key in list(self._unpublished_services):
            try:
                is_withheld = key in self._withheld_services
                self._write_entries(key, () if is_withheld else self.published_entries.get(key, ()))
            except Problem as problem:
                # The registration is retried when the client's next message arrives.
                log.info(
                    "instances_not_registered_again",
                    connection=self.id,
                    service=str(key),
                    detail=problem.detail,
                )
            else:
                self._unpublished_services.pop(key, None)

    def _renew_client_lease(self, id_: LeaseId) -> None:
        lease = self._context.registry.catalog.get_lease(id_)
        term = lease.term if lease is not None and lease.holder is self._lease_holder else 0
        down = frozenset(e.ref for entries in self.published_entries.values() for e in entries if not e.alive)
        self._context.registry.apply(
            lambda c, now: c.registrations.renew_lease(id_, term=term, down=down, now=now)
        )

    def handle_client_close(self, *, dropped: bool = False) -> None:
        """Remove the client's instances after it has closed the connection or, if ``dropped``, crashed."""
        lease_id = self._clear_client_state()
        if lease_id is not None:
            reason = EventReason.DETACHED if dropped else EventReason.RELEASED
            release_soon(self._context.registry, lease_id, reason)

    def handle_connection_loss(self, *, closed_by_server: bool) -> None:
        """Keep the client's instances until they expire, so that it has time to reconnect.

        If the server closed the connection, allow extra time, because some clients are slow to register
        again.
        """
        lease_id = self._clear_client_state()
        if lease_id is not None:
            self._context.registry.apply(
                lambda c, now: c.registrations.detach_lease(
                    lease_id, self._lease_holder, now, redirected=closed_by_server
                )
            )

    def _clear_client_state(self) -> LeaseId | None:
        # Clear everything, so that a late message cannot restore the client's registrations.
        self.config_listener.close()
        for watcher in (self.config_watcher, self.service_watcher):
            if watcher is not None:
                watcher.close()
        self.published_entries.clear()
        self._entry_count = 0
        self._unpublished_services.clear()
        self._withheld_services.clear()
        for subscriber in self._subscribers.values():
            self._context.registry.subscriptions.remove_subscriber(subscriber)
        self._subscribers.clear()
        lease_id, self.lease_id = self.lease_id, None
        return lease_id

    # --- instances -------------------------------------------------------------------------------------

    async def publish_service_entries(self, key: ServiceKey, entries: Sequence[Entry]) -> None:
        """Replace all instances that this client has registered for a service.

        A large write takes several event loop iterations, and the client's later writes wait for it. It runs
        in its own task, so that canceling the request cannot leave it half done.
        """
        former = self.published_entries.get(key, ())
        if entries and not former and self.peer.kind.reconnects_twice:
            find_registrations = self._context.registry.catalog.registrations.find_registrations
            self.has_reconnected |= bool(find_registrations(entries[0].ref, include_operators=False))
        if self._latest_write is not None or max(len(entries), len(former)) > MAX_ENTRIES_AT_ONCE:
            write = self._latest_write = asyncio.create_task(
                self._publish_after(self._latest_write, key, entries)
            )
            write.add_done_callback(self._forget_write)
            await asyncio.shield(write)
        elif entries:
            self._context.service_persistence.register_immediately(
                key, self._publish_immediately, key, entries
            )
        elif former:
            self._publish_immediately(key, entries)

    def restrict_services(self, can_write: ServiceFilter) -> None:
        """Withhold the instances that the client may no longer register, and restore those that it may.

        The connection stays open. The Go client repeats a registration only once after reconnecting, so it
        would not recover if the permission were granted again later.
        """
        withheld = dict.fromkeys(key for key in self.published_entries if not can_write(key))
        changed = withheld.keys() ^ self._withheld_services.keys()
        if changed:
            log.info("nacos_write_access_changed", connection=self.id, withheld_services=len(withheld))
            self._withheld_services = withheld
            self._unpublished_services.update(dict.fromkeys(changed))
            self._republish_services()

    def _forget_write(self, write: asyncio.Task[None]) -> None:
        if self._latest_write is write:
            self._latest_write = None
        if not write.cancelled() and isinstance(error := write.exception(), Problem):
            # Retrieving the error keeps asyncio from reporting it if the request was canceled.
            log.debug("nacos_batch_refused", connection=self.id, detail=error.detail)

    async def _publish_after(
        self, earlier: asyncio.Task[None] | None, key: ServiceKey, entries: Sequence[Entry]
    ) -> None:
        if earlier is not None:
            await asyncio.wait((earlier,))
        if self.is_closed:
            return
        if entries:
            with self._context.service_persistence.reserve_service(key, ephemeral=True):
                await run_paced(self._publish_in_steps(key, entries))
        elif key in self.published_entries:
            await run_paced(self._publish_in_steps(key, entries))

    def _publish_immediately(self, key: ServiceKey, entries: Sequence[Entry]) -> None:
        self.check_entry_limit(key, len(entries))
        self._write_entries(key, entries)
        self._remember_entries(key, entries)

    def _publish_in_steps(self, key: ServiceKey, entries: Sequence[Entry]) -> Steps[None]:
        """Add the new instances first, and then remove the ones that are no longer wanted."""
        self.check_entry_limit(key, len(entries))
        registry, lease_id = self._context.registry, self._ensure_lease()

        def check_holder() -> None:
            if not self._owns_lease(lease_id) or self.is_closed:
                raise Problem("lease_ended", f"lease {lease_id} has ended; register the instances again")

        yield from register_in_steps(
            registry,
            lease_id,
            entries,
            check_holder=check_holder,
            on_accepted=lambda: self._remember_entries(key, entries),
            registrant=self.registrant,
            reported_ip=None if self.peer.pod else self.peer.reported_ip,
        )
        lease = registry.catalog.get_lease(lease_id)
        unwanted = dict.fromkeys(ref for ref in (lease.entries if lease else ()) if ref.service_key == key)
        for entry in entries:
            unwanted.pop(entry.ref, None)
            yield
        yield from deregister_in_steps(registry, lease_id, list(unwanted), check_holder=check_holder)

    def _remember_entries(self, key: ServiceKey, entries: Sequence[Entry]) -> None:
        self._unpublished_services.pop(key, None)
        self._withheld_services.pop(key, None)
        self._entry_count += len(entries) - len(self.published_entries.get(key, ()))
        if entries:
            self.published_entries[key] = list(entries)
            if key.namespace in self._context.registry.catalog.shared_networks.by_namespace:
                self._note_registered_entry(entries[0])
        else:
            del self.published_entries[key]

    def check_entry_limit(self, key: ServiceKey, count: int) -> None:
        limit = self._context.settings.max_entries
        if self._entry_count - len(self.published_entries.get(key, ())) + count > limit:
            raise over_limit(
                f"cannot register {format_count(count, 'instance')} of {key}: "
                f"a connection can register at most {limit} "
                "instances",
                "--max-entries",
                limit,
            )

    def _write_entries(self, key: ServiceKey, entries: Sequence[Entry]) -> None:
        lease_id = self._ensure_lease()
        former = self.published_entries.get(key, ())
        self._context.registry.apply(
            lambda c, now: c.registrations.register_entries(
                lease_id,
                entries,
                now,
                replaced=former,
                registrant=self.registrant,
                reported_ip=None if self.peer.pod else self.peer.reported_ip,
            ),
            commit=False,  # The gRPC port commits before it sends a response.
        )

    def _ensure_lease(self) -> LeaseId:
        lease_id = self.lease_id
        if lease_id is None or not self._owns_lease(lease_id):
            if lease_id is not None:
                # The lease has expired, so the client's other instances must be registered again too.
                self._unpublished_services = dict.fromkeys(self.published_entries)
            lease_id = self.lease_id = LeaseId(f"{CONNECTION_LEASE_PREFIX}{secrets.token_hex(8)}")
            self._attach_lease(lease_id)
        return lease_id

    def _attach_lease(self, id_: LeaseId) -> None:
        self._context.registry.apply(
            lambda c, now: c.registrations.attach_lease(
                id_, kind=LeaseKind.CONNECTION, term=0, holder=self._lease_holder, now=now
            ),
            commit=False,
        )

    def _owns_lease(self, id_: LeaseId) -> bool:
        lease = self._context.registry.catalog.get_lease(id_)
        return lease is not None and lease.holder is self._lease_holder

    # --- subscriptions ---------------------------------------------------------------------------------

    def subscribe_to_service(
        self,
        key: ServiceKey,
        clusters: str,
        can_read: ServiceFilter = any_service,
        hides_secrets: ServiceFilter = no_service,
    ) -> None:
        check_cluster_filter(clusters)
        limit = self._context.settings.max_subscriptions
        subscriber = self._subscribers.get(clusters)
        is_subscribed = subscriber is not None and key in subscriber.subscriptions
        count = sum(len(s.subscriptions) for s in self._subscribers.values())
        if not is_subscribed and count >= limit:
            raise over_limit(
                f"cannot subscribe to {key}: a connection can have at most {limit} subscriptions",
                "--max-subscriptions",
                limit,
            )
        if subscriber is None:
            if len(self._subscribers) >= MAX_CLUSTER_FILTERS:
                raise Problem(
                    "limit_reached",
                    f"cannot subscribe to {key}: a connection can have at most {MAX_CLUSTER_FILTERS} "
                    "cluster filters",
                )
            encoding = GrpcPushEncoder(
                self._context.service_info_cache,
                self.peer.make_query(clusters),
                accepts_gzip=self.stream.accepts_gzip,
            )
            subscriber = GrpcSubscriber(self, encoding, clusters, max_subscriptions=limit)
            self._subscribers[clusters] = subscriber
        subscriber.can_read, subscriber.hides_secrets = can_read, hides_secrets
        # As in Nacos, push the list even though the response also contains it. After reconnecting, the Java
        # client ignores the response and waits for a push.
        self._context.registry.subscriptions.subscribe_service(subscriber, key, revision="", digest="")

    def resend_if_changed(self, key: ServiceKey, clusters: str, version: int) -> None:
        self._context.registry.subscriptions.resend_if_changed(self._subscribers[clusters], key, version)

    def note_lookup(self, key: ServiceKey, clusters: str) -> None:
        if (subscriber := self._subscribers.get(clusters)) is not None:
            self._context.registry.subscriptions.note_lookup(subscriber, key)

    def unsubscribe_from_service(self, key: ServiceKey, clusters: str) -> None:
        """Unsubscribe from a service. As in Nacos, an unknown cluster filter matches all filters."""
        named = self._subscribers.get(clusters)
        subscriptions = self._context.registry.subscriptions
        for subscriber in [named] if named is not None else list(self._subscribers.values()):
            subscriptions.unsubscribe_service(subscriber, key)
            if not (subscriber.subscriptions or subscriber.denied_names):
                subscriptions.remove_subscriber(subscriber)
                del self._subscribers[subscriber.clusters]

    def handle_push_response(self, request_id: str) -> None:
        if self.config_listener.acknowledge_push(request_id):
            return
        push = PushId.parse_push_id(request_id)
        subscriber = self._subscribers.get(push.clusters) if push is not None else None
        if push is not None and subscriber is not None:
            self._context.registry.subscriptions.acknowledge_revision(subscriber, push.key, push.revision)

    def mark_writable(self) -> None:
        for subscriber in self._subscribers.values():
            subscriber.blocked = False
            self._context.registry.subscriptions.resume_subscriber(subscriber)

    def mark_blocked(self) -> None:
        for subscriber in self._subscribers.values():
            subscriber.blocked = True

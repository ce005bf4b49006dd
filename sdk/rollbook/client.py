"""The SDK's client, which registers instances, discovers services and watches configurations.

::

    async with Client("rollbook://localhost:7848") as client:
        async with client.register(Entry(service="orders", ip="10.0.0.7", port=8080)):
            orders = await client.subscribe("orders")
            instance = orders.pick()

The client connects to one registry address at a time and fails over to the next when that registry stops
responding. After reconnecting, it restores its registrations and subscriptions automatically. The protocol
itself is implemented in :mod:`rollbook._session`; this module turns its events into results that callers can
await.

Calls that need a registry wait indefinitely for one, so use ``asyncio.timeout`` to bound them. Every pending
call ends in success, an error from the registry, or the error ``client_closed``. Canceling a call undoes its
effects: its entries are removed, and its subscription ends unless another caller shares it.
"""

import asyncio
import contextlib
import logging
import random
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Self

from rollbook import balance, events, patterns, protocol, timeouts
from rollbook._operator_calls import OperatorCalls
from rollbook._own_namespace import OwnNamespace, read_kubernetes_namespace
from rollbook._session.config_event_routing import ConfigTable
from rollbook._session.connection import RegistryConnection, TlsContextSource, TokenSource
from rollbook._session.core.state import SessionState
from rollbook._session.service_event_routing import (
    PatternSubscription,
    ServiceSubscription,
    SubscriptionTable,
)
from rollbook._waiters_and_coalescing import PendingRequests
from rollbook.balance import Strategy, Surroundings
from rollbook.configs import ConfigRef, ConfigSubscription, ConfigVersion
from rollbook.errors import Problem, copy_problem, missing_value
from rollbook.model import Entry, EntryRef, ServiceCount, check_local_entry, identifiers
from rollbook.model.balancing_settings import Balancing, check_balancing
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import check_config_tag, make_config_key
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    UNSET_NAMESPACE,
    LeaseId,
    ServiceKey,
    make_service_key,
)
from rollbook.net.registry_address import guess_http_urls, make_http_url, parse_session_url
from rollbook.patterns import Pattern
from rollbook.subscription import Matching, Subscription
lazy from rollbook.net import http_requests

log = logging.getLogger("rollbook.client")


class Client(OperatorCalls):
    """A client that maintains a session with a registry. Use it only from the event loop that started it.

    Args:
        addresses: Registry addresses in the form ``host``, ``host:port``, ``rollbook://host:port`` or, for
            TLS, ``rollbooks://host:port``. The default port is 7848. The client tries the addresses in turn,
            in a random order, and uses every IP address that a host name resolves to.
        namespace: Rollbook namespace for calls and entries that do not specify one. Defaults to the
            environment variable ``ROLLBOOK_NAMESPACE`` if it is set. Otherwise, it defaults to the pod's
            namespace, or to ``public`` outside Kubernetes.
        token: Function that is called on each connection attempt. It returns a token, ``NAME:PASSWORD`` for a
            registry with ``--auth users``, or ``None``. A slow function must be ``async``, or it will block
            the event loop. If it raises an exception, the connection attempt fails.
        ssl: SSL context that verifies the registry, or a function that returns one for each connection.
            Applies to ``rollbooks://`` addresses, and defaults to the system's CAs.
        http_port: Port of the registry's HTTP API, used by :meth:`services` and :meth:`publish_config`.
            Defaults to the port in the address if it serves HTTP, and to 8848 otherwise.
        kind: Session type. Only the operator uses ``operator`` instead of ``session``.
        epoch: The operator's leader election epoch.
        lease: Lease ID that identifies this process. Defaults to a random ID.
        subprotocol: WebSocket subprotocol, which determines how messages are encoded.
        rng: Random number generator for jitter and load balancing.
        clock: Function that returns monotonic time in seconds.
        zone: Zone that this process runs in, used by :attr:`Balancing.prefer_zone`.
        follows_splits: Whether to tell the registry that this process follows traffic splits. Pass ``False``
            if it chooses instances without the SDK's load balancing, so that ``rollbook split`` reports it.

    Raises:
        Problem: 400 ``bad_value`` if an argument is invalid.
    """

    def __init__(
        self,
        *addresses: str,
        namespace: str | None = None,
        token: TokenSource | None = None,
        ssl: TlsContextSource = None,
        http_port: int | None = None,
        kind: protocol.SessionKind = "session",
        epoch: int = 0,
        lease: LeaseId | None = None,
        subprotocol: str = protocol.MSGPACK_SUBPROTOCOL,
        rng: random.Random | None = None,
        clock: Callable[[], float] = time.monotonic,
        zone: str = "",
        follows_splits: bool = True,
    ) -> None:
        if not addresses:
            raise missing_value("registry", "one or more registry addresses")
        urls = [parse_session_url(a) for a in addresses]
        self._rng = rng or random.Random()  # noqa: S311  # not used for cryptography
        self._rng.shuffle(urls)
        self._clock = clock
        self._http_port = None if http_port is None else identifiers.check_port(http_port, "http_port")
        self._zone = identifiers.check_cluster(zone, "zone") if zone else ""
        self.session = SessionState(lease or LeaseId(secrets.token_hex(16)), kind=kind, epoch=epoch)
        """The desired state and what the registry has confirmed of it. Treat this as read-only."""
        self._connection = RegistryConnection(
            self.session,
            protocol.FrameCodec(subprotocol),
            urls=urls,
            token=token,
            tls=ssl,
            rng=self._rng,
            clock=clock,
            deliver_events=self._deliver_events,
            notify_event=self._on_connection_event,
            follows_splits=follows_splits,
        )
        self._namespace = OwnNamespace(namespace)
        if not self._namespace.name:
            self._connection.handshake_headers[protocol.NAMESPACE_HEADER] = read_kubernetes_namespace()
        self._subscriptions = SubscriptionTable(self.session, self._make_surroundings, self._schedule_retry)
        self._configs = ConfigTable(self.session, self._schedule_retry, self._report_config_status)
        self._pending_answers: PendingRequests[int, protocol.Done] = PendingRequests()
        self._pending_confirmations: PendingRequests[EntryRef, None] = PendingRequests()
        self._pending_removals: PendingRequests[EntryRef, None] = PendingRequests()
        # Entries from open `register` blocks that the registry has accepted.
        self._registered_refs: set[EntryRef] = set()
        # The subset of those entries that the registry later rejected. They are retried periodically.
        self._refused_refs: set[EntryRef] = set()
        self._retry_timer: asyncio.TimerHandle | None = None
        self._connection_task: asyncio.Task[None] | None = None
        self._closed = False
        self._dispatching = False
        self._was_attached = False
        self._connection_events: list[events.Event] = []
        self._listeners: list[Callable[[events.Event], None]] = []

    async def __aenter__(self) -> Self:
        self.start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()

    def start(self) -> None:
        """Start connecting in the background. ``async with`` calls this method automatically.

        Raises:
            Problem: 503 ``client_closed`` if the client has been closed. It cannot be restarted.
        """
        if self._closed:
            raise _client_closed_problem()
        if self._connection_task is None:
            self._connection_task = asyncio.create_task(
                self._connection.keep_connected(), name="rollbook-client"
            )
            self._connection_task.add_done_callback(self._on_connection_task_done)

    async def aclose(self, *, release: bool = True, timeout: float | None = None) -> None:
        """Close the client permanently.

        Pending calls raise 503 ``client_closed``, and iterators stop.

        Args:
            release: Whether to release the lease, which removes the client's instances immediately. If false,
                they stay registered until the removal timeout, so that another client with the same ``lease``
                can take them over.
            timeout: Seconds to wait for the registry. Defaults to 2. A disconnected client does not wait, and
                leaves its instances to expire.
        """
        if self._closed:
            return
        self._closed = True
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        try:
            if release and self._connection_task is not None:
                with contextlib.suppress(Problem, TimeoutError):
                    async with asyncio.timeout(timeouts.RELEASE_TIMEOUT if timeout is None else timeout):
                        await self._release_lease()
        finally:
            # Clean up even if the caller is canceled during the release.
            self._fail_waiters()
            if self._connection_task is not None:
                self._connection_task.cancel()
                # Awaiting the task directly would raise CancelledError, as if the caller had been canceled.
                await asyncio.wait([self._connection_task])

    def _on_connection_task_done(self, task: asyncio.Task[None]) -> None:
        if self._closed:
            return
        if not task.cancelled():
            log.error("the client stopped because of an internal error", exc_info=task.exception())
        self._closed = True
        self._fail_waiters()

    async def _release_lease(self) -> None:
        while self.connected and self.session.attaching:
            # The registry may still hold entries from an earlier connection. Releasing them requires an
            # attached lease.
            await self._connection.state_changes.next_event.wait()
        if self.connected and self.session.attached:
            await self._wait_for_answer(self.session.request_release())

    def _fail_waiters(self) -> None:
        self._pending_answers.fail_all_requests(_client_closed_problem())
        self._pending_confirmations.fail_all_requests(_client_closed_problem())
        self._pending_removals.fail_all_requests(_client_closed_problem())
        self._subscriptions.end_all_subscriptions(_client_closed_problem())
        self._configs.end_all(_client_closed_problem())
        self._connection.state_changes.end_notifications(_client_closed_problem())

    @property
    def connected(self) -> bool:
        """Whether the client is currently connected to a registry."""
        return self._connection.is_connected

    @property
    def last_heard(self) -> float:
        """The monotonic time of the last message from the registry, or 0 if none has been received."""
        return self._connection.last_heard

    @property
    def peer(self) -> str:
        """The URL of the current session or of the most recent connection attempt."""
        return self._connection.peer

    @property
    def last_error(self) -> str:
        """The reason that the last connection attempt failed, or an empty string if it succeeded."""
        return self._connection.last_error

    @property
    def last_http_status(self) -> int | None:
        """The HTTP status, such as 401, if the server rejected the last connection attempt."""
        return self._connection.last_http_status

    async def wait_connected(self) -> None:
        """Wait until the client is connected to a registry.

        Raises:
            Problem: 503 ``client_closed`` if the client is closed.
        """
        self._require_running()
        while not self.connected:
            await self._connection.state_changes.wait_for_next_change()

    def hurry(self) -> None:
        """Shorten the backoff so that the client retries several times per second until it connects."""
        self._connection.reconnect_fast()

    async def wait_disconnected(self) -> None:
        """Wait until the client is disconnected."""
        while self.connected:
            await self._connection.state_changes.next_event.wait()

    def listen(self, listener: Callable[[events.Event], None]) -> None:
        """Register a callback that receives every event in order. See :mod:`rollbook.events`.

        The callback runs on the event loop and must return quickly. Any exception that it raises is logged.
        """
        self._listeners.append(listener)

    @contextlib.asynccontextmanager
    async def register(self, *entries: Entry) -> AsyncIterator[None]:
        """Register instances for the duration of an ``async with`` block.

        The block starts after the registry has accepted all entries. Leaving the block deregisters them
        without waiting for confirmation, although closing the client does wait. Use :meth:`put` to update an
        entry. If the registry rejects an entry later, for example after a restart, the client retries about
        every 10 seconds.

        Raises:
            Problem: 400 ``bad_value`` if an entry is invalid, 409 ``conflict`` if this client has already
                registered an entry, or the error with which the registry rejected an entry. In each case, the
                call registers nothing.
        """
        _check_local_entries(entries)
        await self._wait_for_namespace()
        entries = tuple(map(self._namespace.fill, entries))
        refs = [e.ref for e in entries]
        seen: set[EntryRef] = set()
        for ref in refs:
            if ref in self.session.entries or ref in seen:
                raise Problem("conflict", f"{_describe_entry_ref(ref)} is already registered by this client")
            seen.add(ref)
        self._put_entries(entries)
        try:
            await self.confirmed(*refs)
            self._registered_refs.update(refs)
            yield
        finally:
            self._registered_refs.difference_update(refs)
            self._refused_refs.difference_update(refs)
            self.remove(*refs)

    async def deregister(self, *refs: EntryRef) -> None:
        """Remove entries and wait for the registry to confirm. Unknown entries are ignored.

        Raises:
            Problem: 503 ``client_closed`` if the client is closed, 409 ``conflict`` if an entry is put again
                before the confirmation, or the error with which the registry rejected the lease.
        """
        await self._wait_for_namespace()
        refs = tuple(map(self._namespace.fill, refs))
        self.remove(*refs)
        await self._pending_removals.wait_for_all(
            {ref for ref in refs if ref in self.session.registrations.deregistering}
        )

    def put(self, *entries: Entry) -> None:
        """Register or update entries without waiting. Use :meth:`confirmed` to wait for the registry.

        An entry's ``alive`` value overrides any earlier :meth:`set_down`. If the registry rejects an entry
        (see :class:`rollbook.events.Rejected`), the client resends it after reconnecting or when you put it
        again.

        Raises:
            Problem: 400 ``bad_value`` if any entry is invalid. In that case, none of the entries is
                registered.
        """
        self._namespace.fill_and_call(self._put_entries, _check_local_entries(entries))

    def _put_entries(self, entries: Sequence[Entry]) -> None:
        self._pending_removals.fail_requests(
            (e.ref for e in entries),
            Problem("conflict", "the entry was registered again during deregistration"),
        )
        self.session.put_entries(entries)
        self._send_and_dispatch()

    def remove(self, *refs: EntryRef) -> None:
        """Remove entries without waiting. Use :meth:`deregister` to wait for the registry."""
        self._namespace.fill_and_call(self._remove_entries, refs)

    def _remove_entries(self, refs: Sequence[EntryRef]) -> None:
        self.session.remove_entries(refs)
        self._pending_confirmations.fail_requests(
            refs, Problem("unknown_instance", "the entry was removed before the registry confirmed it")
        )
        self._send_and_dispatch()

    drop = remove

    def set_down(self, *refs: EntryRef) -> None:
        """Report the given entries as unhealthy, and all other entries as healthy."""
        self._namespace.fill_and_call(self._set_down_entries, refs)

    def _set_down_entries(self, refs: Sequence[EntryRef]) -> None:
        self.session.set_down_entries(refs, self._clock())
        self._send_and_dispatch()

    async def confirmed(self, *refs: EntryRef) -> None:
        """Wait until the registry has accepted the given entries.

        Raises:
            Problem: 404 ``unknown_instance`` if an entry was never put or has been removed, or the error with
                which the registry rejected an entry.
        """
        await self._wait_for_namespace()
        refs = tuple(map(self._namespace.fill, refs))
        session = self.session
        for ref in refs:
            if ref not in session.entries:
                raise Problem(
                    "unknown_instance",
                    f"{_describe_entry_ref(ref)} is not registered by this client; call put() first",
                )
            problem = session.get_rejection(ref) or (
                None if session.is_confirmed(ref) else session.lease_problem
            )
            if problem is not None:
                raise copy_problem(problem)
        await self._pending_confirmations.wait_for_all(ref for ref in refs if not session.is_confirmed(ref))

    async def subscribe(
        self,
        service: str,
        *,
        namespace: str = UNSET_NAMESPACE,
        group: str = DEFAULT_GROUP,
        strategy: Strategy | Balancing | str | None = None,
    ) -> Subscription:
        """Subscribe to a service and wait for its first instance list.

        An unknown service has an empty list. Repeated calls return the same object, and retry the
        subscription if the registry has rejected it in the meantime.

        Args:
            service: Service name.
            namespace: Rollbook namespace of the service.
            group: Group of the service.
            strategy: Load balancing strategy for ``pick``, as in :meth:`Subscription.where`. It replaces any
                strategy set by an earlier call.

        Raises:
            Problem: 400 ``bad_value`` if an argument is invalid, 503 ``client_closed`` if the client is
                closed, or an error from the registry, such as 429 ``limit_reached``.
        """
        await self._wait_for_namespace()
        key = make_service_key(service, namespace=self._namespace.resolve(namespace), group=group)
        subscription, state = subscribed = self._subscribe_service(key, strategy)
        state.first_list_waiters += 1
        try:
            if state.problem is not None:
                self.refresh(key)
                await state.wait_for_new_answer()
            await state.wait_for_first_answer(lambda: subscription.view.known)
            state.is_wanted = True
        finally:
            state.first_list_waiters -= 1
            # While this call was waiting, another caller may have replaced the subscription with a new one.
            if (
                not (state.is_wanted or state.first_list_waiters or self._closed)
                and self._subscriptions.services.get(key) is subscribed
            ):
                self.unfollow(key)
        return subscription

    def follow(self, service: ServiceKey, strategy: Strategy | Balancing | str | None = None) -> Subscription:
        """Subscribe to a service without waiting for its first list. This works before :meth:`start`.

        Raises:
            Problem: 400 ``bad_value`` if the strategy is unknown, or 503 ``client_closed`` if the client is
                closed.
        """
        if self._closed:
            raise _client_closed_problem()
        subscribed = self._subscribe_service(self._namespace.fill(service), strategy)
        subscribed.state.is_wanted = True
        return subscribed.subscription

    def unfollow(self, service: ServiceKey) -> None:
        """Unsubscribe from a service on behalf of all callers.

        The instance list continues to be updated if the service matches a subscribed pattern.
        """
        service = self._namespace.fill(service)
        subscribed = self._subscriptions.services.get(service)
        if subscribed is not None:
            subscribed.state.is_wanted = False
            self.session.subscriptions.unfollow_service(service)
            self._subscriptions.end_stale_services()
            self._send_and_dispatch()

    async def subscribe_matching(
        self, pattern: str, *, namespace: str = UNSET_NAMESPACE, group: str = DEFAULT_GROUP
    ) -> Matching:
        """Subscribe to all services that match a pattern, and wait for their instance lists.

        ::

            shops = await client.subscribe_matching("shop-*", group="*")
            async for services in shops:
                print(*services)

        Args:
            pattern: Service name pattern, in which ``*`` matches any sequence of characters.
            namespace: Rollbook namespace. Wildcards are not supported here.
            group: Group name or pattern.

        Raises:
            Problem: 400 ``bad_value`` if an argument is invalid, 429 ``limit_reached`` if the session has too
                many patterns or services, or 503 ``client_closed`` if the client is closed.
        """
        await self._wait_for_namespace()
        valid_pattern = patterns.make_pattern(
            pattern, namespace=self._namespace.resolve(namespace), group=group
        )
        matching, state = subscribed = self._subscribe_pattern(valid_pattern)
        state.first_list_waiters += 1
        try:
            if state.problem is not None:
                raise copy_problem(state.problem)
            await state.wait_for_first_answer(lambda: state.has_answer and state.problem is None)
            for subscription, service_state in [
                self._subscriptions.services[service] for service in matching.services
            ]:
                while not (subscription.view.known or service_state.problem or service_state.end_reason):
                    await service_state.next_event.wait()
            state.raise_if_ended()
            state.is_wanted = True
        finally:
            state.first_list_waiters -= 1
            if (
                not (state.is_wanted or state.first_list_waiters or self._closed)
                and self._subscriptions.patterns.get(valid_pattern) is subscribed
            ):
                self.unfollow_matching(valid_pattern)
        return matching

    def follow_matching(self, pattern: Pattern) -> Matching:
        """Subscribe to a pattern without waiting.

        If more services match than the registry allows, the subscription includes as many as possible.

        Raises:
            Problem: 503 ``client_closed`` if the client is closed.
        """
        if self._closed:
            raise _client_closed_problem()
        subscribed = self._subscribe_pattern(self._namespace.fill(pattern))
        subscribed.state.is_wanted = True
        return subscribed.matching

    def unfollow_matching(self, pattern: Pattern) -> None:
        """Unsubscribe from a pattern. Services subscribed to by name or by another pattern are kept."""
        pattern = self._namespace.fill(pattern)
        if pattern in self._subscriptions.patterns:
            self._subscriptions.end_pattern(pattern)
            self.session.subscriptions.unfollow_pattern(pattern)
            self._subscriptions.end_stale_services()
            self._send_and_dispatch()

    def refresh(self, service: ServiceKey) -> None:
        """Compare the digest of a cached instance list with the registry's, and reload it if they differ."""
        self.session.subscriptions.refresh_list(self._namespace.fill(service))
        self._send_and_dispatch()

    @contextlib.asynccontextmanager
    async def config(
        self,
        data_id: str,
        *,
        namespace: str = UNSET_NAMESPACE,
        group: str = DEFAULT_GROUP,
        tag: str = "",
    ) -> AsyncIterator[ConfigSubscription]:
        """Watch a configuration for the duration of an ``async with`` block.

        ::

            async with client.config("app.yaml") as config:
                start(config.value)
                async for change in config.changes():
                    restart(config.value)

        The block starts after the registry has responded. If the configuration does not exist, its content is
        ``None`` until someone publishes it. Blocks that watch the same configuration share one subscription.

        Args:
            data_id: Name of the configuration.
            namespace: Rollbook namespace of the configuration.
            group: Group of the configuration.
            tag: Tag that selects a gray release. If no gray release applies, the client receives the regular
                version.

        Raises:
            Problem: 400 ``bad_value`` if an argument is invalid, 401 ``unauthenticated`` or 403 ``forbidden``
                if access is denied, 501 ``not_supported`` if the registry does not serve configurations, or
                503 ``client_closed`` if the client is closed.
        """
        await self._wait_for_namespace()
        ref = _make_config_ref(data_id, self._namespace.resolve(namespace), group, tag)
        shared = self._configs.get_or_add(ref)
        shared.users += 1
        try:
            self._send_and_dispatch()
            await shared.wait_for_first_answer(lambda: self._refresh_config(ref))
            yield ConfigSubscription(shared)
        finally:
            shared.users -= 1
            self._configs.end_if_unused(ref)
            self._send_and_dispatch()

    def follow_config(
        self,
        data_id: str,
        *,
        namespace: str = UNSET_NAMESPACE,
        group: str = DEFAULT_GROUP,
        tag: str = "",
        known: ConfigVersion | None = None,
    ) -> ConfigSubscription:
        """Watch a configuration without waiting for its content. This works before :meth:`start`.

        Args:
            data_id: Name of the configuration.
            namespace: Rollbook namespace of the configuration.
            group: Group of the configuration.
            tag: Tag that selects a gray release.
            known: A version that the caller has cached. If it is still current, the registry does not resend
                the content. A replica that may have missed changes cannot replace this version. Pass it even
                if it records a deletion, so that such a replica cannot bring the configuration back.

        Raises:
            Problem: 400 ``bad_value`` if an argument is invalid, or 503 ``client_closed`` if the client is
                closed.
            RuntimeError: If ``namespace`` is omitted in a pod that learns its namespace from the registry,
                and the client has not connected yet.
        """
        if self._closed:
            raise _client_closed_problem()
        ref = _make_config_ref(data_id, self._namespace.resolve(namespace), group, tag)
        shared = self._configs.get_or_add(ref, known)
        shared.is_followed = True
        self._send_and_dispatch()
        return ConfigSubscription(shared)

    def unfollow_config(self, config: ConfigSubscription) -> None:
        """Undo :meth:`follow_config`. The subscription continues while any :meth:`config` block uses it."""
        self._configs.unfollow(config.ref)
        self._send_and_dispatch()

    async def publish_config(
        self,
        data_id: str,
        text: str | bytes,
        *,
        namespace: str = UNSET_NAMESPACE,
        group: str = DEFAULT_GROUP,
        format: str = "",  # noqa: A002  # matches ConfigVersion.format
        expected_md5: str | None = None,
        note: str = "",
    ) -> ConfigVersion:
        """Publish a configuration and wait until the registry has stored it.

        This method uses the HTTP API; see the client's ``http_port`` argument.

        Args:
            data_id: Name of the configuration.
            text: Content to publish, at most 1 MiB when encoded as UTF-8.
            namespace: Rollbook namespace of the configuration.
            group: Group of the configuration.
            format: Content format, such as ``yaml``. By default, the format stays unchanged or is inferred
                from the extension of the data ID.
            expected_md5: Publish only if the current content has this MD5 hash, to avoid overwriting a
                concurrent change. Pass an empty string to publish only if the configuration does not exist.
            note: One-line description of the change for the history, at most 256 characters.

        Raises:
            Problem: 412 ``precondition_failed`` if ``expected_md5`` does not match. Other possible errors are
                400 ``bad_value``, 403 ``forbidden``, 413 ``too_large``, and 503 ``registry_unreachable``,
                ``store_unavailable`` or ``client_closed``.
        """
        await self._wait_for_namespace()
        key = make_config_key(data_id, namespace=self._namespace.resolve(namespace), group=group)
        content = check_config_content(
            text.encode(errors="surrogatepass") if isinstance(text, str) else text, "text"
        )
        await self.wait_connected()
        return await http_requests.publish_config(
            self._connection,
            self._get_http_urls(),
            key,
            content,
            details={name: value for name, value in (("type", format), ("note", note)) if value},
            expected_md5=expected_md5,
        )

    async def delete_config(
        self,
        data_id: str,
        *,
        namespace: str = UNSET_NAMESPACE,
        group: str = DEFAULT_GROUP,
        expected_md5: str | None = None,
    ) -> bool:
        """Delete a configuration through the HTTP API, and return whether it existed.

        The registry retains the history of a deleted configuration for a limited time.

        Args:
            data_id: Name of the configuration.
            namespace: Rollbook namespace of the configuration.
            group: Group of the configuration.
            expected_md5: Delete only if the current content has this MD5 hash.

        Raises:
            Problem: The same errors as :meth:`publish_config`.
        """
        await self._wait_for_namespace()
        key = make_config_key(data_id, namespace=self._namespace.resolve(namespace), group=group)
        await self.wait_connected()
        return await http_requests.delete_config(
            self._connection, self._get_http_urls(), key, expected_md5=expected_md5
        )

    def _describe_client(self, **fields: str | Callable[[], str]) -> None:
        """Add fields to `protocol.CLIENT_HEADER`. This is not part of the SDK's public API."""
        self._connection.client_fields.update(fields)

    def _report_config_status(self, configs: list[protocol.ConfigDelivery], *, owner: str = "") -> None:
        """Report the delivery status of configurations. This is not part of the SDK's public API."""
        self.session.config_watches.set_config_status(configs, owner)
        self._connection.request_send()

    async def _find_services(self, services: set[ServiceKey]) -> protocol.Done:
        """Send `protocol.Find`. This is not part of the SDK's public API."""
        return await self._wait_for_answer(self.session.request_spellings(services))

    def _send_ack(self, ack: protocol.Ack) -> None:
        """Send an acknowledgment that has been deferred. This is not part of the SDK's public API."""
        self.session.subscriptions.send_ack(ack)
        self._connection.request_send()

    def _refresh_config(self, config: ConfigRef) -> None:
        self.session.config_watches.refresh_config(config)
        self._send_and_dispatch()

    async def services(
        self, *, namespace: str = UNSET_NAMESPACE, group: str | None = None
    ) -> list[ServiceCount]:
        """List the services in a namespace, with their instance counts.

        This method uses the HTTP API; see the client's ``http_port`` argument. To be notified when services
        are added or removed, use :meth:`subscribe_matching` instead.

        Args:
            namespace: Rollbook namespace to list.
            group: Group to list, or ``None`` for all groups.

        Raises:
            Problem: 400 ``bad_value`` if an argument is invalid, 503 ``registry_unreachable`` if the HTTP API
                cannot be reached, or 503 ``client_closed`` if the client is closed.
        """
        await self._wait_for_namespace()
        namespace = identifiers.check_namespace(self._namespace.resolve(namespace))
        if group is not None:
            identifiers.check_group(group)
        await self.wait_connected()
        *others, last = self._get_http_urls()
        try:
            for base in others:
                with contextlib.suppress(Problem):
                    return await http_requests.fetch_all_services(
                        self._connection, base, namespace=namespace, group=group
                    )
            return await http_requests.fetch_all_services(
                self._connection, last, namespace=namespace, group=group
            )
        except Problem:
            self._require_running()  # Raise `client_closed` instead if the client was closed meanwhile.
            raise

    def _get_http_urls(self) -> list[str]:
        port = self._http_port
        return guess_http_urls(self.peer) if port is None else [make_http_url(self.peer, port)]

    async def barrier(self, *services: ServiceKey, timeout: float) -> bool:
        """Wait until the current subscribers of these services have acknowledged every change so far.

        Returns:
            Whether all subscribers acknowledged within ``timeout`` seconds.

        Raises:
            Problem: 503 ``registry_unreachable`` if the client is disconnected or loses its connection, or
                503 ``client_closed`` if the client is closed.
        """
        self._require_running()
        if self._namespace.name:  # Otherwise, the client has never connected, so the request fails.
            services = tuple(map(self._namespace.fill, services))
        done = await self._wait_for_answer(self.session.request_barrier(services, timeout))
        return done.complete

    async def _wait_for_namespace(self) -> None:
        self._require_running()
        if not self._namespace.name:
            await self.wait_connected()

    def _require_running(self) -> None:
        if self._closed:
            raise _client_closed_problem()
        if self._connection_task is None:
            raise RuntimeError("the client has not been started; use `async with` or call start() first")

    def _subscribe_service(
        self, service: ServiceKey, strategy: Strategy | Balancing | str | None
    ) -> ServiceSubscription:
        if isinstance(strategy, str):
            strategy = Balancing(strategy=strategy)
        if isinstance(strategy, Balancing):
            # Build a throwaway balancer, so that an invalid strategy fails before the client subscribes.
            balance.Balancer(self._make_surroundings(), check_balancing(strategy))
        subscribed = self._subscriptions.get_or_add_service(
            self.session.subscriptions.follow_service(service)
        )
        if strategy is not None:
            subscribed.subscription.balance_by(strategy)
        self._send_and_dispatch()
        return subscribed

    def _make_surroundings(self) -> Surroundings:
        feedback = balance.Feedback(self._clock, balance.Outliers())
        return balance.Surroundings(self._rng, self._clock, feedback, zone=lambda: self._zone)

    def _subscribe_pattern(self, pattern: Pattern) -> PatternSubscription:
        subscribed = self._subscriptions.patterns.get(pattern)
        if subscribed is None:
            subscribed = self._subscriptions.add_pattern(pattern)
            self.session.subscriptions.follow_pattern(pattern)
            self._send_and_dispatch()
        return subscribed

    async def _wait_for_answer(self, request_id: int) -> protocol.Done:
        answer = self._pending_answers.get_future(request_id)
        self._send_and_dispatch()
        return await asyncio.shield(answer)

    def _send_and_dispatch(self) -> None:
        self._connection.request_send()
        self._deliver_events()

    def _deliver_events(self) -> None:
        if self._dispatching:
            # A listener has called back into the client. The outer call delivers the new events in order.
            return
        self._dispatching = True
        try:
            while new_events := [*self._connection_events, *self.session.take_session_events()]:
                self._connection_events.clear()
                for event in new_events:
                    self._handle_event(event)
                    self._notify_listeners(event)
        finally:
            self._dispatching = False
        if self.session.attached is not self._was_attached:
            self._was_attached = self.session.attached
            self._connection.state_changes.notify_waiters()

    def _on_connection_event(self, event: events.Event) -> None:
        if isinstance(event, events.Connected):
            self._namespace.accept_offer(self._connection.offered_namespace)
        self._connection_events.append(event)
        self._deliver_events()

    def _notify_listeners(self, event: events.Event) -> None:
        for listener in self._listeners:
            try:
                listener(event)
            except Exception:
                # A faulty listener must not break the session or the other listeners.
                log.exception("a listener failed while handling %r", event)

    def _handle_event(self, event: events.Event) -> None:
        match event:
            case events.Confirmed(refs):
                self._refused_refs.difference_update(refs)
                for ref in refs:
                    self._pending_confirmations.complete_request(ref, None)
            case events.Withdrawn(refs):
                for ref in refs:
                    self._pending_removals.complete_request(ref, None)
            case events.Answered(id_, done, refusal):
                if done is not None:
                    self._pending_answers.complete_request(id_, done)
                else:
                    self._pending_answers.fail_requests(
                        [id_], refusal or Problem("internal", "no response received")
                    )
            case events.Rejected() | events.LeaseRefused():
                self._handle_refusal(event)
            case events.ConfigChanged() | events.ConfigConfirmed() | events.ConfigRefused():
                self._configs.handle_config_event(event)
            case _:
                self._subscriptions.handle_list_event(event)

    def _handle_refusal(self, event: events.Rejected | events.LeaseRefused) -> None:
        match event:
            case events.Rejected(ref, problem):
                self._pending_confirmations.fail_requests([ref], problem)
                self._handle_refused_entries(self._registered_refs & {ref}, problem)
            case events.LeaseRefused(problem):
                self._pending_confirmations.fail_all_requests(problem)
                self._pending_removals.fail_all_requests(problem)
                self._connection.state_changes.notify_waiters()
                self._handle_refused_entries(self._registered_refs, problem)

    def _handle_refused_entries(self, refs: set[EntryRef], problem: Problem) -> None:
        for ref in refs - self._refused_refs:
            log.warning("%s is no longer registered: %s", _describe_entry_ref(ref), problem.detail)
        self._refused_refs |= refs
        if refs:
            self._schedule_retry()

    def _schedule_retry(self) -> None:
        if self._retry_timer is None and not self._closed:
            pause = timeouts.REFUSAL_RETRY_INTERVAL * self._rng.uniform(0.5, 1.5)
            self._retry_timer = asyncio.get_running_loop().call_later(pause, self._retry_refused)

    def _retry_refused(self) -> None:
        self._retry_timer = None
        entries = self.session.entries
        self.session.put_entries([entries[ref] for ref in self._refused_refs if ref in entries])
        for service in self.session.refused_services:
            self.session.subscriptions.refresh_list(service)
        self._configs.refresh_refused()
        self._send_and_dispatch()


def _client_closed_problem() -> Problem:
    return Problem("client_closed", "the client is closed")


def _make_config_ref(data_id: str, namespace: str, group: str, tag: str) -> ConfigRef:
    key = make_config_key(data_id, namespace=namespace, group=group)
    return ConfigRef(key, check_config_tag(tag) if tag else "")


def _describe_entry_ref(ref: EntryRef) -> str:
    return f"{ref.service_key} at {ref.key}"


def _check_local_entries(entries: Sequence[Entry]) -> Sequence[Entry]:
    return [check_local_entry(entry, f"entries[{n}].") for n, entry in enumerate(entries)]

"""The bridge's sessions with Rollbook: one to watch each namespace, and as many more as the limits require.

Separate sessions publish the copies, so that a backlog of registrations cannot delay acknowledgments.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

from rollbook import Client, events
from rollbook.errors import Problem
from rollbook.model import Entry, Instance, check_local_entry
from rollbook.model.identifiers import DEFAULT_GROUP, InstanceKey, ServiceKey
from rollbook.patterns import Pattern
from rollbook.protocol import Ack
from rollbook_bridge.services.copy_rules import is_service_selected
from rollbook_bridge.services.session_limits import SessionLimits
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.api.rejections import PROBE_SERVICE

OVERFLOW_LISTING_INTERVAL: Final = 60.0
"""How often the bridge lists a namespace that has more services than one session can subscribe to."""


class LocalListener(Protocol):
    def on_local_change(self, key: ServiceKey) -> None: ...

    def on_import_rejected(self, key: ServiceKey, instance: InstanceKey, problem: Problem) -> None: ...

    def hold_ack(self, key: ServiceKey, send: Callable[[], None]) -> bool: ...


class LocalSide:
    def __init__(
        self, settings: BridgeSettings, make_client: Callable[[], Client], listener: LocalListener
    ) -> None:
        self._settings = settings
        self._make_client = make_client
        self._listener = listener
        self._limits = SessionLimits()
        self._clients: list[Client] = []
        self._watchers: dict[str, Client] = {}
        self._publishers: list[Client] = []
        # Services that did not fit into their namespace's session are subscribed to by name.
        self._overflow_watchers: list[Client] = []
        self._overflow: dict[ServiceKey, Client] = {}
        self._listings_due: dict[str, float] = {}  # 0 until the omitted services have been found
        self._listing_error = ""
        self._pattern_errors: dict[Pattern, str] = {}
        # The end of the registry's initial sync is visible only on an instance list. Subscribe to a probe
        # service in case the namespaces are empty.
        self._probe = ServiceKey(next(iter(settings.namespace_map)), DEFAULT_GROUP, PROBE_SERVICE)

    def start(self) -> None:
        self._open_session(self._publishers).follow(self._probe)
        for namespace in self._settings.namespace_map:
            client = self._watchers[namespace] = self._open_session([])
            for group, name in self._settings.service_patterns:
                client.follow_matching(Pattern(namespace, group, name))

    async def aclose(self) -> None:
        """Release this replica's copies. The other replica's identical copies stay registered."""
        await asyncio.gather(*(client.aclose() for client in self._clients))

    @property
    def has_answered(self) -> bool:
        """Whether the registry has responded to every pattern at least once."""
        return len(self._pattern_errors) == sum(len(c.session.patterns) for c in self._watchers.values())

    @property
    def read_error(self) -> str:
        """The reason that the instance lists may be outdated, or an empty string."""
        for client in (*self._watchers.values(), *self._overflow_watchers):
            # A session that has just been opened is not a failure.
            if not client.connected and (client.last_heard or client.last_error):
                return client.last_error or "not connected"
        return next(filter(None, self._pattern_errors.values()), "")

    @property
    def error(self) -> str:
        refusals = (c.session.lease_problem.detail for c in self._publishers if c.session.lease_problem)
        return self.read_error or self._listing_error or next(refusals, "")

    def is_complete(self) -> bool:
        """Return whether the registry has settled and has sent every instance list."""
        return (
            self.has_answered
            and not self.read_error
            and all(self._listings_due.values())
            and all(
                view.settled or key in client.session.refused_services
                for client in self._clients
                for key, view in client.session.views.items()
            )
        )

    def is_published(self) -> bool:
        return all(c.session.is_confirmed(ref) for c in self._publishers for ref in c.session.entries)

    def get_instances(self, key: ServiceKey) -> Sequence[Instance]:
        for client in (self._overflow.get(key), self._watchers[key.namespace]):
            view = client.session.views.get(key) if client else None
            if view is not None and view.known:
                return view.instances
        return ()

    def publish(self, key: ServiceKey, instances: Iterable[Instance]) -> None:
        """Register or update copies, and report each rejection to the listener."""
        self._put_entries([_make_entry(key, i) for i in instances])

    def withdraw(self, key: ServiceKey, instances: Iterable[Instance]) -> None:
        refs = [_make_entry(key, i).ref for i in instances]
        for client in self._publishers if refs else ():
            client.remove(*(ref for ref in refs if ref in client.session.entries))

    async def maintain(self) -> None:
        """Retry rejected leases and patterns, and find the services omitted from pattern subscriptions."""
        for client in self._publishers:
            if client.session.lease_problem:
                client.put()  # attaches again
        for pattern, error in list(self._pattern_errors.items()):
            client = self._watchers[pattern.namespace]
            if error and not any(map(pattern.matches, client.session.views)):
                client.unfollow_matching(pattern)
                client.follow_matching(pattern)
        for namespace, due in list(self._listings_due.items()):
            if time.monotonic() >= due and self._watchers[namespace].connected:
                await self._list_overflow(namespace)

    async def _list_overflow(self, namespace: str) -> None:
        watcher = self._watchers[namespace]
        obsolete = {key for key in self._overflow if key.namespace == namespace}
        try:
            found = await watcher.services(namespace=namespace)
        except Problem as problem:
            self._listing_error = f"cannot list the services of {namespace}: {problem.detail}"
            return
        self._listing_error = ""
        self._listings_due[namespace] = time.monotonic() + OVERFLOW_LISTING_INTERVAL
        for key in (ServiceKey(namespace, s.group, s.service) for s in found):
            obsolete.discard(key)
            if key not in watcher.session.views and is_service_selected(key, self._settings.service_patterns):
                self._follow_by_name(key)
        for key in obsolete:
            if not self.get_instances(key):
                self._overflow.pop(key).unfollow(key)

    def _follow_by_name(self, key: ServiceKey) -> None:
        if key not in self._overflow:
            free = (c for c in self._overflow_watchers if len(c.session.views) < self._limits.subscriptions)
            self._overflow[key] = next(free, None) or self._open_session(self._overflow_watchers)
            self._overflow[key].follow(key)

    def _put_entries(self, entries: list[Entry]) -> None:
        batches: dict[Client, list[Entry]] = {}
        added: dict[Client, int] = {}
        for entry in entries:
            ref = entry.ref
            client = next((c for c in self._publishers if ref in c.session.entries), None)
            if client is None:
                limit = self._limits.entries
                free = (c for c in self._publishers if len(c.session.entries) + added.get(c, 0) < limit)
                client = next(free, None) or self._open_session(self._publishers)
                added[client] = added.get(client, 0) + 1
            batches.setdefault(client, []).append(entry)
        for client, batch in batches.items():
            try:
                client.put(*batch)
            except Problem as problem:
                if len(batch) == 1:
                    self._reject_entry(client, batch[0], problem)
                else:
                    for entry in batch:
                        self._put_entries([entry])

    def _reject_entry(self, client: Client, entry: Entry, problem: Problem) -> None:
        # This also removes any previously accepted version, whose health would otherwise go stale.
        client.remove(entry.ref)
        if self._limits.learn_from(problem):
            self._put_entries([entry])
        else:
            self._listener.on_import_rejected(entry.service_key, entry.ref.key, problem)

    def _open_session(self, pool: list[Client]) -> Client:
        client = self._make_client()
        client.listen(partial(self._on_event, client, is_watcher=pool is not self._publishers))
        if pool is not self._publishers:
            send = client._send_ack  # noqa: SLF001  # this hook exists for the bridge
            client.session.defer_ack = partial(self._defer_ack, send)
        client.start()
        pool.append(client)
        self._clients.append(client)
        return client

    def _defer_ack(self, send: Callable[[Ack], None], ack: Ack) -> bool:
        return self._listener.hold_ack(ack.service_key, partial(send, ack))

    def _on_event(self, client: Client, event: events.Event, *, is_watcher: bool) -> None:
        match event:
            case events.ListChanged(service) if is_watcher:
                self._listener.on_local_change(service)
            case events.Rejected(ref, problem) if ref in client.session.entries:
                self._reject_entry(client, client.session.entries[ref], problem)
            case events.NotListed(service, problem) if self._limits.learn_from(problem):
                self._listings_due.setdefault(service.namespace, time.monotonic())
                self._follow_by_name(service)
            case events.PatternAnswered(pattern, refusal):
                if refusal and self._limits.learn_from(refusal):
                    self._listings_due[pattern.namespace], refusal = 0, None
                self._pattern_errors[pattern] = refusal.detail if refusal else ""


def find_invalid_value(key: ServiceKey, instance: Instance) -> str:
    """Return the reason that no Rollbook registry would accept a copy, or an empty string."""
    try:
        check_local_entry(_make_entry(key, instance))
    except Problem as problem:
        return problem.detail
    return ""


def _make_entry(key: ServiceKey, instance: Instance) -> Entry:
    return Entry(
        namespace=key.namespace,
        group=key.group,
        service=key.name,
        ip=instance.ip,
        port=instance.port,
        cluster=instance.cluster,
        weight=instance.weight,
        enabled=instance.enabled,
        alive=instance.healthy,
        metadata=instance.metadata,
        instance_id=instance.instance_id,
    )

"""Configuration change notifications for a Nacos gRPC client.

A push identifies the configuration but does not include its content. The client acknowledges the push and
sends a new listen request with its current MD5 hash. If the response reports a difference, the client fetches
the content.

An acknowledgment does not prove that the client will act. The Python and Go clients mark a configuration as
synchronized when a request completes, which discards any push that arrived in the meantime. Pushes are
therefore repeated until the client has the current content. They must stop at that point, because a push to
an up-to-date Python client makes it poll every 5 seconds until the next change.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from rollbook.backoff import compute_backoff
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_common.nacos.messages import ConfigChangeNotify, encode_message
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.listener import ConfigListener

PUSH_TIMEOUT: Final = 10.0
"""Seconds to wait for an acknowledgment before dropping the subscription.

The Go client never unsubscribes, and simply stops acknowledging pushes instead. The connection is left open
because the client may have other listeners.
"""

MAX_SPELLINGS: Final = 16
"""Maximum number of names that one connection can use for the same Rollbook namespace.

The limit is needed because a wildcard alias maps any number of names to one namespace.
"""

MAX_PUSHES: Final = 64
"""Maximum number of unacknowledged pushes per client.

Further pushes are queued, since an import can change thousands of configurations at a time.
"""

MIN_REPEAT_DELAY: Final = 0.5
MAX_REPEAT_DELAY: Final = 30.0
"""Seconds between pushes to a client that stays out of date. The delay doubles after each push."""

_PUSH_ID_PREFIX: Final = "config/"


class _Push(NamedTuple):
    md5: str
    sent_at: float


class _Repeat(NamedTuple):
    due_at: float
    retries: int


class GrpcConfigListener(ConfigListener):
    """Notifies a client of changes, with at most one push in flight per configuration."""

    __slots__ = (
        "_center",
        "_clock",
        "_fetches_after_push",
        "_fetching",
        "_pushes",
        "_repeats",
        "_send",
        "_spellings",
        "_waiting",
        "is_closed",
    )

    def __init__(
        self,
        center: ConfigCenter,
        client: ConfigClient,
        *,
        send: Callable[[bytes], None],
        clock: Callable[[], float],
        is_application: bool = True,
        fetches_after_push: bool = False,
        aliased_namespaces: Iterable[str] = (DEFAULT_NAMESPACE,),
    ) -> None:
        super().__init__(client, protocol="grpc", is_application=is_application)
        self._center = center
        self._send = send
        self._clock = clock
        self._fetches_after_push = fetches_after_push
        self._pushes: dict[ConfigKey, _Push] = {}
        self._waiting: dict[ConfigKey, None] = {}
        self._repeats: dict[ConfigKey, _Repeat] = {}
        self._fetching: set[ConfigKey] = set()
        """The configurations that the client fetches next, because it has learned that they have changed."""
        # Clients look up a pushed configuration under the namespace name that they subscribed with, such as
        # "", "public", or an alias. Python clients share a connection, so it can use several names.
        self._spellings: dict[str, tuple[str, ...]] = dict.fromkeys(aliased_namespaces, ())
        self.is_closed = False

    def listen(self, key: ConfigKey, md5: str, tenant: str, *, compare: bool = True) -> bool:
        """Subscribe the client to a configuration, and return whether its copy is already out of date."""
        if self.is_closed:
            return False
        current = self._center.catalog.find_md5(key, self.client, md5) if compare else md5
        known = self.configs.get(key)
        if known is None or (known.confirmed, known.notified) != (md5, current):
            self._center.subscriptions.subscribe(self, key, md5)
            if current != md5:
                self._center.subscriptions.set_notified(self, key, current)
        spellings = self._spellings.get(key.namespace)
        if spellings is not None and tenant.strip() not in spellings:
            self._spellings[key.namespace] = (tenant.strip(), *spellings)[:MAX_SPELLINGS]
        self._end_push(key)
        if md5 == current:
            self._fetching.discard(key)
            self._repeats.pop(key, None)
            return False
        self._fetching.add(key)
        self._schedule_repeat(key, 0)
        return True

    def note_fetch(self, key: ConfigKey, md5: str) -> None:
        """Record that the client has fetched the content with this hash.

        The Python and Rust clients send no listen request after a fetch, so the fetch is their only
        confirmation. Other reads are ignored, because a read by the application does not update a listener.
        """
        if key in self._fetching:
            self._fetching.remove(key)
            self._repeats.pop(key, None)
            self._center.subscriptions.subscribe(self, key, md5)
            self._end_push(key)

    def stop_listening(self, key: ConfigKey) -> None:
        self._center.subscriptions.unsubscribe(self, key)
        self._fetching.discard(key)
        self._repeats.pop(key, None)
        self._end_push(key)

    def close(self) -> None:
        """Remove all subscriptions, and ignore any listen requests that are still waiting for the store."""
        self.is_closed = True
        self._center.subscriptions.remove_listener(self, has_disconnected=True)
        self._pushes.clear()
        self._waiting.clear()
        self._fetching.clear()
        self._repeats.clear()

    # --- pushes ----------------------------------------------------------------------------------------

    def notify_config(self, key: ConfigKey, config: StoredConfig | None) -> None:
        self._schedule_repeat(key, 0)
        self._queue_push(key, config.record.md5 if config is not None else "")

    def prompt_to_listen_again(self) -> None:
        """Announce a change to every configuration, immediately before the stream is terminated.

        The Go SDK before 2.3.0 does not restore its listeners when it reconnects. After a push, however, it
        retries its listen request until one succeeds, which can only happen on the new connection.
        """
        for key, state in self.configs.items():
            self._push_change(key, state.notified)

    def _schedule_repeat(self, key: ConfigKey, retries: int) -> None:
        delay = compute_backoff(retries, MIN_REPEAT_DELAY, MAX_REPEAT_DELAY)
        self._repeats[key] = _Repeat(self._clock() + delay, retries)

    def _queue_push(self, key: ConfigKey, md5: str) -> None:
        if key in self._pushes:
            return  # the next push is sent when the pending one is acknowledged
        if len(self._pushes) < MAX_PUSHES:
            self._push_change(key, md5)
        else:
            self._waiting[key] = None

    def _push_change(self, key: ConfigKey, md5: str) -> None:
        self._pushes[key] = _Push(md5, self._clock())
        if self._fetches_after_push:
            self._fetching.add(key)
        for tenant in self._spellings.get(key.namespace, (key.namespace,)):
            message = ConfigChangeNotify(
                request_id=f"{_PUSH_ID_PREFIX}{md5}/{key}",
                data_id=key.data_id,
                group=key.group,
                tenant=tenant or msgspec.UNSET,
            )
            self._send(encode_message(message))

    def _end_push(self, key: ConfigKey) -> None:
        self._waiting.pop(key, None)
        if self._pushes.pop(key, None) is not None and self._waiting:
            next_key = next(iter(self._waiting))
            del self._waiting[next_key]
            self._push_change(next_key, self.configs[next_key].notified)

    def acknowledge_push(self, request_id: str) -> bool:
        """Process an acknowledgment. Return ``False`` if the ID does not belong to a configuration push."""
        if not request_id.startswith(_PUSH_ID_PREFIX):
            return False
        md5, *names = request_id.removeprefix(_PUSH_ID_PREFIX).split("/")
        key = ConfigKey(*names) if len(names) == len(ConfigKey._fields) else None
        push = self._pushes.get(key) if key is not None else None
        if key is not None and push is not None and push.md5 == md5:
            self._end_push(key)
            if self.configs[key].notified != md5:
                self._push_change(key, self.configs[key].notified)
        return True

    def expire_pushes(self, now: float) -> None:
        """Drop subscriptions whose pushes have timed out. The client's next listen request restores them."""
        if self._pushes:
            for key in [key for key, push in self._pushes.items() if now - push.sent_at >= PUSH_TIMEOUT]:
                self.stop_listening(key)

    def repeat_pushes(self, now: float) -> None:
        """Notify the client again of each change that it has not picked up in time."""
        if not self._repeats:
            return
        for key, repeat in [item for item in self._repeats.items() if item[1].due_at <= now]:
            state = self.configs[key]
            if state.confirmed == state.notified:
                del self._repeats[key]
            else:
                self._schedule_repeat(key, repeat.retries + 1)
                self._queue_push(key, state.notified)

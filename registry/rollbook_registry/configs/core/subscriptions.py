"""Tracks the clients that watch configurations, and notifies them of changes."""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook_common.program.pausable_computations import BYTES_PER_STEP, ITEMS_PER_STEP
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.disconnects import Disconnects
from rollbook_registry.configs.core.listener import ConfigListener, ListenerState
from rollbook_registry.configs.core.returning_long_polls import AnsweredPolls
from rollbook_registry.configs.core.rollout_time import Rollouts


class ConfigSubscriptions:
    """Owns the listeners of each configuration, for all protocols, and the rounds that notify them.

    For each subscription, it records the MD5 hash that was last sent and the hash that the client last
    confirmed. The first decides whether a notification is needed, and the second shows whether the client is
    up to date.

    A change starts a round, which compares every listener of that configuration with the catalog. Rounds are
    spread over several event loop iterations, so a large fan-out does not block other requests, and changes
    made during a round are coalesced into one further round. The content and the client's permission are
    looked up when the notification is sent. A client can therefore skip versions, and it receives no content
    after its permission is revoked.
    """

    def __init__(
        self,
        catalog: ConfigCatalog,
        *,
        can_read: Callable[[ClientIdentity, ConfigKey], bool],
        call_soon: Callable[[Callable[[], None]], object],
        clock: Callable[[], float],
        wall: Callable[[], float],
        observe_rollout: Callable[[float], None] = lambda _: None,
        may_be_stale: Callable[[], bool] = lambda: False,
    ) -> None:
        """Initialize the subscriptions.

        Args:
            call_soon: Schedules a function for the next event loop iteration.
            observe_rollout: Called with the duration of each completed rollout. See `Rollouts`.
            may_be_stale: Returns whether clients may have subscribed with newer content than the catalog has.
                No content is pushed during that time, so call `notify_all_changes` afterward.
        """
        self._may_be_stale = may_be_stale
        self._has_held_back = False
        self._catalog = catalog
        self._can_read = can_read
        self._call_soon = call_soon
        self._listeners: dict[ConfigKey, dict[ConfigListener, None]] = {}
        self._pending: dict[ConfigKey, deque[ConfigListener]] = {}
        self._changed_again: set[ConfigKey] = set()
        self._published: set[ConfigKey] = set()
        """The keys in `_pending` that were just published, so their metadata may have changed too."""
        self._wall = wall
        self._rollouts = Rollouts(clock, observe_rollout)
        self._answered_polls = AnsweredPolls(clock)
        self.disconnects = Disconnects(catalog, wall)
        self.counts: Counter[str] = Counter()
        """The number of subscriptions by applications, per protocol."""
        self.push_counts: Counter[str] = Counter()

    @property
    def count(self) -> int:
        return self.counts.total()

    def subscribe(self, listener: ConfigListener, key: ConfigKey, md5: str) -> None:
        """Subscribe a listener to future changes.

        ``md5`` is the hash of the client's current content, or empty if it has none. Subscribing does not
        report an existing difference, so the caller must compare the hashes first or call `notify_changes`.
        """
        if key not in listener.configs:
            self._listeners.setdefault(key, {})[listener] = None
            self.counts[listener.protocol] += listener.is_application
            listener.configs[key] = ListenerState(md5, md5, self._wall())
            if listener.is_poll:
                self._answered_polls.remove(key, listener)
            return
        # Nacos clients confirm new content by repeating their listen request.
        self.confirm_text(listener, key, md5)
        self.set_notified(listener, key, md5)

    def unsubscribe(self, listener: ConfigListener, key: ConfigKey) -> None:
        state = listener.configs.pop(key, None)
        if state is None:
            return
        if listener.is_poll and state.notified != state.confirmed:
            self._answered_polls.add(key, listener, state)
        self.counts[listener.protocol] -= listener.is_application
        if listener.is_application:
            self.disconnects.note_unsubscription(key)
        self._rollouts.remove_listener(key, listener)
        listeners = self._listeners[key]
        del listeners[listener]
        if not listeners:
            del self._listeners[key]

    def remove_listener(self, listener: ConfigListener, *, has_disconnected: bool = False) -> None:
        if has_disconnected:
            self.disconnects.add(listener)
        for key in list(listener.configs):
            self.unsubscribe(listener, key)

    def confirm_text(self, listener: ConfigListener, key: ConfigKey, md5: str) -> None:
        """Record that the client now has the content with this hash."""
        state = listener.configs.get(key)
        if state is None:
            return
        if md5 != state.confirmed:
            listener.configs[key] = ListenerState(md5, state.notified, self._wall())
        if md5 == state.notified:
            self._rollouts.remove_listener(key, listener)

    def set_notified(self, listener: ConfigListener, key: ConfigKey, md5: str) -> None:
        """Record the hash that was last sent to the client, whether by a notification or in a response."""
        state = listener.configs.get(key)
        if state is not None:
            listener.configs[key] = ListenerState(state.confirmed, md5, state.since)

    def notify_changes(self, keys: Iterable[ConfigKey], *, published: bool = False) -> None:
        """Schedule a notification for each listener whose content has changed since its last notification.

        Set ``published`` if the configurations have just been written. Listeners whose content is unchanged
        are then notified of the metadata.
        """
        was_idle = not self._pending
        for key in keys:
            if key in self._pending:
                self._changed_again.add(key)
            else:
                self._begin_round(key)
            if published and key in self._pending:
                self._published.add(key)
        if was_idle and self._pending:
            self._call_soon(self._notify_some)

    def notify_all_changes(self) -> None:
        """Recheck every subscription. Used after a permission change, or if changes may have been missed."""
        published, self._has_held_back = self._has_held_back, False
        self.notify_changes(list(self._listeners), published=published)

    def _notify_some(self) -> None:
        left = ITEMS_PER_STEP
        try:
            while self._pending and left > 0:
                key, listeners = next(iter(self._pending.items()))
                while listeners and left > 0:
                    # A session receives the content immediately, so notify fewer listeners in each step if
                    # the content is large.
                    left -= 1 + self._notify_listener(listeners.popleft(), key) // BYTES_PER_STEP
                if not listeners:
                    self._end_round(key)
        finally:
            # Reschedule even after an error, so that one failing listener cannot stop all notifications.
            if self._pending:
                self._call_soon(self._notify_some)

    def _end_round(self, key: ConfigKey) -> None:
        del self._pending[key]
        if key in self._changed_again:
            self._changed_again.remove(key)
            self._begin_round(key)
        if key not in self._pending:
            self._published.discard(key)
        self._rollouts.end_notifications(key)

    def _begin_round(self, key: ConfigKey) -> None:
        if listeners := self._listeners.get(key):
            self._pending[key] = deque(listeners)
            self._rollouts.begin_notifications(key)

    def _notify_listener(self, listener: ConfigListener, key: ConfigKey) -> int:
        """Notify a listener if necessary, and return the size of the content that is new to it."""
        state = listener.configs.get(key)
        if state is None:
            return 0
        if not self._can_read(listener.identity, key):
            listener.notify_forbidden(key)
            return 0
        if self._may_be_stale():
            # While the catalog catches up, it passes through versions that the client may have left behind.
            self._has_held_back = True
            return 0
        try:
            # Look up the version at send time, so that rapid changes are coalesced into one notification.
            config = self._catalog.find_config(key, listener.client)
        except Problem:
            return 0  # the content is still in transit, and its arrival starts another round
        md5 = config.record.md5 if config is not None else ""
        if md5 != state.notified:
            if listener.is_application:
                self._rollouts.wait_for_listener(key, listener)
            self.push_counts[listener.protocol] += 1
            listener.notify_config(key, config)
            self.set_notified(listener, key, md5)
            return len(config.content) if config is not None else 0
        if config is not None and key in self._published:
            listener.notify_details(key, config)
        return 0

    def find_clients(self, key: ConfigKey) -> list[tuple[ConfigListener, ListenerState]]:
        """Return a configuration's listeners and their states, including clients between long polls."""
        listening = [(listener, listener.configs[key]) for listener in self.listeners_of(key)]
        return listening + self._answered_polls.find_clients(key)

    def has_several_listeners(self, key: ConfigKey) -> bool:
        return len(self._listeners.get(key, ())) > 1

    def listeners_of(self, key: ConfigKey) -> list[ConfigListener]:
        return [listener for listener in self._listeners.get(key, ()) if listener.is_application]

    def list_watched_configs(self) -> list[ConfigKey]:
        """Return the configurations that applications watch, including those between two long polls."""
        watched = (
            key for key, listeners in self._listeners.items() if any(one.is_application for one in listeners)
        )
        return [*watched, *self._answered_polls.list_configs()]

    def iter_missing_configs(self) -> Iterator[ConfigKey]:
        """Yield the configurations that applications watch but that do not exist."""
        for key, listeners in self._listeners.items():
            if self._catalog.exists(key) or key in self._catalog.unreadable:
                continue
            if any(listener.is_application for listener in listeners):
                yield key

    def all_listeners(self) -> list[ConfigListener]:
        return list(dict.fromkeys(listener for key in self._listeners for listener in self.listeners_of(key)))

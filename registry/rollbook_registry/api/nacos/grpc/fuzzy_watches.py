"""Nacos 3 fuzzy watches, which notify a client when matching configurations or services appear or disappear.

Pushes contain only names. Each push reports the current state, and the client ignores anything that it
already knows. Acknowledgments are not tracked, because the client does a full resync every 3 minutes.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from itertools import batched
from typing import Any, Final, Protocol

from rollbook.errors import bad_size, bad_value, over_limit
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_NAMESPACE, ServiceKey
from rollbook_common.nacos import messages
from rollbook_common.program.pacing import paced, run_slice
from rollbook_registry.auth.core.identity import ClientIdentity

INITIAL_SYNC: Final = "FUZZY_WATCH_INIT_NOTIFY"
INITIAL_SYNC_FINISHED: Final = "FINISH_FUZZY_WATCH_INIT_NOTIFY"
LATER_SYNC: Final = "FUZZY_WATCH_DIFF_SYNC_NOTIFY"

_PATTERN_SEPARATOR: Final = ">>"

NAMES_PER_PUSH: Final = 500

MAX_PATTERN_LENGTH: Final = 1024
"""Maximum length of a pattern as the client sends it. This allows for the longest names and their wildcards.
"""


class WatchPattern[K](Protocol):
    @property
    def namespace(self) -> str: ...

    def matches(self, key: K, /) -> bool: ...


class FuzzyWatcher[K: (ServiceKey, ConfigKey), P: WatchPattern[Any]]:
    """One client's watch patterns and the names that have been reported to it.

    Attributes:
        patterns: The parsed patterns, keyed by the string that the client sent.
        known: The names that the client is assumed to have.
        resolve_namespace: Returns the Rollbook namespace for a Nacos namespace, if the client is relayed.
    """

    def __init__(
        self,
        watches: FuzzyWatches[K, P],
        send: Callable[[bytes], None],
        resolve_namespace: Callable[[str], str] | None,
    ) -> None:
        self._watches: FuzzyWatches[K, P] = watches
        self._send = send
        self.resolve_namespace = resolve_namespace
        self.identity: ClientIdentity
        self.patterns: dict[str, P] = {}
        self.known: set[K] = set()

    def close(self) -> None:
        self.patterns.clear()
        self.known.clear()
        self._watches.remove_watcher(self)

    def remove_pattern(self, text: str) -> None:
        self.patterns.pop(text, None)
        if not self.patterns:
            self.close()

    def push_change(self, key: K, *, exists: bool) -> None:
        if exists == (key in self.known):
            return
        # A known name may belong to a pattern that has since been canceled. It is forgotten here, because
        # canceling would otherwise have to compare every known name with every remaining pattern.
        self.known.discard(key)
        spellings = {
            self._spell(key, text) for text, pattern in self.patterns.items() if pattern.matches(key)
        }
        if exists and spellings:
            self.known.add(key)
        self._push(*(self._watches.make_change(spelling, exists=exists) for spelling in spellings))

    async def push_differences(
        self, text: str, matching: list[K], received: set[K], *, is_initial: bool
    ) -> None:
        """Push the difference between a pattern's current matches and the names that the client has."""
        differing = []
        async for key in paced(matching):
            if key not in received:
                differing.append(key)
            elif self._update_known(key):
                received.remove(key)
        differing += received
        batches = list(batched(differing, NAMES_PER_PUSH, strict=False))
        async for number, batch in paced(enumerate(batches, 1)):
            if text not in self.patterns:
                return  # the watch was canceled, or the connection has closed
            # Look the names up again, so that this push cannot undo a change that was pushed in the meantime.
            names = {self._spell(key, text): self._update_known(key, self.patterns[text]) for key in batch}
            sync = messages.FuzzyWatchSync(
                group_key_pattern=text,
                sync_type=INITIAL_SYNC if is_initial else LATER_SYNC,
                total_batch=len(batches),
                current_batch=number,
            )
            self._push(*self._watches.make_sync(sync, names))
        if is_initial and text in self.patterns:
            sync = messages.FuzzyWatchSync(group_key_pattern=text, sync_type=INITIAL_SYNC_FINISHED)
            self._push(*self._watches.make_sync(sync, {}))

    def _spell(self, key: K, text: str) -> K:
        """Return the key with the namespace that the client asked for. Clients ignore other namespaces."""
        if self.resolve_namespace and key.namespace == self.patterns[text].namespace:
            return key._replace(namespace=_split_pattern(text)[0])
        return key

    def _update_known(self, key: K, pattern: P | None = None) -> bool:
        """Return whether a name is visible to the client. If it is, add it to ``known``."""
        is_visible = self._watches.can_see(self.identity, key) and (pattern is None or pattern.matches(key))
        if is_visible and self.patterns:
            self.known.add(key)
        return is_visible

    def _push(self, *pushes: messages.FuzzyWatchPush) -> None:
        for push in pushes:
            push.request_id = self._watches.next_push_id()
            self._send(messages.encode_message(push))


class FuzzyWatches[K: (ServiceKey, ConfigKey), P: WatchPattern[Any]](ABC):
    """Tracks the fuzzy watches of all connections on one kind of name, and distributes changes to them."""

    def __init__(self, *, max_patterns: int) -> None:
        self._max_patterns = max_patterns
        self._watchers: dict[FuzzyWatcher[K, P], None] = {}
        self._changed: dict[K, None] = {}
        self._pushes: Iterator[None] | None = None
        self._last_push_id = 0

    @abstractmethod
    def can_see(self, identity: ClientIdentity, key: K) -> bool:
        """Return whether a name exists and the client can read it. Every pushed name passes this check."""

    @abstractmethod
    def make_change(self, key: K, *, exists: bool) -> messages.FuzzyWatchPush: ...

    @abstractmethod
    def make_sync(self, sync: messages.FuzzyWatchSync, names: dict[K, bool]) -> list[messages.FuzzyWatchPush]:
        """Return the pushes for one batch of names, each of which is mapped to whether it exists."""

    @abstractmethod
    def _make_pattern(self, namespace: str, group: str, name: str) -> P: ...

    @abstractmethod
    async def _find_matches(self, identity: ClientIdentity, pattern: P) -> list[K]:
        """Return the matching names that the client can read."""

    @abstractmethod
    def _parse_key(self, text: str) -> K | None: ...

    def next_push_id(self) -> str:
        self._last_push_id += 1
        return f"watch/{self._last_push_id}"

    def remove_watcher(self, watcher: FuzzyWatcher[K, P]) -> None:
        self._watchers.pop(watcher, None)

    async def watch_pattern(
        self,
        watcher: FuzzyWatcher[K, P],
        identity: ClientIdentity,
        text: str,
        received: Iterable[str],
        *,
        is_initial: bool,
    ) -> None:
        """Send a client the current matches of a pattern, and subscribe it to future changes.

        Raises:
            Problem: 400 ``bad_value`` if the pattern is invalid, or 429 ``limit_reached`` if the connection
                has too many patterns.
        """
        requested, group, name_pattern = _split_pattern(text)
        namespace = watcher.resolve_namespace(requested) if watcher.resolve_namespace else requested
        pattern = self._make_pattern(namespace, group, name_pattern)
        if text not in watcher.patterns and len(watcher.patterns) >= self._max_patterns:
            raise over_limit(
                f"a connection can watch at most {self._max_patterns} patterns",
                "--max-patterns",
                self._max_patterns,
                field="groupKeyPattern",
            )
        watcher.identity = identity
        watcher.patterns[text] = pattern
        # Register the watcher first. The search yields to the event loop, so changes could be missed.
        self._watchers[watcher] = None
        matching = await self._find_matches(identity, pattern)
        received_keys = {
            key._replace(namespace=namespace) if key.namespace == requested else key
            async for name in paced(received)
            if (key := self._parse_key(name)) is not None
        }
        await watcher.push_differences(text, matching, received_keys, is_initial=is_initial)

    def _note_changes(self, keys: Iterable[K]) -> None:
        if not self._watchers:
            return
        self._changed.update(dict.fromkeys(keys))
        if self._pushes is None and self._changed:
            self._pushes = self._push_changes()
            asyncio.get_running_loop().call_soon(self._push_some, self._pushes)

    def _push_changes(self) -> Iterator[None]:
        """Offer each change to each watcher. One step compares one name with one connection's patterns."""
        try:
            while self._changed:
                changed, self._changed = self._changed, {}
                for key in changed:
                    for watcher in list(self._watchers):
                        watcher.push_change(key, exists=self.can_see(watcher.identity, key))
                        yield
        finally:
            self._pushes = None

    def _push_some(self, pushes: Iterator[None]) -> None:
        if not run_slice(pushes):
            asyncio.get_running_loop().call_soon(self._push_some, pushes)


def _split_pattern(text: str) -> tuple[str, str, str]:
    if len(text) > MAX_PATTERN_LENGTH:
        raise bad_size(
            "groupKeyPattern", f"{len(text)} characters", f"at most {MAX_PATTERN_LENGTH} characters"
        )
    match text.split(_PATTERN_SEPARATOR):
        case namespace, group, name if group and name:
            return namespace.strip() or DEFAULT_NAMESPACE, group, name
    raise bad_value(
        "groupKeyPattern", text, "of the form NAMESPACE>>GROUP>>NAME, where GROUP and NAME can contain '*'"
    )

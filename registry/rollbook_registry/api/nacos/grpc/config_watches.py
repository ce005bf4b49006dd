"""Nacos 3 fuzzy watches, which notify a client when matching configurations are created or deleted.

Pushes contain only configuration names. Each push reports the current state, and the client ignores anything
that it already knows. Acknowledgments are not tracked, because the client does a full resync every 3 minutes.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook._shared.configs.models import MAX_DATA_ID_LENGTH, ConfigKey
from rollbook._shared.model.identifiers import DEFAULT_NAMESPACE, MAX_NAMESPACE_LENGTH
from rollbook.errors import Problem, bad_size, bad_value
from rollbook.patterns import check_name_pattern, compile_wildcards
from rollbook_registry.api.nacos.grpc import messages
from rollbook_registry.configs.records import VersionKey
from rollbook_registry.pacing import paced, run_slice, select_paced

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from rollbook_registry.auth.identity import ClientIdentity
    from rollbook_registry.configs.center import ConfigCenter

ADDED: Final = "ADD_CONFIG"
DELETED: Final = "DELETE_CONFIG"
INITIAL_SYNC: Final = "FUZZY_WATCH_INIT_NOTIFY"
INITIAL_SYNC_FINISHED: Final = "FINISH_FUZZY_WATCH_INIT_NOTIFY"
LATER_SYNC: Final = "FUZZY_WATCH_DIFF_SYNC_NOTIFY"

_PATTERN_SEPARATOR: Final = ">>"
_KEY_SEPARATOR: Final = "+"

NAMES_PER_PUSH: Final = 500

MAX_PATTERN_LENGTH: Final = 1024
"""Maximum length of a pattern as the client sends it. This allows for the longest names and their wildcards.
"""


class _WatchPattern(NamedTuple):
    namespace: str
    matches_group: Callable[[str], bool]
    matches_data_id: Callable[[str], bool]

    def matches(self, key: ConfigKey) -> bool:
        return (
            self.namespace == key.namespace
            and self.matches_data_id(key.data_id)
            and self.matches_group(key.group)
        )


class ConfigWatcher:
    """One client's watch patterns and the configurations that have been reported to it.

    Attributes:
        patterns: The parsed patterns, keyed by the string that the client sent.
    """

    def __init__(self, watches: ConfigWatches, send: Callable[[bytes], None]) -> None:
        self._watches = watches
        self._send = send
        self.identity: ClientIdentity
        self.patterns: dict[str, _WatchPattern] = {}
        self._known: set[ConfigKey] = set()

    def close(self) -> None:
        self.patterns.clear()
        self._known.clear()
        self._watches.remove_watcher(self)

    def remove_pattern(self, text: str) -> None:
        self.patterns.pop(text, None)
        if not self.patterns:
            self.close()

    def push_change(self, key: ConfigKey, *, exists: bool) -> None:
        if exists == (key in self._known):
            return
        # A known name may belong to a pattern that has since been canceled. It is forgotten here, because
        # canceling would otherwise have to compare every known name with every remaining pattern.
        self._known.discard(key)
        if not any(pattern.matches(key) for pattern in self.patterns.values()):
            return
        if exists:
            self._known.add(key)
        change = ADDED if exists else DELETED
        self._push(messages.ConfigFuzzyWatchChangeNotify(group_key=_format_key(key), change_type=change))

    async def push_differences(
        self, text: str, matching: list[ConfigKey], received: set[ConfigKey], *, is_initial: bool
    ) -> None:
        """Push the difference between a pattern's current matches and the names that the client has."""
        differing = []
        async for key in paced(matching):
            if key not in received:
                differing.append(key)
            elif self._update_known(key):
                received.remove(key)
        differing += received
        starts = range(0, len(differing), NAMES_PER_PUSH)
        async for number, start in paced(enumerate(starts, 1)):
            if text not in self.patterns:
                return  # the watch was canceled, or the connection has closed
            # Look the names up again, so that this push cannot undo a change that was pushed in the meantime.
            contexts = [
                messages.FuzzyWatchContext(
                    group_key=_format_key(key),
                    changed_type=ADDED if self._update_known(key, self.patterns[text]) else DELETED,
                )
                for key in differing[start : start + NAMES_PER_PUSH]
            ]
            self._push(
                messages.ConfigFuzzyWatchSync(
                    group_key_pattern=text,
                    contexts=contexts,
                    sync_type=INITIAL_SYNC if is_initial else LATER_SYNC,
                    total_batch=len(starts),
                    current_batch=number,
                )
            )
        if is_initial and text in self.patterns:
            self._push(messages.ConfigFuzzyWatchSync(group_key_pattern=text, sync_type=INITIAL_SYNC_FINISHED))

    def _update_known(self, key: ConfigKey, pattern: _WatchPattern | None = None) -> bool:
        """Return whether the client should have a name now, and if so, remember that it does."""
        is_visible = self._watches.can_see(self.identity, key) and (pattern is None or pattern.matches(key))
        if is_visible and self.patterns:
            self._known.add(key)
        return is_visible

    def _push(self, message: messages.FuzzyWatchPush) -> None:
        message.request_id = self._watches.next_push_id()
        self._send(messages.encode_message(message))


class ConfigWatches:
    """Tracks the fuzzy watches of all connections and distributes changes to them."""

    def __init__(self, center: ConfigCenter, *, max_patterns: int) -> None:
        self._center = center
        self._max_patterns = max_patterns
        self._watchers: dict[ConfigWatcher, None] = {}
        self._changed: dict[ConfigKey, None] = {}
        self._pushes: Iterator[None] | None = None
        self._last_push_id = 0
        center.change_listeners.append(self._note_changes)

    def next_push_id(self) -> str:
        self._last_push_id += 1
        return f"watch/{self._last_push_id}"

    def remove_watcher(self, watcher: ConfigWatcher) -> None:
        self._watchers.pop(watcher, None)

    async def watch_pattern(
        self,
        watcher: ConfigWatcher,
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
        pattern = _parse_pattern(text)
        if text not in watcher.patterns and len(watcher.patterns) >= self._max_patterns:
            raise Problem(
                "limit_reached",
                f"a connection can watch at most {self._max_patterns} patterns (--max-patterns)",
                field="groupKeyPattern",
            )
        watcher.identity = identity
        watcher.patterns[text] = pattern
        # Register the watcher first. The search yields to the event loop, so changes could be missed.
        self._watchers[watcher] = None
        can_read = self._center.access.can_read
        matching = await select_paced(
            (config.key.config for config in self._center.catalog.iter_configs(pattern.namespace)),
            lambda key: can_read(identity, key) and pattern.matches(key),
        )
        received_keys = {key async for name in paced(received) if (key := _parse_key(name)) is not None}
        await watcher.push_differences(text, matching, received_keys, is_initial=is_initial)

    def can_see(self, identity: ClientIdentity, key: ConfigKey) -> bool:
        return self._exists(key) and self._center.access.can_read(identity, key)

    def _exists(self, key: ConfigKey) -> bool:
        try:
            record = self._center.catalog.find_record(VersionKey(key))
        except Problem:
            return True  # the record exists, but this registry cannot decode it
        return record is not None and not record.is_deleted

    def _note_changes(self, keys: Iterable[ConfigKey]) -> None:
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


def _parse_pattern(text: str) -> _WatchPattern:
    if len(text) > MAX_PATTERN_LENGTH:
        raise bad_size(
            "groupKeyPattern", f"{len(text)} characters", f"at most {MAX_PATTERN_LENGTH} characters"
        )
    parts = text.split(_PATTERN_SEPARATOR)
    if len(parts) != len(ConfigKey._fields) or not all(parts[1:]):
        raise bad_value(
            "groupKeyPattern",
            text,
            "of the form NAMESPACE>>GROUP>>DATAID, where GROUP and DATAID can contain '*'",
        )
    return _WatchPattern(
        parts[0].strip() or DEFAULT_NAMESPACE,
        compile_wildcards(check_name_pattern(parts[1], "GROUP in groupKeyPattern", MAX_NAMESPACE_LENGTH)),
        compile_wildcards(check_name_pattern(parts[2], "DATAID in groupKeyPattern", MAX_DATA_ID_LENGTH)),
    )


def _format_key(key: ConfigKey) -> str:
    # No escaping is needed, because valid names cannot contain the characters that Nacos escapes.
    return _KEY_SEPARATOR.join((key.data_id, key.group, key.namespace))


def _parse_key(text: str) -> ConfigKey | None:
    data_id, _, rest = text.partition(_KEY_SEPARATOR)
    group, _, namespace = rest.partition(_KEY_SEPARATOR)
    return ConfigKey(namespace or DEFAULT_NAMESPACE, group, data_id) if group else None

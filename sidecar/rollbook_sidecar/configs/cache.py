"""An in-memory cache of the configurations that the sidecar watches.

The first read of a configuration starts a watch, and events from the registry client then keep it up to date.
The cache is bounded by both count and total size, but never evicts configurations that are mounted as files
or that a request is waiting for.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping

from rollbook import events
from rollbook.client import Client
from rollbook.configs import ConfigRef, ConfigSubscription, ConfigVersion
from rollbook.errors import Problem, copy_problem
from rollbook.model.configs import ConfigKey


class CachedConfig:
    """The cache entry for one watched configuration.

    Attributes:
        version: the last known version, which has no content if the configuration does not exist. It is
            ``None`` until the registry responds.
        size: the size of the content in bytes, encoded as UTF-8.
        is_current: whether the watch is active, so that the registry would report a change.
        is_restored: whether the version was loaded from disk and has not been confirmed by the registry yet.
        last_confirmed: the monotonic time at which the version was last known to be current. It is meaningful
            only while ``is_current`` is false.
    """

    def __init__(self, ref: ConfigRef, version: ConfigVersion | None = None) -> None:
        self.ref = ref
        self.version = version
        self.size = _count_bytes(version)
        self.problem: Problem | None = None
        self.is_current = False
        self.is_restored = version is not None
        self.last_confirmed = 0.0
        self.is_pinned = False
        self.subscription: ConfigSubscription | None = None
        self.waiter_count = 0
        self._changed = asyncio.Event()

    def set_version(self, version: ConfigVersion | None) -> None:
        self.version = version
        self.size = _count_bytes(version)

    def wake_waiters(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_until(self, condition: Callable[[], bool], timeout: float) -> None:
        """Wait until ``condition`` is true or the timeout expires, rechecking after each change."""
        self.waiter_count += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    while not condition():
                        await self._changed.wait()
        finally:
            self.waiter_count -= 1


def _count_bytes(version: ConfigVersion | None) -> int:
    return len(version.content or b"") if version is not None else 0


def _choose_known_version(saved: ConfigVersion | None, mounted: ConfigVersion | None) -> ConfigVersion | None:
    """Return the version with which to resume a watch after a restart.

    A replica that cannot reach its store can confirm the version that a client knows, but cannot replace it.
    The known version must therefore not be older than either the saved copy or the mounted file.
    """
    if saved is None or mounted is None:
        return saved or mounted
    if saved.md5 == mounted.md5:
        return saved
    # Either can be the newer version, depending on when the sidecar stopped. Resume as if the configuration
    # had been deleted, because the client then accepts content only from a replica that is up to date.
    return ConfigVersion()


class ConfigCache:
    """An LRU cache of watched configurations.

    Args:
        max_bytes: the maximum total size of their content. The most recently used entry is kept even if it
            exceeds this limit.
        first_answer_timeout: how long the first read of a configuration waits for the registry.
        mounted: the versions in the files that an earlier process wrote. They are not served unless the
            registry confirms them, because someone may have edited the files.
    """

    def __init__(
        self,
        client: Client,
        *,
        max_configs: int,
        max_bytes: int,
        first_answer_timeout: float,
        clock: Callable[[], float],
        default_tag: str = "",
        mounted: Mapping[ConfigKey, ConfigVersion] | None = None,
    ) -> None:
        self._client = client
        self._max_configs = max_configs
        self._max_bytes = max_bytes
        self._first_answer_timeout = first_answer_timeout
        self._clock = clock
        self._start = clock()
        self._default_tag = default_tag
        self._mounted = {self.make_ref(key): version for key, version in (mounted or {}).items()}
        self._configs: OrderedDict[ConfigRef, CachedConfig] = OrderedDict()
        self._size = 0  # total size of all cached content
        self._unanswered: set[ConfigRef] = set()
        self._is_closed = False
        self.listeners: list[Callable[[ConfigRef], None]] = []
        """Callbacks that run when a configuration changes, is rejected, or is evicted."""

    def make_ref(self, key: ConfigKey, tag: str = "") -> ConfigRef:
        return ConfigRef(key, tag or self._default_tag)

    def __len__(self) -> int:
        return len(self._configs)

    def __iter__(self) -> Iterator[CachedConfig]:
        return iter(self._configs.values())

    def get(self, ref: ConfigRef) -> CachedConfig | None:
        return self._configs.get(ref)

    def find_known(self, ref: ConfigRef) -> CachedConfig | None:
        """Return an entry that can be served immediately, and mark it as recently used.

        A version restored from disk may be outdated, so it is withheld for a short time after startup to give
        the registry a chance to respond.
        """
        cached = self._configs.get(ref)
        if cached is None or cached.version is None or self._get_time_to_confirm(cached):
            return None
        self._configs.move_to_end(ref)
        return cached

    async def wait_for_first_answer(self, ref: ConfigRef) -> CachedConfig:
        """Start watching a configuration, and wait for the registry's first response.

        Raises:
            Problem: the registry's own error if it rejects the watch; 429 ``limit_reached`` if the cache is
                full; 503 ``registry_unreachable`` if there is no response in time.
        """
        cached = self._configs.get(ref) or self._follow(ref)
        self._configs.move_to_end(ref)
        if cached.version is not None:
            await cached.wait_until(
                lambda: not cached.is_restored or cached.problem is not None or self._is_closed,
                self._get_time_to_confirm(cached),
            )
            return cached
        # While disconnected, only the first request waits; later requests fail immediately.
        waits = self._client.connected or ref not in self._unanswered
        await cached.wait_until(
            lambda: cached.version is not None or cached.problem is not None or self._is_closed,
            self._first_answer_timeout if waits else 0.0,
        )
        if cached.version is not None:
            self._unanswered.discard(ref)
            return cached
        if cached.problem is not None:
            raise copy_problem(cached.problem)
        self._unanswered.add(ref)
        raise Problem(
            "registry_unreachable",
            f"configuration {ref.key} is not available yet: "
            + ("the registry has not responded" if self._client.connected else "no registry is reachable"),
        )

    async def wait_for_change(
        self, cached: CachedConfig, is_known: Callable[[ConfigVersion], bool], timeout: float
    ) -> None:
        """Wait until the cached version differs from the version that the client has."""
        await cached.wait_until(
            lambda: cached.version is None or not is_known(cached.version) or self._is_closed, timeout
        )

    def pin(self, refs: Iterable[ConfigRef]) -> None:
        """Start watching configurations, and exempt them from eviction."""
        for ref in refs:
            cached = self._configs.get(ref) or self._follow(ref)
            cached.is_pinned = True

    def restore(self, ref: ConfigRef, version: ConfigVersion, last_confirmed: float) -> None:
        """Start watching a configuration, seeding it with a version that was saved before a restart."""
        if ref not in self._configs and len(self._configs) < self._max_configs:
            self._follow(ref, version, last_confirmed)

    def get_staleness(self, cached: CachedConfig) -> float | None:
        """Return how many seconds an entry has been stale, or ``None`` if it is up to date."""
        return None if cached.is_current else max(0.0, self._clock() - cached.last_confirmed)

    def handle_client_event(self, event: events.Event) -> None:
        match event:
            case events.ConfigChanged(ref) | events.ConfigConfirmed(ref):
                cached = self._configs.get(ref)
                if cached is not None and cached.subscription is not None:
                    self._size -= cached.size
                    cached.set_version(cached.subscription.current)
                    cached.problem = None
                    self._size += cached.size
                    cached.is_current, cached.is_restored = True, False
                    self._report_change(cached)
                    self._drop_beyond_max_bytes()
            case events.ConfigRefused(ref, problem):
                cached = self._configs.get(ref)
                if cached is not None:
                    cached.problem = problem
                    self._note_last_confirmation(cached)
                    self._report_change(cached)
            case events.Disconnected():
                for cached in self._configs.values():
                    self._note_last_confirmation(cached)

    def close(self) -> None:
        """Release all requests that are waiting for a change."""
        self._is_closed = True
        for cached in self._configs.values():
            cached.wake_waiters()

    def _get_time_to_confirm(self, cached: CachedConfig) -> float:
        if not cached.is_restored or cached.problem is not None:
            return 0.0
        return max(0.0, self._start + self._first_answer_timeout - self._clock())

    def _note_last_confirmation(self, cached: CachedConfig) -> None:
        if cached.is_current:
            cached.is_current, cached.last_confirmed = False, self._client.last_heard

    def _report_change(self, cached: CachedConfig) -> None:
        cached.wake_waiters()
        for listener in self.listeners:
            listener(cached.ref)

    def _follow(
        self, ref: ConfigRef, saved: ConfigVersion | None = None, last_confirmed: float = 0.0
    ) -> CachedConfig:
        if len(self._configs) >= self._max_configs and not self._drop_oldest():
            raise Problem(
                "limit_reached",
                f"the sidecar has reached its limit of {self._max_configs} configurations, and all of them "
                "are in use",
                accepted="fewer configurations in use at the same time, or a higher --max-configs",
            )
        cached = self._configs[ref] = CachedConfig(ref, saved)
        cached.last_confirmed = last_confirmed
        self._size += cached.size
        namespace, group, data_id = ref.key
        known = _choose_known_version(saved, self._mounted.pop(ref, None))
        cached.subscription = self._client.follow_config(
            data_id, namespace=namespace, group=group, tag=ref.tag, known=known
        )
        return cached

    def _drop_beyond_max_bytes(self) -> None:
        while self._size > self._max_bytes and self._drop_oldest(spares_newest=True):
            pass

    def _drop_oldest(self, *, spares_newest: bool = False) -> bool:
        """Evict the least recently used entry that is not in use, and return whether one was found."""
        candidates = list(self._configs.values())[: -1 if spares_newest else None]
        cached = next((c for c in candidates if not c.is_pinned and not c.waiter_count), None)
        if cached is None:
            return False
        del self._configs[cached.ref]
        self._size -= cached.size
        self._unanswered.discard(cached.ref)
        if cached.subscription is not None:
            self._client.unfollow_config(cached.subscription)
        for listener in self.listeners:
            listener(cached.ref)
        return True

"""Synchronization primitives that let callers wait for changes and for responses from the registry.

The session never waits for a caller and never queues updates for one. It only signals that something has
changed, and a slow caller later receives the combined changes in a single update.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import NamedTuple

from rollbook.errors import Problem, copy_problem
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook.service_view import InstanceChanges


class Update(NamedTuple):
    """The changes to an instance list since the previous update.

    Apply additions and changes before removals, so that your list is never empty during a rolling update.

    Attributes:
        added: Instances that were added.
        changed: Instances that changed, in their new state.
        removed: Instances that were removed, in their last reported state.
    """

    added: list[Instance]
    changed: list[Instance]
    removed: list[Instance]


class ChangeCoalescer:
    """Accumulates changes for one reader, using memory proportional to the size of the instance list."""

    def __init__(self, keys: Iterable[InstanceKey]) -> None:
        self._reported_instances: dict[InstanceKey, Instance] = {}
        self._touched_keys: dict[InstanceKey, None] = dict.fromkeys(keys)

    def record_change(self, change: InstanceChanges) -> None:
        self._touched_keys.update(dict.fromkeys(i.key for i in change.put))
        for key in change.drop:
            if key in self._reported_instances:
                self._touched_keys[key] = None
            else:
                # The reader never saw this instance. Forget its key, or rolling updates would leak memory.
                self._touched_keys.pop(key, None)

    def take_update(self, find_instance: Callable[[InstanceKey], Instance | None]) -> Update:
        update = Update([], [], [])
        for key in self._touched_keys:
            before, now = self._reported_instances.pop(key, None), find_instance(key)
            if now is not None:
                self._reported_instances[key] = now
                if before is None:
                    update.added.append(now)
                elif before != now:
                    update.changed.append(now)
            elif before is not None:
                update.removed.append(before)
        self._touched_keys.clear()
        return update


class ChangeNotifier:
    """Wakes up waiting callers on every change, until notifications are ended.

    Each change sets a separate ``asyncio.Event``. A caller that obtains :attr:`next_event` before it reads
    the state therefore cannot miss a change.
    """

    def __init__(self) -> None:
        self._next_event: asyncio.Event | None = None
        self.end_reason: Problem | None = None
        """The error to raise after notifications have ended, or ``None`` while they are active."""

    @property
    def next_event(self) -> asyncio.Event:
        # The event is created lazily, because most changes happen while nobody is waiting.
        if self._next_event is None:
            self._next_event = asyncio.Event()
        return self._next_event

    def notify_waiters(self) -> None:
        event, self._next_event = self._next_event, None
        if event is not None:
            event.set()

    def end_notifications(self, problem: Problem) -> None:
        if self.end_reason is None:
            self.end_reason = problem
            self.notify_waiters()

    async def wait_for_next_change(self) -> None:
        if self.end_reason is None:
            await self.next_event.wait()
        self.raise_if_ended()

    def raise_if_ended(self) -> None:
        if self.end_reason is not None:
            raise copy_problem(self.end_reason)


class SubscriptionState(ChangeNotifier):
    def __init__(self) -> None:
        super().__init__()
        self.problem: Problem | None = None
        """The error with which the registry rejected all or part of the subscription, if any."""
        self.has_answer = False
        self.is_wanted = False
        """Whether to keep the subscription after all callers have stopped waiting for the first list."""
        self.first_list_waiters = 0
        self.coalescers: list[ChangeCoalescer] = []

    def publish_change(self, change: InstanceChanges) -> None:
        for watcher in self.coalescers:
            watcher.record_change(change)
        self.notify_waiters()

    def record_answer(self, problem: Problem | None) -> None:
        self.problem = problem
        self.has_answer = True
        self.notify_waiters()

    async def wait_for_new_answer(self) -> None:
        """Wait for the response to a retried subscription, and raise the error if it is rejected again."""
        refused = self.problem
        while self.problem is refused:
            await self.wait_for_next_change()
        if self.problem is not None:
            raise copy_problem(self.problem)

    async def wait_for_first_answer(self, has_arrived: Callable[[], bool]) -> None:
        while not has_arrived():
            if self.problem is not None:
                raise copy_problem(self.problem)
            await self.wait_for_next_change()


class PendingRequests[K, V]:
    """Futures for pending requests. Callers can share a future and still be canceled independently."""

    def __init__(self) -> None:
        self._futures: dict[K, asyncio.Future[V]] = {}

    def get_future(self, key: K) -> asyncio.Future[V]:
        """Return the shared future for a key. Callers must await it through ``asyncio.shield``."""
        future = self._futures.get(key)
        if future is None:
            future = self._futures[key] = asyncio.get_running_loop().create_future()
        return future

    async def wait_for_all(self, keys: Iterable[K]) -> None:
        await asyncio.gather(*(asyncio.shield(self.get_future(key)) for key in keys))

    def complete_request(self, key: K, value: V) -> None:
        future = self._futures.pop(key, None)
        if future is not None:
            future.set_result(value)

    def fail_requests(self, keys: Iterable[K], problem: Problem) -> None:
        for key in keys:
            future = self._futures.pop(key, None)
            if future is not None:
                future.set_exception(copy_problem(problem))
                # Mark the exception as retrieved, or asyncio logs an error when nobody is waiting.
                future.exception()

    def fail_all_requests(self, problem: Problem) -> None:
        self.fail_requests(list(self._futures), problem)

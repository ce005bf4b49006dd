"""Keeps the configurations of both sides in sync.

Pushes and polls only mark a configuration as changed. A few workers then read it from both sides and carry
out the planned steps, so memory holds only the content that is being copied at that moment.
"""

import asyncio
import contextlib
import dataclasses
import functools
import random
import time
from collections.abc import Awaitable, Callable, Hashable
from typing import Final

import structlog

from rollbook import Client
from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook_bridge.configs.core.copy_deletion import check_deletion, is_mass_deletion
from rollbook_bridge.configs.core.copy_rules import HANDOVER, MAPPING_GROUP, plan_config
from rollbook_bridge.configs.core.retries import (
    MAX_SILENT_FAILURES,
    MAX_TRANSIENT_DELAY,
    TRANSIENT_CODES,
    compute_retry_delay,
)
from rollbook_bridge.configs.core.versions_and_steps import EXPORT, IMPORT, Policy, Step, Version
from rollbook_bridge.configs.core.write_delays import SETTLE_TIME, WriteGuard
from rollbook_bridge.configs.core.write_limit import WriteLimit
from rollbook_bridge.configs.read_write import LocalConfigs, RemoteConfigs, make_stamp
from rollbook_bridge.settings import BridgeSettings
from rollbook_bridge.status import BridgeStatus, Planned, Skipped
from rollbook_common.nacos_client.listings import RemoteServer
from rollbook_common.program.waiting import wait_for_event

log = structlog.get_logger("rollbook.bridge")

KIND: Final = "configs"
LINK: Final = "remote-configs"
WORKERS: Final = 4
LISTED_PER_SECOND: Final = 500
"""Stretches the poll interval for large namespaces, which bounds the cost of an idle bridge."""
COMPARISON_INTERVAL: Final = 60.0
RECONNECT_DELAY: Final = 0.5
UNAVAILABLE_DELAY: Final = 15.0
"""Seconds between retries if optional Dubbo mappings cannot be listed or a deletion is unconfirmed."""

_DENIED_CODES: Final = {"forbidden", "unauthenticated"}


@dataclasses.dataclass
class _Namespace:
    """The last complete listings of a namespace. A stamp changes whenever its configuration does."""

    name: str
    policy: Policy
    local: dict[ConfigKey, Hashable] = dataclasses.field(default_factory=dict)
    remote: dict[ConfigKey, Hashable] = dataclasses.field(default_factory=dict)
    copies: set[ConfigKey] = dataclasses.field(default_factory=set)
    has_lost_data: bool = False
    listed_at: float = 0.0
    error: str = ""
    next_poll: float = 0.0


@dataclasses.dataclass(slots=True)
class _Config:
    guard: WriteGuard
    limits: dict[str, WriteLimit] = dataclasses.field(
        default_factory=lambda: {IMPORT: WriteLimit(), EXPORT: WriteLimit()}
    )
    is_changed: bool = False
    is_urgent: bool = False
    is_running: bool = False
    local_stamp: Hashable = None
    timer: asyncio.TimerHandle | None = None
    failures: int = 0
    listened_md5: str | None = None
    was_pushed: bool = False
    deletion_was_pushed: bool = False


def _describe_failure(namespace: _Namespace, problem: Problem) -> str:
    summary = "missing read permission for" if problem.code == "forbidden" else "cannot list"
    return f"{summary} the configurations in the namespace {namespace.name}: {problem.detail}"


class ConfigSync:
    """Copies the namespaces in ``--configs``, and merges Dubbo's mappings wherever services are copied."""

    def __init__(
        self,
        settings: BridgeSettings,
        make_client: Callable[[], Client],
        remote: RemoteServer,
        status: BridgeStatus,
    ) -> None:
        self.synced = asyncio.Event()
        self._poll_interval = settings.poll_interval
        self._status = status
        self._client = make_client()
        self._local = LocalConfigs(self._client, self._mark_changed)
        self._remote = RemoteConfigs(remote, settings.namespace_map)
        services = frozenset(d for d in (IMPORT, EXPORT) if settings.direction in {d, "both"})
        self._namespaces = {
            name: _Namespace(name, Policy(direction, services, settings.name, settings.remote_name))
            for name in settings.namespace_map
            if (direction := settings.config_directions.get(name, "")) or services
        }
        self._is_required = bool(settings.config_directions)
        self._configs: dict[ConfigKey, _Config] = {}
        self._queue: asyncio.PriorityQueue[tuple[bool, float, ConfigKey]] = asyncio.PriorityQueue()
        self._pending: dict[ConfigKey, float] = {}
        self._exported: set[ConfigKey] = set()
        self._listed_at: float | None = None
        self._next_comparison = time.monotonic() + COMPARISON_INTERVAL
        self._wake = asyncio.Event()
        if not services:
            self._client.listen(lambda _: status.set_connected("registry", self._client.last_error))

    async def run(self) -> None:
        try:
            async with self._client, asyncio.TaskGroup() as tasks:
                for _ in range(WORKERS):
                    tasks.create_task(self._work())
                while True:
                    self._wake.clear()
                    await self._poll(tasks)
                    due = min(namespace.next_poll for namespace in self._namespaces.values())
                    due = min(due, time.monotonic() + MAX_TRANSIENT_DELAY)
                    await wait_for_event(self._wake, due - time.monotonic())
        finally:
            await self._remote.close()

    async def plan(self) -> list[Planned]:
        planned: list[Planned] = []
        async with self._client, contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._remote.close)
            for namespace in self._namespaces.values():
                try:
                    await self._list(namespace)
                except Problem as problem:
                    if namespace.policy.direction:
                        detail = _describe_failure(namespace, problem)
                        raise Problem(problem.code, detail, field=problem.field) from None
            if self._configs:
                await self._remote.connect(lambda _: None)
            for key in sorted(self._configs):
                try:
                    steps, *_ = await self._read_and_plan(key)
                except Problem as problem:
                    if problem.code == "registry_unreachable":
                        raise
                    steps = [self._make_skip(key, problem)]
                planned += [Planned(KIND, s.direction, str(key), s.action, s.detail) for s in steps]
        return planned

    # --- finding changes -------------------------------------------------------------------------------

    async def _poll(self, tasks: asyncio.TaskGroup) -> None:
        namespaces = self._namespaces.values()
        for namespace in namespaces:
            if namespace.next_poll <= time.monotonic():
                await self._poll_namespace(namespace)
        # Mappings are optional, so failing to list them is an error only if some are known to exist.
        error = next((n.error for n in namespaces if n.error and (n.policy.direction or n.local)), "")
        if self._remote.connection is None and self._configs:
            error = await self._connect(tasks) or error
        if self._next_comparison <= time.monotonic():
            await self._compare_hashes()
        if self._is_required or self._configs or self._remote.connection:
            self._status.set_connected(LINK, error)
        if error and not self._is_required:
            self.synced.set()
        if self._listed_at is None and all(n.listed_at or not n.policy.direction for n in namespaces):
            self._listed_at = time.monotonic()
        self._status.set_count(KIND, IMPORT, sum(len(n.copies) for n in namespaces))
        self._report_progress()

    async def _connect(self, tasks: asyncio.TaskGroup) -> str:
        """Return the error if the attempt fails. A new connection compares every configuration again."""
        try:
            connection = await self._remote.connect(self._on_remote_push)
        except Problem as problem:
            return problem.detail
        tasks.create_task(self._close_after(connection.wait_closed))
        for key, config in self._configs.items():
            config.listened_md5, config.was_pushed, config.deletion_was_pushed = None, False, False
            self._mark_changed(key, is_urgent=False)
        return ""

    async def _poll_namespace(self, namespace: _Namespace) -> None:
        delay = self._poll_interval
        try:
            await self._list(namespace)
            namespace.error = ""
            delay = max(delay, (len(namespace.local) + len(namespace.remote)) / 2 / LISTED_PER_SECOND)
        except Problem as problem:
            if not namespace.policy.direction and problem.code not in TRANSIENT_CODES:
                delay = max(delay, UNAVAILABLE_DELAY)
                if not namespace.error:
                    log.info("dubbo_mappings_not_merged", namespace=namespace.name, detail=problem.detail)
            namespace.error = _describe_failure(namespace, problem)
        namespace.next_poll = time.monotonic() + delay

    async def _list(self, namespace: _Namespace) -> None:
        self._status.check_verified(namespace.name)
        policy = namespace.policy
        group = "" if policy.direction else MAPPING_GROUP
        local: dict[ConfigKey, Hashable] = {}
        copies = set()
        for info in await self._local.list_configs(namespace.name, group):
            key = ConfigKey(info.namespace, info.group, info.data_id)
            local[key] = make_stamp(info)
            if info.source == policy.source:
                copies.add(key)
        remote = await self._list_remote(namespace, group, uses_dubbo=bool(local))
        remote_changes = {key for key, _ in remote.items() ^ namespace.remote.items()}
        for key in remote_changes.union(key for key, _ in local.items() ^ namespace.local.items()):
            if key not in self._configs:
                is_foreign = key in local and (key in copies) != (policy.direction == IMPORT)
                self._configs[key] = _Config(WriteGuard(can_claim=is_foreign and not namespace.listed_at))
            # Skip local versions that this replica has already read or written.
            if key in remote_changes or key not in local or local[key] != self._configs[key].local_stamp:
                self._mark_changed(key, is_urgent=False)
        missing = len(copies - remote.keys())
        namespace.has_lost_data = is_mass_deletion(missing, len(copies) - missing)
        namespace.local, namespace.remote, namespace.copies = local, remote, copies
        namespace.listed_at = time.monotonic()

    async def _list_remote(
        self, namespace: _Namespace, group: str, *, uses_dubbo: bool
    ) -> dict[ConfigKey, Hashable]:
        found, skipped = {}, []
        try:
            found = await self._remote.list_configs(namespace.name, group)
        except Problem as problem:
            if namespace.policy.direction or not uses_dubbo or problem.code not in _DENIED_CODES:
                raise
            # By default, Nacos 3 requires a login for listing, but not for reading and writing.
            detail = f"only the Dubbo mappings that exist in Rollbook are merged: {problem.detail}"
            skipped = [Skipped(KIND, IMPORT, f"{namespace.name}/{group}/*", "forbidden", detail)]
        self._status.set_skipped((KIND, namespace.name), skipped)
        return found

    async def _compare_hashes(self) -> None:
        """Resubscribe to all configurations to detect lost pushes, as Nacos clients do."""
        self._next_comparison = time.monotonic() + COMPARISON_INTERVAL
        md5s = {key: c.listened_md5 for key, c in self._configs.items() if c.listened_md5 is not None}
        with contextlib.suppress(Problem):
            for key in await self._remote.listen(md5s):
                self._mark_changed(key)

    async def _close_after(self, wait_closed: Callable[[], Awaitable[str]]) -> None:
        reason = await wait_closed()
        await self._remote.close()
        self._status.set_connected(LINK, reason)
        await asyncio.sleep(RECONNECT_DELAY)
        self._wake.set()

    def _on_remote_push(self, key: ConfigKey) -> None:
        if key in self._configs:
            self._configs[key].was_pushed = True
            self._mark_changed(key)

    def _mark_changed(self, key: ConfigKey, *, is_urgent: bool = True) -> None:
        """Queue a configuration. Urgent changes overtake the backlog from a listing or a new connection."""
        config = self._configs.get(key)
        if config is None:
            return
        self._pending.setdefault(key, time.monotonic())
        if not config.is_changed or is_urgent > config.is_urgent:
            config.is_changed, config.is_urgent = True, is_urgent
            self._queue.put_nowait((not is_urgent, time.monotonic(), key))

    def _report_progress(self) -> None:
        oldest = next(iter(self._pending.values()), None)
        self._status.set_pending(KIND, oldest)
        self._status.set_count(KIND, EXPORT, len(self._exported))
        if self._listed_at is not None and (oldest is None or oldest > self._listed_at):
            self.synced.set()

    # --- copying ---------------------------------------------------------------------------------------

    async def _work(self) -> None:
        while True:
            *_, key = await self._queue.get()
            config = self._configs.get(key)
            if config is None or config.is_running or not config.is_changed:
                continue
            config.is_changed, config.is_running = False, True
            if config.timer is not None:
                config.timer.cancel()
            # While disconnected, leave the configuration pending. Reconnecting queues it again.
            if self._remote.connection is not None:
                await self._process(key, config)
                self._report_progress()
            config.is_running = False
            if config.is_changed:
                config.is_changed = False
                self._mark_changed(key, is_urgent=config.is_urgent)

    async def _process(self, key: ConfigKey, config: _Config) -> None:
        try:
            skipped, delay = await self._reconcile(key, config)
            config.failures = 0
        except Problem as problem:
            is_transient = problem.code in TRANSIENT_CODES
            # One configuration that keeps failing on a working link must not hold up readiness.
            is_stuck = config.failures >= MAX_SILENT_FAILURES and not self._namespaces[key.namespace].error
            skipped = [] if is_transient and not is_stuck else [self._make_skip(key, problem)]
            delay = compute_retry_delay(config.failures, is_transient=is_transient)
            config.failures += 1
        items = [Skipped(KIND, step.direction, str(key), step.reason, step.detail) for step in skipped]
        self._status.set_skipped((KIND, key), items)
        if skipped or not delay:
            self._pending.pop(key, None)
        if delay:
            config.timer = asyncio.get_running_loop().call_later(delay, self._mark_changed, key)

    def _make_skip(self, key: ConfigKey, problem: Problem) -> Step:
        namespace = self._namespaces[key.namespace]
        direction = namespace.policy.direction or (EXPORT if key in namespace.local else IMPORT)
        reason = "forbidden" if problem.code in _DENIED_CODES else "rejected"
        return Step(direction, "skip", detail=problem.detail, reason=reason)

    async def _read_and_plan(self, key: ConfigKey) -> tuple[list[Step], Version | None, Version | None]:
        namespace, config = self._namespaces[key.namespace], self._configs[key]
        was_pushed, config.was_pushed = config.was_pushed, False
        # Read the destination before the source. A conditional write then fails if the destination has
        # changed since the source was read.
        try:
            if namespace.policy.direction == EXPORT:
                remote = await self._remote.read(key)
                local, history = await self._local.read(key)
            else:
                local, history = await self._local.read(key)
                remote = await self._remote.read(key)
        except Problem:
            config.was_pushed |= was_pushed
            raise
        config.local_stamp = make_stamp(history[0]) if local else None
        config.deletion_was_pushed = remote is None and (was_pushed or config.deletion_was_pushed)
        steps = plan_config(key, local, remote, history, namespace.policy)
        error, is_listed = namespace.error, key in namespace.remote
        may_be_lost = namespace.has_lost_data and not config.deletion_was_pushed
        steps = [
            check_deletion(step, listing_error=error, is_listed=is_listed, may_be_lost=may_be_lost)
            for step in steps
        ]
        return steps, local, remote

    async def _reconcile(self, key: ConfigKey, config: _Config) -> tuple[list[Step], float]:
        """Return the steps that were skipped, and the delay until the next attempt, or 0 if none is due."""
        namespace, guard = self._namespaces[key.namespace], config.guard
        steps, local, remote = await self._read_and_plan(key)
        self._exported.discard(key)
        if local and remote and local.md5 == remote.md5 and namespace.policy.direction == EXPORT:
            self._exported.add(key)
        is_newly_missing = remote is None and bool(config.listened_md5) and key in namespace.remote
        if await self._watch(key, config, local, remote):
            return [], 0.0
        if is_newly_missing and namespace.policy.direction == IMPORT:
            # A deletion must be confirmed by a listing, so do not wait for the next regular one.
            namespace.next_poll = min(namespace.next_poll, namespace.listed_at + SETTLE_TIME)
            self._wake.set()
            return [], SETTLE_TIME + self._poll_interval
        config.limits[EXPORT].observe(local, remote, time.monotonic(), is_in_sync=not steps)
        config.limits[IMPORT].observe(remote, local, time.monotonic(), is_in_sync=not steps)
        for step in (config.limits[step.direction].check(step) for step in steps):
            if step.action == "skip":
                return [step], UNAVAILABLE_DELAY if step.reason == "source_missing" else 0.0
            replaced, now = remote if step.writes_remote else local, time.monotonic()
            if (delay := guard.find_handover_delay(step, now)) > 0:
                detail = "another bridge replica or an administrator has just changed which side owns it"
                return [Step(step.direction, "skip", detail=detail, reason=HANDOVER)], delay
            jitter = random.random()  # noqa: S311  # not used for cryptography
            if (delay := guard.find_settle_delay(step, replaced.md5 if replaced else "", now, jitter)) > 0:
                return [], delay
            await self._write(key, config, step, replaced)
        if not steps:
            guard.record_agreement(remote.md5 if remote and local else "")
        return [], 0.0

    async def _write(self, key: ConfigKey, config: _Config, step: Step, replaced: Version | None) -> None:
        try:
            if step.writes_remote:
                await self._remote.write(key, step.version, replaced)
            else:
                config.local_stamp = await self._local.write(key, step.version, replaced)
        except Problem:
            config.limits[step.direction].record_failure()
            raise
        config.guard.record_write(step)
        config.limits[step.direction].record_write()
        self._status.observe_lag(KIND, step.direction, time.monotonic() - self._pending[key])
        log.info(
            "config_copied", config=str(key), direction=step.direction, action=step.action, detail=step.detail
        )
        if step.action == "detach":
            self._mark_changed(key, is_urgent=False)
        else:
            # Check the result, because a write that is ignored or only changes metadata causes no push.
            recheck = functools.partial(self._mark_changed, key, is_urgent=False)
            config.timer = asyncio.get_running_loop().call_later(SETTLE_TIME, recheck)

    async def _watch(
        self, key: ConfigKey, config: _Config, local: Version | None, remote: Version | None
    ) -> bool:
        """Watch a configuration. If it exists on neither side, stop tracking it and return ``True``."""
        namespace = self._namespaces[key.namespace]
        if not (local or remote or key in namespace.local or key in namespace.remote):
            await self._remote.listen({key: ""}, listen=False)
            config.listened_md5 = None
            self._local.unwatch(key)
            if not config.is_changed:
                del self._configs[key]
            return True
        if local and (namespace.policy.direction == EXPORT or key.group == MAPPING_GROUP):
            self._local.watch(key, local.md5)
        md5 = remote.md5 if remote else ""
        if md5 != config.listened_md5:
            try:
                if await self._remote.listen({key: md5}):
                    self._on_remote_push(key)
            except Problem as problem:
                # Polling still finds changes to a configuration that the remote side refuses to push.
                if problem.code in TRANSIENT_CODES:
                    raise
            config.listened_md5 = md5
        return False

"""Publishes, deletes, and rolls back configurations. The APIs authorize callers before calling this module.

Each change is a compare-and-swap on the metadata records that it was planned against, so concurrent writes by
different replicas cannot lose an update. On a conflict, the writer plans the change again. Within a replica,
per-configuration locks prevent such conflicts.

The limits take this replica's writes in flight into account, but not those of other replicas. Enforcing them
exactly across replicas would require all writes to update one shared record.

A write returns only after the catalog has applied it, so a client can immediately read what it published.
"""

import asyncio
import dataclasses
import functools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import batched
from typing import Final
from weakref import WeakValueDictionary

import structlog

from rollbook.errors import Problem, bad_value, over_limit
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import ConfigKey
from rollbook.model.limits import request_too_large
from rollbook.phrases import Phrase
from rollbook_common.api.rollout_updates import RolloutUpdate
from rollbook_common.program.problems import suppress_problem
from rollbook_registry.auth.audit import audit_as, clean_text, get_audited_request, note_effect
from rollbook_registry.configs.core.catalog import CatalogGrowth, ConfigCatalog, StoredConfig
from rollbook_registry.configs.core.history_retention import find_expired_deletions
from rollbook_registry.configs.core.records import (
    FORMAL,
    PROPOSAL,
    ConfigChange,
    ConfigHistoryChange,
    ConfigRecord,
    ConfigTextChange,
    GrayRule,
    HistoryKey,
    VersionKey,
    pack_content,
)
from rollbook_registry.configs.core.rollback_reserve import find_rollback_reserve
from rollbook_registry.configs.core.write_planner import ConfigPlanner, WritePlan
from rollbook_registry.configs.core.write_preconditions import Condition
from rollbook_registry.configs.core.write_request import (
    NO_DETAILS,
    Author,
    ConfigDetails,
    ConfigWrite,
    get_details,
)
from rollbook_registry.configs.core.write_validation import (
    BATCH_LIMIT,
    MAX_WRITES,
    check_details,
    check_write,
)
from rollbook_registry.configs.history_reader import HistoryReader
from rollbook_registry.storage.core.interface import MAX_CHANGES, StoreExhaustedError
from rollbook_registry.storage.core.record_kind import RecordChange
from rollbook_registry.storage.record_service import RecordService

log = structlog.get_logger("rollbook.configs")

MAX_ATTEMPTS: Final = 20
"""Maximum attempts when a write conflicts with another replica."""

CLEANUP_INTERVAL: Final = 3600.0


class NoRoom(Exception):  # noqa: N818  # used for control flow in the writer
    """The change would exceed the limit on the total size of all configurations."""

    def __init__(self, missing_bytes: int) -> None:
        super().__init__(missing_bytes)
        self.missing_bytes = missing_bytes


@dataclasses.dataclass(eq=False, repr=False)
class ConfigWriter:
    """Writes configurations to the store.

    Args:
        max_configs: The maximum number of configurations, excluding deleted configurations.
        max_bytes: The maximum total size of all content and history. When necessary, the history of deleted
            configurations is purged to make room for new content.
        check_content: Receives the planned changes of a publish, and raises `Problem` to reject them.
    """

    _catalog: ConfigCatalog
    _record_service: RecordService
    _wall: Callable[[], float]
    _max_configs: int
    _max_bytes: int
    _check_content: Callable[[Sequence[RecordChange]], Awaitable[None]] | None = None

    def __post_init__(self) -> None:
        self._write_if_unchanged = self._record_service.write_if_unchanged
        self._planner = ConfigPlanner(self._catalog, self._wall, self._max_configs, self._max_bytes)
        self._history = HistoryReader(self._catalog)
        # Writes in flight count toward the limits, so that concurrent requests cannot exceed them together.
        self._pending_configs = 0
        self._pending_bytes = 0
        self._write_finished = asyncio.Event()
        self.change_counts: Counter[str] = Counter()
        """The number of versions ``published`` and ``deleted`` through this replica."""
        self._locks: WeakValueDictionary[ConfigKey, asyncio.Lock] = WeakValueDictionary()
        self._proposal_lock = asyncio.Lock()  # keeps concurrent proposals within their shared limit
        self._unlogged_changes: list[ConfigChange] = []

    async def publish(
        self,
        key: ConfigKey,
        content: bytes,
        *,
        author: Author,
        details: ConfigDetails = NO_DETAILS,
        condition: Condition | None = None,
        gray: str = FORMAL,
        rule: GrayRule | None = None,
    ) -> StoredConfig:
        """Publish content, and return once it is committed and readable on this replica.

        Publishing identical content with identical metadata does not create a new version.

        Args:
            condition: Receives the current version and raises `Problem` to prevent the write.
            gray: The name of a gray release, which also requires ``rule``.

        Raises:
            Problem: 400 ``bad_value``, 403 ``forbidden`` if a source manages the configuration, 409
                ``conflict``, 413 ``too_large``, 429 ``limit_reached``, or 503 ``store_unavailable``.
        """
        check_config_content(content)
        if details != NO_DETAILS:
            check_details(details)
        if (gray == FORMAL) is not (rule is None):
            raise Problem(
                "bad_value", "a gray release must have a rule, and the regular version must not", field="rule"
            )
        version_key, text = VersionKey(key, gray), pack_content(content)
        return await self._write(
            (key,),
            lambda: self._planner.plan_publication(version_key, text, details, rule, author, condition),
            publisher=author,
        )

    async def write_all(self, writes: Sequence[ConfigWrite], *, author: Author) -> list[StoredConfig | None]:
        """Publish and delete several configurations atomically, so that no client sees a partial update.

        Raises:
            Problem: The errors of `publish`. If one write is rejected, nothing is written, and ``field``
                contains the index of that write.
        """
        keys = [write.key for write in writes]
        if len(writes) > MAX_WRITES or len(set(keys)) < len(keys):
            raise bad_value("configs", len(writes), f"a list of at most {MAX_WRITES} distinct configurations")

        def plan_all() -> WritePlan[list[StoredConfig | None]]:
            plans = [
                _name_write(n, functools.partial(self._planner.plan_write, write, author))
                for n, write in enumerate(writes)
            ]
            return WritePlan([change for plan in plans for change in plan.changes], [p.result for p in plans])

        for n, write in enumerate(writes):
            _name_write(n, functools.partial(check_write, write))
        try:
            return await self._write(keys, plan_all, publisher=author)
        except Problem as problem:
            if problem.code == "too_large":  # The batch does not fit into one transaction of the store.
                raise request_too_large(BATCH_LIMIT, problem.accepted) from None
            raise

    async def delete(
        self,
        key: ConfigKey,
        *,
        author: Author,
        condition: Condition | None = None,
        gray: str | None = None,
    ) -> bool:
        """Delete a configuration and its gray releases, or only the release ``gray``.

        The history is retained. Return whether there was anything to delete.
        """
        return await self._write((key,), lambda: self._planner.plan_removal(key, gray, author, condition))

    async def change_rule(self, key: ConfigKey, gray: str, rule: GrayRule, *, author: Author) -> StoredConfig:
        """Change which clients receive a gray release, without changing its content.

        Raises:
            Problem: 404 ``not_found``, or the errors of `publish`.
        """
        return await self._write(
            (key,), lambda: self._planner.plan_rule_change(VersionKey(key, gray), rule, author)
        )

    async def promote(
        self,
        key: ConfigKey,
        gray: str,
        *,
        author: Author,
        condition: Condition | None = None,
        formal_condition: Condition | None = None,
    ) -> StoredConfig:
        """Atomically make a gray release the regular version.

        Args:
            condition: Receives the gray release and raises `Problem` to prevent the promotion.
            formal_condition: Receives the regular version and raises `Problem` to prevent its replacement.
                By default, the regular version must be the base of the release.

        Raises:
            Problem: 404 ``not_found``, or the errors of `publish`.
        """
        return await self._write(
            (key,),
            lambda: self._planner.plan_promotion(VersionKey(key, gray), author, condition, formal_condition),
            publisher=author,
        )

    async def update_rollout(
        self, contents: Mapping[ConfigKey, bytes], update: RolloutUpdate, rule: GrayRule, *, author: Author
    ) -> None:
        """Atomically advance or end the rollout of a ConfigMap's configurations.

        Raises:
            Problem: 412 ``precondition_failed``, or the errors of `publish`.
        """
        if update.targets or update.state == "promoted":
            for content in contents.values():
                check_config_content(content, "text")

        def plan() -> WritePlan[None]:
            changes = []
            for key, content in contents.items():
                changes += self._planner.plan_rollout_update(key, content, update, rule, author)
            return WritePlan(changes, None)

        await self._write(list(contents), plan, publisher=author)

    async def propose(
        self, key: ConfigKey, content: bytes, *, author: Author, details: ConfigDetails = NO_DETAILS
    ) -> StoredConfig:
        """Store a draft that no client receives. It replaces the author's own pending proposal.

        Raises:
            Problem: 409 ``conflict`` if someone else's proposal is pending, or the errors of `publish`.
        """
        check_write(ConfigWrite(key, content, details))
        text = pack_content(content)
        async with self._proposal_lock:
            return await self._write(
                (key,), lambda: self._planner.plan_proposal(key, text, details, author), publisher=author
            )

    async def publish_proposal(
        self, key: ConfigKey, *, author: Author, etag: str, beta_version: int = 0
    ) -> StoredConfig:
        """Atomically make a proposal the regular version, provided that ``etag`` is still current.

        If ``beta_version`` is given, the ``beta`` release must have that version, and it ends as well.

        Raises:
            Problem: 404 ``not_found``, 412 ``precondition_failed``, or the errors of `publish`.
        """
        config = await self._write(
            (key,), lambda: self._planner.plan_approval(key, author, etag, beta_version), publisher=author
        )
        get_audited_request().details["proposed_by"] = _name_in_audit(config.record.proposed_by)
        return config

    async def remove_proposal(
        self, key: ConfigKey, *, author: Author, can_reject: bool, etag: str | None = None
    ) -> None:
        """Withdraw the author's own proposal or, with ``can_reject``, reject someone else's.

        Raises:
            Problem: 403 ``forbidden``, 404 ``not_found``, or 412 ``precondition_failed``.
        """
        record = await self._write(
            (key,), lambda: self._planner.plan_proposal_removal(key, author, etag, can_reject=can_reject)
        )
        audit_as("config.withdraw" if author.is_author_of(record) else "config.reject")
        get_audited_request().details["proposed_by"] = _name_in_audit(record.changed_by)

    async def roll_back(
        self,
        key: ConfigKey,
        version: int,
        *,
        author: Author,
        condition: Condition | None = None,
    ) -> StoredConfig:
        """Publish the content and metadata of an earlier version as a new version.

        Raises:
            Problem: 404 ``not_found``, or the errors of `publish`.
        """
        await self._record_service.prepare_write()
        old = await self._history.restore_version(HistoryKey(key, FORMAL, version))
        if old is None:
            detail = Phrase(
                "%(config)s has no version %(version)s in its history", config=key, version=version
            )
            raise Problem("not_found", detail, field="version")
        details, author = get_details(old.record), author._replace(restored_version=version)
        return await self.publish(key, old.content, author=author, details=details, condition=condition)

    async def run_cleanup(self) -> None:
        """Periodically purge expired history entries, and deleted configurations past their retention."""
        while True:
            await asyncio.sleep(CLEANUP_INTERVAL)
            try:
                await self.clean_up()
            except Problem as problem:
                log.warning("configs_not_cleaned_up", detail=problem.detail)

    async def clean_up(self) -> None:
        for key, record in find_expired_deletions(self._catalog.iter_deleted(), self._wall()):
            await self._remove_deleted(key, record)
        # A single publish prunes the configuration's history, but a batch write does not.
        expired = [
            ConfigHistoryChange(old, None)
            for key in self._catalog.iter_version_keys()
            for old in self._catalog.expired_history(key, self._wall())
        ]
        for batch in batched(expired, MAX_CHANGES, strict=False):
            await self._record_service.write_records(*batch)

    async def _remove_deleted(self, key: VersionKey, record: ConfigRecord) -> None:
        """Purge the history and tombstone of a deleted version, unless it has been published again."""
        history: list[RecordChange] = [
            ConfigHistoryChange(HistoryKey(key.config, key.gray, entry.version), None)
            for entry in self._catalog.history(key)
        ]
        expected = [ConfigChange(key, record)]
        with suppress_problem("conflict"):
            for batch in batched(history, MAX_CHANGES, strict=False):
                await self._write_if_unchanged(expected, batch)
            await self._write_if_unchanged(expected, [ConfigChange(key, None)])

    async def _make_room(self, size: int) -> None:
        """Free ``size`` bytes by purging deleted configurations, starting with the oldest deletion.

        Raises:
            Problem: 429 ``limit_reached`` if that would not free enough space. Nothing is purged in that
                case.
        """
        removable = self._catalog.find_removable(size)
        if not removable:
            raise Problem(
                "limit_reached",
                f"configurations and their history would exceed the limit of {self._max_bytes} bytes "
                "(--max-config-bytes); delete configurations to free space",
                setting="--max-config-bytes",
                limit=self._max_bytes,
            )
        for key, record in removable:
            await self._remove_deleted(key, record)
        log.warning("deleted_configs_removed", configs=[str(key.config) for key, _ in removable])

    # --- writing ---------------------------------------------------------------------------------------

    async def _write[T](
        self, keys: Sequence[ConfigKey], plan: Callable[[], WritePlan[T]], *, publisher: Author | None = None
    ) -> T:
        """Lock the configurations, and commit the changes that ``plan`` returns.

        Pass ``publisher`` if the plan can contain new content, which may have to be checked.
        """
        held = []
        try:
            # Acquire the locks in sorted order to avoid deadlocks.
            for key in sorted(keys):
                lock = self._locks.setdefault(key, asyncio.Lock())
                await lock.acquire()
                held.append(lock)
            if self._check_content is not None and publisher is not None and not publisher.copies_content:
                # This plan is used only for the check. Another replica can change the catalog in the
                # meantime, so the commit makes a new plan.
                await self._record_service.prepare_write()
                await self._check_content(plan().changes)
            return await self._commit_plan(keys, plan)
        finally:
            for lock in held:
                lock.release()

    async def _commit_plan[T](self, keys: Sequence[ConfigKey], plan: Callable[[], WritePlan[T]]) -> T:
        """Commit a plan, planning again whenever it conflicts with a change by another replica."""
        if self._record_service.needs_confirmation:
            # Catch up first. A stale catalog could produce an empty plan, which no precondition would catch.
            await self._record_service.prepare_write()
        for _ in range(MAX_ATTEMPTS):
            try:
                planned, growth = await self._plan_within_limits(plan)
            except NoRoom as full:
                await self._make_room(full.missing_bytes)
                continue
            changes, result = planned.changes, planned.result
            if not changes:
                return result
            self._pending_configs += growth.configs
            self._pending_bytes += growth.size
            try:
                await self._commit(changes)
            except Problem as problem:
                if problem.code != "conflict":
                    raise
            else:
                self._record_changes(changes)
                return result
            finally:
                self._pending_configs -= growth.configs
                self._pending_bytes -= growth.size
                self._write_finished.set()
                self._write_finished.clear()
        names = ", ".join(map(str, keys))
        raise Problem(
            "conflict", f"the write to {names} repeatedly conflicted with concurrent changes; try again"
        )

    async def _plan_within_limits[T](
        self, plan: Callable[[], WritePlan[T]]
    ) -> tuple[WritePlan[T], CatalogGrowth]:
        """Return a plan that is within the limits, and the capacity to reserve for it.

        If the plan exceeds a limit only because of writes in flight, wait for them and plan again.
        """
        while True:
            planned = plan()
            growth = self._measure_plan(planned.changes)
            limit = self._max_bytes
            if self._fits_with_pending(growth, limit):
                return planned, growth
            limit += find_rollback_reserve(self._catalog, planned.changes, limit)
            if self._fits_with_pending(growth, limit):
                return planned, growth
            self._check_limits(growth, limit)
            while not self._fits_with_pending(growth, limit) and (
                self._pending_configs or self._pending_bytes
            ):
                await self._write_finished.wait()

    def _measure_plan(self, changes: Sequence[RecordChange]) -> CatalogGrowth:
        # A deletion adds a history entry and a tombstone, but it must succeed because it is how users free
        # space. Those records are purged as soon as another write needs the room.
        for change in changes:
            if isinstance(change, ConfigTextChange) and change.text is not None:
                configs, size = self._catalog.measure_growth(changes)
                return CatalogGrowth(max(0, configs), max(0, size))
        return CatalogGrowth(0, 0)

    def _check_limits(self, growth: CatalogGrowth, max_bytes: int) -> None:
        if growth.configs and len(self._catalog) + growth.configs > self._max_configs:
            raise over_limit(
                f"configuration limit reached: there are already {len(self._catalog)} configurations, and "
                f"{growth.configs} more would exceed the limit of {self._max_configs}",
                "--max-configs",
                self._max_configs,
            )
        missing = self._catalog.stored_bytes + growth.size - max_bytes
        if growth.size and missing > 0:
            raise NoRoom(missing)

    def _fits_with_pending(self, growth: CatalogGrowth, max_bytes: int) -> bool:
        if growth.configs and len(self._catalog) + self._pending_configs + growth.configs > self._max_configs:
            return False
        size = self._catalog.stored_bytes + self._pending_bytes + growth.size
        return not growth.size or size <= max_bytes

    def _record_changes(self, changes: Sequence[RecordChange]) -> None:
        note_effect()
        # A change to the state of a rollout is not a new version, and writes no content.
        written = [change.key for change in changes if isinstance(change, ConfigTextChange)]
        for change in changes:
            if isinstance(change, ConfigChange) and change.record is not None and change.key.gray != PROPOSAL:
                if change.key not in written:
                    continue
                self.change_counts["deleted" if change.record.is_deleted else "published"] += 1
                config, gray = change.key
                get_audited_request().changed[str(config) if gray == FORMAL else f"{config} ({gray})"] = None
                if log.is_enabled_for(logging.INFO):
                    if not self._unlogged_changes:
                        asyncio.get_running_loop().call_soon(self._log_changes)
                    self._unlogged_changes.append(change)

    def _log_changes(self) -> None:
        """Log who changed which configurations, omitting content. Simultaneous changes share one entry."""
        changes, self._unlogged_changes = self._unlogged_changes, []
        log.info("configs_changed", changes=[_describe_change(c.key, c.record) for c in changes if c.record])

    async def _commit(self, changes: list[RecordChange]) -> None:
        """Commit the changes. If the store is full, purge deleted configurations to free space."""
        versions = [change for change in changes if isinstance(change, ConfigChange)]
        current = [ConfigChange(change.key, self._catalog.find_record(change.key)) for change in versions]
        try:
            await self._commit_records(current, changes)
        except StoreExhaustedError as full:
            if all(change.record is not None and change.record.is_deleted for change in versions):
                await self._purge_versions(current)
                return
            is_proposal = all(change.key.gray == PROPOSAL for change in versions)
            if full.missing_bytes and not is_proposal and self._catalog.find_removable(full.missing_bytes):
                await self._make_room(full.missing_bytes)
            raise

    async def _commit_records(self, expected: list[ConfigChange], changes: list[RecordChange]) -> None:
        """Commit the changes atomically, provided that the ``expected`` metadata records are unchanged.

        If the changes are too large for one write, the history entries are written first. This is safe
        because an entry stays hidden until its version has been replaced.
        """
        try:
            await self._write_if_unchanged(expected, changes)
        except Problem as problem:
            entries = [c for c in changes if isinstance(c, ConfigHistoryChange) and c.entry is not None]
            if problem.code != "too_large" or not entries:
                raise
            for entry in entries:
                await self._write_if_unchanged(expected, [self._planner.make_independent_entry(entry)])
            await self._write_if_unchanged(expected, [change for change in changes if change not in entries])

    async def _purge_versions(self, current: Sequence[ConfigChange]) -> None:
        """Delete versions together with their history, because a full store has no room for tombstones."""
        history: list[RecordChange] = [
            ConfigHistoryChange(HistoryKey(*change.key, entry.version), None)
            for change in current
            # Oldest first, because an entry can depend on the entries that follow it.
            for entry in reversed(self._catalog.history(change.key))
        ]
        for batch in batched(history, MAX_CHANGES, strict=False):
            await self._write_if_unchanged(current, batch)
        removals: list[RecordChange] = [ConfigChange(change.key, None) for change in current]
        removals += [ConfigTextChange(change.key, None) for change in current]
        await self._write_if_unchanged(current, removals)
        log.warning("deleted_configs_removed", configs=[str(change.key.config) for change in current])


def _name_write[T](number: int, step: Callable[[], T]) -> T:
    """Run a step for one write in a batch, adding the write's index to any error."""
    try:
        return step()
    except Problem as problem:
        field = f"configs[{number}].{problem.field}".removesuffix(".")
        raise problem.replace(detail=f"{field}: {problem.detail}", field=field) from None


def _name_in_audit(author: str) -> str:
    """Drop the role from an author's name, to match the ``identity`` field of audit events."""
    return clean_text(author.partition(":")[2]) or "anonymous"


def _describe_change(key: VersionKey, record: ConfigRecord) -> dict[str, str | int]:
    described: dict[str, str | int] = {
        "config": str(key.config),
        "kind": key.gray,
        "version": record.version,
        "md5": record.md5[:8] or "deleted",
        "by": record.changed_by,
        "ip": record.changed_ip,
        "source": record.source,
    }
    return {name: value for name, value in described.items() if value}

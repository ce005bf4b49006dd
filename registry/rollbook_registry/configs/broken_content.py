"""Finds broken versions of configurations, and rejects the writes that would create them.

A version is broken if it does not parse, although an earlier version did. Content that has never parsed, such
as a template, is left alone. A deletion ends the search for an earlier version, so a configuration that is
created again can be a template. A gray release or a proposal is also compared with the regular version.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import structlog

from rollbook.errors import Problem
from rollbook.model.configs import compute_md5
from rollbook.phrases import Phrase
from rollbook_common.api.broken_configs import BrokenConfig
from rollbook_common.configs.syntax import find_parse_error, select_checked_format
from rollbook_common.program.pacing import SLICE_SECONDS, Pacer, paced
from rollbook_common.program.problems import suppress_problem
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.records import (
    FORMAL,
    PROPOSAL,
    ConfigChange,
    ConfigHistoryChange,
    ConfigRecord,
    ConfigTextChange,
    HistoryKey,
    VersionKey,
)
from rollbook_registry.configs.history_reader import HistoryReader
from rollbook_registry.configs.parse_and_diff_queue import run_by_size
from rollbook_registry.storage.core.record_kind import RecordChange

log = structlog.get_logger("rollbook.configs")

MAX_PAST_VERSIONS: Final = 10
MAX_PAST_SECONDS: Final = 7 * 86_400.0
"""The maximum age of a past version that the background check parses.

Past versions need a check after a restart, or if they were replaced before the check reached them. The
current version is checked regardless of its age.
"""
MAX_SEARCHED_VERSIONS: Final = 100
"""How far back to search for a version that parses."""
MAX_INLINE_BYTES: Final = 2048
"""Parsing this much content delays the event loop less than sharing the GIL with a thread does."""
REST_FACTOR: Final = 19
"""The background check rests this many times as long as it works, up to `MAX_REST_SECONDS` at a time."""
MAX_REST_SECONDS: Final = 2.0


class _Failure(NamedTuple):
    """Why a version does not parse. ``last_valid`` is ``None`` if no earlier version parsed either."""

    md5: str
    error: str
    last_valid: HistoryKey | None


class BrokenContent:
    """Tracks the versions that do not parse.

    Nothing is stored or replicated. Each replica derives the results from the history in a background task,
    so they appear shortly after a publish or a restart. A restarted replica therefore takes a broken version
    for a template if every version that parsed has expired from the history.

    Attributes:
        is_idle: Set while no version is waiting to be checked.
    """

    def __init__(self, catalog: ConfigCatalog, *, wall: Callable[[], float]) -> None:
        self._catalog = catalog
        self._wall = wall
        self._history = HistoryReader(catalog)
        self._failures: dict[VersionKey, dict[int, _Failure]] = {}
        self._pending: OrderedDict[VersionKey, int] = OrderedDict()  # the oldest version number to check
        self._has_work = asyncio.Event()
        self._worked = 0.0
        self.is_idle = asyncio.Event()

    def find_error(self, key: VersionKey, record: ConfigRecord) -> str:
        failure = self._get_failure(key, record)
        return failure.error if failure and failure.last_valid else ""

    def list_broken(self) -> list[BrokenConfig]:
        broken = []
        for key in self._failures:
            record = dict(self._catalog.list_records(key.config)).get(key.gray)
            failure = self._get_failure(key, record) if record else None
            if record is None or failure is None or failure.last_valid is None:
                continue
            can_restore = failure.last_valid.gray == FORMAL and self._catalog.has_version(failure.last_valid)
            broken.append(
                BrokenConfig(
                    **key.config._asdict(),
                    gray=key.gray,
                    version=record.version,
                    changed_at=record.changed_at,
                    error=failure.error,
                    last_valid_version=failure.last_valid.version if can_restore else 0,
                    source=record.source,
                )
            )
        return sorted(broken, key=lambda config: (config.key, config.gray))

    async def check_write(self, changes: Sequence[RecordChange]) -> None:
        """Raise 400 ``bad_value`` if the planned changes would create a broken version."""
        records = {change.key: change.record for change in changes if isinstance(change, ConfigChange)}
        async for change in paced(changes):
            if not isinstance(change, ConfigTextChange) or change.text is None:
                continue
            key, record = change.key, records[change.key]
            current = self._catalog.find_record(key)
            if record is None or (current is not None and current.md5 == record.md5):
                continue
            failure = await self._find_failure(key, record, change.text.content)
            if failure and failure.last_valid and not await self._restores_template(key, change.text.content):
                detail = Phrase(
                    "the new content of %(config)s does not parse (--reject-broken-configs): %(error)s",
                    config=key.config,
                    error=failure.error,
                )
                raise Problem("bad_value", detail, field="content")

    async def _restores_template(self, key: VersionKey, content: bytes) -> bool:
        """Return whether the content equals an earlier version that was not broken, such as a template.

        Nacos clients and ConfigMaps roll back by publishing the old content again, which must be allowed.
        """
        regular, md5 = VersionKey(key.config), compute_md5(content)
        for record in reversed(self._list_versions(regular)):
            if record.md5 == md5:
                failure = await self._find_failure(regular, record, content)
                return failure is None or failure.last_valid is None
        return False

    # --- the background check --------------------------------------------------------------------------

    def note_changes(self, changes: Sequence[RecordChange]) -> None:
        """Queue the versions that committed records affect. This runs in every publish."""
        for change in changes:
            if isinstance(change, ConfigChange):
                key, record = change
                number = record.version if record else 0
            elif isinstance(change, ConfigHistoryChange) and change.entry is not None:
                key, record = VersionKey(change.key.config, change.key.gray), change.entry
                number = record.version + 1
            else:
                continue
            can_be_broken = key.gray != PROPOSAL and (number > 1 or key.gray != FORMAL)
            if key in self._failures or (can_be_broken and record and _select_format(key, record)):
                self._pending[key] = min(number, self._pending.get(key, number))
                self._has_work.set()
                self.is_idle.clear()

    async def run_checks(self) -> None:
        # The configurations that were loaded at startup have their own queue, so that a new change does not
        # have to wait for all of them.
        loaded, self._pending = self._pending, OrderedDict()
        pacer = Pacer()
        while True:
            while loaded or self._pending:
                for queue in (self._pending, loaded):
                    if queue:
                        await self._try_check(*queue.popitem(last=False))
                await pacer.pause_if_due()
            loaded, self._pending = OrderedDict(), OrderedDict()  # An emptied dictionary keeps its memory.
            self._has_work.clear()
            self.is_idle.set()
            await self._has_work.wait()

    async def _try_check(self, key: VersionKey, oldest: int) -> None:
        try:
            await self._check_versions(key, oldest)
        except Problem as problem:
            # Corrupted records are reported elsewhere, so retry only after a temporary error.
            if self._catalog.is_reloading or problem.code == "limit_reached":
                self._pending[key] = min(oldest, self._pending.get(key, oldest))
                await asyncio.sleep(MAX_REST_SECONDS)
        except Exception as error:  # noqa: BLE001  # stored content must never stop the registry
            log.warning("config_not_checked", config=str(key.config), error=type(error).__name__)

    async def _check_versions(self, key: VersionKey, oldest: int) -> None:
        versions, since = self._list_versions(key), self._wall() - MAX_PAST_SECONDS
        past = [
            r for r in versions[1 : MAX_PAST_VERSIONS + 1] if r.version >= oldest and r.changed_at > since
        ]
        # Start with the oldest version, so that each search for a valid version can use the previous result.
        for record in reversed(versions[:1] + past):
            await self._rest_if_due()
            started = time.perf_counter()
            content = await self._read_content(key, record)
            if content and (failure := await self._find_failure(key, record, content)):
                self._failures.setdefault(key, {})[record.version] = failure
            self._worked += time.perf_counter() - started
        # Forget the versions that have left the history.
        if failures := self._failures.pop(key, None):
            retained = {r.version: failures[r.version] for r in versions if r.version in failures}
            if retained:
                self._failures[key] = retained

    async def _rest_if_due(self) -> None:
        if self._worked >= SLICE_SECONDS:
            await asyncio.sleep(min(self._worked * REST_FACTOR, MAX_REST_SECONDS))
            self._worked = 0.0

    # --- the rule --------------------------------------------------------------------------------------

    async def _find_failure(self, key: VersionKey, record: ConfigRecord, content: bytes) -> _Failure | None:
        format_ = _select_format(key, record)
        error = await _parse(content, format_) if format_ else ""
        if not error:
            return None
        last_valid = None
        if key.gray != FORMAL:
            regular = VersionKey(key.config)
            earlier = [r for r in self._list_versions(regular) if r.changed_at <= record.changed_at]
            last_valid = await self._find_last_valid(regular, earlier, format_)
        if last_valid is None and key.gray != PROPOSAL:
            earlier = [r for r in self._list_versions(key) if r.version < record.version]
            last_valid = await self._find_last_valid(key, earlier, format_)
        return _Failure(record.md5, error, last_valid)

    async def _find_last_valid(
        self, key: VersionKey, earlier: list[ConfigRecord], format_: str
    ) -> HistoryKey | None:
        async for record in paced(earlier[:MAX_SEARCHED_VERSIONS]):
            if record.is_deleted or record.encrypted_data_key:
                break
            known = self._get_failure(key, record)
            if known is not None and _select_format(key, record) == format_:
                return known.last_valid
            content = await self._read_content(key, record)
            if content and not await _parse(content, format_):
                return HistoryKey(*key, record.version)
        return None

    def _get_failure(self, key: VersionKey, record: ConfigRecord) -> _Failure | None:
        failure = self._failures.get(key, {}).get(record.version)
        # Version numbers start again after a deleted configuration has been purged.
        return failure if failure and failure.md5 == record.md5 else None

    def _list_versions(self, key: VersionKey) -> list[ConfigRecord]:
        """Return the current version and the history, newest first."""
        current = self._catalog.find_record(key)
        return [current, *self._catalog.history(key)] if current else []

    async def _read_content(self, key: VersionKey, record: ConfigRecord) -> bytes:
        """Return a version's content, which is empty if the version is a deletion, expired, or corrupted."""
        config = None
        with suppress_problem("internal"):
            config = await self._history.restore_version(HistoryKey(*key, record.version))
        return config.content if config else b""


def _select_format(key: VersionKey, record: ConfigRecord) -> str:
    return "" if record.encrypted_data_key else select_checked_format(key.config.data_id, record.type)


async def _parse(content: bytes, format_: str) -> str:
    if len(content) <= MAX_INLINE_BYTES:
        return find_parse_error(content, format_)
    return await run_by_size(len(content), find_parse_error, content, format_)

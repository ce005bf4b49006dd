"""Monitors etcd's space and, if allowed, reclaims it.

Monitoring only reads each member's status. Compaction, defragmentation, and alarms affect every application
that uses an etcd cluster, so they require ``--etcd-maintenance``, which the chart enables only for the
bundled etcd. `space_planner` decides when they are due.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import structlog

from rollbook.errors import Problem
from rollbook_common.api.installation import EtcdQuorum
from rollbook_common.api.store_failures import EtcdSpace
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task
from rollbook_registry.storage.core.interface import KeyChange, StoreExhaustedError, StoreOutcome
from rollbook_registry.storage.etcd.client import EtcdClient, EtcdError
from rollbook_registry.storage.etcd.core.space_planner import (
    CLEANUP_SHARE,
    Compact,
    Defragment,
    SpaceAction,
    SpacePlanner,
    SpaceSurvey,
)
from rollbook_registry.storage.etcd.maintenance_api import EtcdMaintenanceApi
from rollbook_registry.storage.failure_recovery import StoreHealth

log = structlog.get_logger("rollbook.registry")

SURVEY_INTERVAL: Final = 5.0
URGENT_SURVEY_INTERVAL: Final = 1.0
MIN_SURVEY_INTERVAL: Final = 0.05

QUORUM_MAX_AGE: Final = 2.0
"""Seconds for which a quorum check is reused, so that clients cannot make the registry flood etcd."""

SURVEYS_PER_STEP: Final = 4
"""The number of surveys that this replica's writes trigger between two compactions."""


class NoSpaceError(Problem):
    """etcd has rejected a write because it has reached its quota. Nothing was written."""


class SpacePolicy(NamedTuple):
    """What a replica does about etcd's space.

    Attributes:
        maintains: Whether to compact, defragment, and disarm etcd, in addition to monitoring it.
        ordinal: This replica's ordinal. Replicas with lower ordinals defragment first.
    """

    maintains: bool
    ordinal: int = 0


class SpaceMonitor:
    """Surveys the members at ``urls`` in the background, and reports a NOSPACE alarm to ``health``.

    Attributes:
        space: The space of the fullest member, or ``None`` if no member responded to the latest survey.
    """

    def __init__(
        self, client: EtcdClient, urls: Sequence[str], health: StoreHealth, policy: SpacePolicy
    ) -> None:
        self._client = client
        self._health = health
        self._maintenance = EtcdMaintenanceApi(client, urls)
        self._planner = SpacePlanner(ordinal=policy.ordinal) if policy.maintains else None
        self.space: EtcdSpace | None = None
        self._survey_requested = asyncio.Event()
        self._surveyed = asyncio.Event()
        self._unsurveyed_bytes = 0
        self._unclaimed_bytes = 0
        self._monitor: asyncio.Task[None] | None = None
        self._quorum_check: asyncio.Task[EtcdQuorum] | None = None
        self._quorum_expiry = 0.0

    async def check_quorum(self) -> EtcdQuorum:
        """Return the result of a recent check. Callers share one check and cannot cancel it."""
        check = self._quorum_check
        if check is None or (check.done() and asyncio.get_running_loop().time() >= self._quorum_expiry):
            check = self._quorum_check = asyncio.create_task(self._survey_quorum())
        return await asyncio.shield(check)

    async def _survey_quorum(self) -> EtcdQuorum:
        try:
            return await self._maintenance.survey_quorum()
        finally:
            self._quorum_expiry = asyncio.get_running_loop().time() + QUORUM_MAX_AGE

    def start(self) -> None:
        self._monitor = start_essential_task(self._monitor_space(), "etcd space")

    async def close(self) -> None:
        await stop_task(self._monitor)
        if self._quorum_check is not None:
            self._quorum_check.cancel()
            await asyncio.wait([self._quorum_check])

    async def run_write(
        self,
        write: Callable[[], Awaitable[None]],
        changes: Sequence[KeyChange],
        *,
        has_preconditions: bool,
        retry_for: float,
    ) -> None:
        """Call ``write``, and retry it for up to ``retry_for`` seconds while maintenance clears an alarm.

        Raises:
            StoreExhaustedError: Live data fills the quota, so maintenance cannot clear the alarm.
        """
        if self._planner is None:
            return await write()
        # A burst of large writes can fill the quota between two periodic surveys.
        self._unsurveyed_bytes += sum(len(change.value or b"") for change in changes)
        if self._unsurveyed_bytes >= self._planner.history_step // SURVEYS_PER_STEP:
            self._survey_requested.set()
        deadline = asyncio.get_running_loop().time() + retry_for
        while True:
            try:
                return await write()
            except NoSpaceError as problem:
                # Retry only conditional writes. An unconditional retry could overwrite a later write.
                may_retry = has_preconditions and await self._wait_for_recovery(deadline)
                if self.space is not None and self.space.exhausted:
                    # Ask only one caller to free the missing space, until the next survey shows the effect.
                    missing, self._unclaimed_bytes = self._unclaimed_bytes, 0
                    raise StoreExhaustedError(
                        f"{problem.detail}; live data fills etcd's quota, so delete configurations or raise "
                        "quota-backend-bytes",
                        missing_bytes=missing,
                    ) from problem
                if not may_retry:
                    raise

    async def _wait_for_recovery(self, deadline: float) -> bool:
        """Return whether the alarm ends before ``deadline``. Stop waiting once it is clear that it cannot."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while self.space is None or not self.space.exhausted:
                    if self.space is None or not self.space.alarm:
                        self._survey_requested.set()
                    await self._surveyed.wait()
                    if self.space is not None and not self.space.alarm:
                        return True
        return False

    async def _monitor_space(self) -> None:
        while True:
            self._survey_requested.clear()
            self._unsurveyed_bytes = 0
            try:
                interval = await self._check_space()
            except Exception:
                # This is a bug or a response from something other than etcd. The next attempt may succeed.
                log.exception("etcd_space_check_failed")
                interval = SURVEY_INTERVAL
            await asyncio.sleep(MIN_SURVEY_INTERVAL)
            await wait_for_event(self._survey_requested, interval)

    async def _check_space(self) -> float:
        """Survey the members, take at most one action, and return the seconds until the next survey."""
        survey = await self._maintenance.survey_members()
        loop, planner = asyncio.get_running_loop(), self._planner
        action = planner.plan_action(survey, loop.time()) if planner is not None else None
        self._report_space(survey)
        if planner is None:
            return SURVEY_INTERVAL
        # Deletions are not reflected in the members' sizes until they have been compacted.
        self._unclaimed_bytes = planner.missing_bytes if action is None else 0
        surveyed, self._surveyed = self._surveyed, asyncio.Event()
        surveyed.set()
        if action is None:
            is_urgent = survey.has_alarm or any(m.size >= CLEANUP_SHARE * m.quota > 0 for m in survey.members)
            return URGENT_SURVEY_INTERVAL if is_urgent else SURVEY_INTERVAL
        started = loop.time()
        succeeded = await self._take_action(action, survey)
        planner.record_result(action, succeeded=succeeded, duration=loop.time() - started, now=loop.time())
        return 0.0 if succeeded else SURVEY_INTERVAL

    def _report_space(self, survey: SpaceSurvey) -> None:
        if not survey.members:
            self.space = None
            return
        fullest = max(survey.members, key=lambda m: (m.size / m.quota if m.quota else 0.0, m.size))
        was_almost_full = self.space is not None and self.space.is_almost_full
        self.space = EtcdSpace(
            size=fullest.size,
            in_use=fullest.in_use,
            quota=fullest.quota,
            alarm=survey.has_alarm,
            maintained=self._planner is not None,
            exhausted=self._planner is not None and self._planner.missing_bytes > 0,
        )
        if self.space.is_almost_full and not was_almost_full:
            log.warning("etcd_almost_full", size=fullest.size, in_use=fullest.in_use, quota=fullest.quota)
        if survey.has_alarm and self._health.failure is None:
            self._health.report_failure(StoreOutcome.DISK_FULL, "etcd has raised a NOSPACE alarm")

    async def _take_action(self, action: SpaceAction, survey: SpaceSurvey) -> bool:
        preference = self._client.endpoints.list_by_preference()
        url = min((member.url for member in survey.members), key=preference.index)
        try:
            if isinstance(action, Compact):
                await self._maintenance.compact_member(url, action.revision)
                log.info("etcd_compacted", revision=action.revision)
                if survey.has_alarm:
                    await self._refresh_usage(survey, action.revision)
            elif isinstance(action, Defragment):
                await self._defragment(action)
            else:
                await self._maintenance.disarm_space_alarms(url)
                log.warning("etcd_alarm_disarmed", size=max(member.size for member in survey.members))
        except EtcdError as error:
            log.warning("etcd_maintenance_failed", action=type(action).__name__.lower(), detail=str(error))
            return False
        return True

    async def _refresh_usage(self, survey: SpaceSurvey, revision: int) -> None:
        """Make the members report the space that a compaction has freed.

        A member counts pages as free only after a later commit, and there is none during an alarm. Repeating
        the compaction forces one.
        """
        for member in (*survey.members, *survey.members):
            await self._maintenance.compact_member(member.url, revision)

    async def _defragment(self, action: Defragment) -> None:
        member = action.member
        # A member holds much of the data that it copies in memory, so it must discard old revisions first.
        if action.revision:
            await self._maintenance.compact_member(member.url, action.revision)
        await self._maintenance.defragment_member(member.url)
        log.info("etcd_defragmented", endpoint=member.url, previous_size=member.size)

"""The requests that report and reclaim etcd's space, and that check its quorum."""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import TYPE_CHECKING, Any, Final

import msgspec

from rollbook_common.api.installation import EtcdQuorum
from rollbook_registry.storage.core.interface import StoreOutcome
from rollbook_registry.storage.etcd.client import EtcdError
from rollbook_registry.storage.etcd.core.space_planner import (
    DEFRAGMENTATION_TIMEOUT,
    MemberSpace,
    SpaceSurvey,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook_registry.storage.etcd.client import EtcdClient

STATUS_PATH: Final = "/v3/maintenance/status"
ALARM_PATH: Final = "/v3/maintenance/alarm"
DEFRAGMENT_PATH: Final = "/v3/maintenance/defragment"
COMPACT_PATH: Final = "/v3/kv/compaction"
MEMBERS_PATH: Final = "/v3/cluster/member/list"

QUORUM_TIMEOUT: Final = 2.0
"""Seconds after which a quorum check counts a silent member as down."""

SPACE_ALARM: Final = "NOSPACE"

_QUOTA_METRIC: Final = re.compile(
    rb"^etcd_server_quota_backend_bytes (\d{1,20}(?:\.\d+)?(?:e\+\d\d)?)$", re.MULTILINE
)


class _Header(msgspec.Struct):
    member_id: int = 0
    revision: int = 0


class _Status(msgspec.Struct, rename="camel"):
    header: _Header = msgspec.field(default_factory=_Header)
    db_size: int = 0
    db_size_in_use: int = 0
    db_size_quota: int | None = None  # added in etcd 3.6
    errors: list[str] = []
    leader: int = 0


class _Member(msgspec.Struct, rename="camel"):
    member_id: int = msgspec.field(default=0, name="ID")
    is_learner: bool = False


class _MemberList(msgspec.Struct):
    members: list[_Member] = []


class _Alarm(msgspec.Struct):
    member_id: int = msgspec.field(default=0, name="memberID")
    alarm: str = ""


class _AlarmList(msgspec.Struct):
    alarms: list[_Alarm] = []


_decode_status = msgspec.json.Decoder(_Status, strict=False).decode
_decode_members = msgspec.json.Decoder(_MemberList, strict=False).decode
_decode_alarms = msgspec.json.Decoder(_AlarmList, strict=False).decode


class EtcdMaintenanceApi:
    """Sends maintenance requests to the members at ``urls``. Failed requests raise `EtcdError`."""

    def __init__(self, client: EtcdClient, urls: Sequence[str]) -> None:
        self._client = client
        self._urls = urls
        self._scraped_quotas: dict[str, int] = {}

    async def survey_members(self) -> SpaceSurvey:
        results = await asyncio.gather(*map(self._fetch_status, self._urls))
        members = [result for result in results if isinstance(result, MemberSpace)]
        silent = results.count(StoreOutcome.TIMEOUT)
        return SpaceSurvey(members, silent=silent, down=len(results) - len(members) - silent)

    async def survey_quorum(self) -> EtcdQuorum:
        """Count the healthy voting members.

        Only the configured endpoints are contacted, because the URLs that members advertise may be
        unreachable and must not receive the registry's credentials. An endpoint that fails is assumed to
        stand for one member that is down.
        """
        urls = dict.fromkeys(self._urls)
        results = await asyncio.gather(*map(self._fetch_membership, urls))
        statuses = [status for status, _ in results if status is not None]
        members = max((members for _, members in results), key=len)
        voters = {member.member_id for member in members if not member.is_learner}
        seen = {status.header.member_id for status in statuses}
        healthy = voters & {status.header.member_id for status in statuses if status.leader}
        unaccounted = len({member.member_id for member in members} - seen) - (len(urls) - len(statuses))
        unknown = max(0, min(len(voters - seen), unaccounted))
        return EtcdQuorum(voters=len(voters), healthy=len(healthy), unknown=unknown)

    async def _fetch_membership(self, url: str) -> tuple[_Status | None, list[_Member]]:
        status, members, request = None, [], self._client.request_maintenance
        with contextlib.suppress(EtcdError):
            status = await request(url, STATUS_PATH, b"{}", _decode_status, timeout=QUORUM_TIMEOUT)
            listed = await request(url, MEMBERS_PATH, b"{}", _decode_members, timeout=QUORUM_TIMEOUT)
            members = listed.members
        return status, members

    async def compact_member(self, url: str, revision: int) -> None:
        """Compact the cluster, and wait until this member has freed the pages of the discarded revisions."""
        try:
            await self._post(url, COMPACT_PATH, {"revision": str(revision), "physical": True})
        except EtcdError as error:
            # Another replica was faster. The member still waits for that compaction before it responds.
            if not error.has_text("has been compacted"):
                raise

    async def defragment_member(self, url: str) -> None:
        # The member serves no requests meanwhile, so send this replica's writes elsewhere.
        self._client.endpoints.mark_endpoint_failed(url)
        await self._post(url, DEFRAGMENT_PATH, {})

    async def disarm_space_alarms(self, url: str) -> None:
        """Disarm the NOSPACE alarm of every member. Unlike ``etcdctl``, this leaves CORRUPT alarms active."""
        found = await self._client.request_maintenance(url, ALARM_PATH, b'{"action":"GET"}', _decode_alarms)
        for alarm in found.alarms:
            if alarm.alarm == SPACE_ALARM:
                body = {"action": "DEACTIVATE", "memberID": str(alarm.member_id), "alarm": SPACE_ALARM}
                await self._post(url, ALARM_PATH, body)

    async def _post(self, url: str, path: str, body: dict[str, Any]) -> None:
        await self._client.request_maintenance(
            url, path, msgspec.json.encode(body), msgspec.json.decode, timeout=DEFRAGMENTATION_TIMEOUT
        )

    async def _fetch_status(self, url: str) -> MemberSpace | StoreOutcome:
        try:
            status = await self._client.request_maintenance(url, STATUS_PATH, b"{}", _decode_status)
        except EtcdError as error:
            # Changing the quota requires a restart, so read it again when the member is back.
            self._scraped_quotas.pop(url, None)
            return error.outcome
        quota = status.db_size_quota if status.db_size_quota is not None else await self._scrape_quota(url)
        return MemberSpace(
            url=url,
            member_id=status.header.member_id,
            revision=status.header.revision,
            size=status.db_size,
            in_use=status.db_size_in_use,
            quota=max(0, quota),  # a negative quota means that there is none
            has_alarm=any(SPACE_ALARM in text for text in status.errors),
        )

    async def _scrape_quota(self, url: str) -> int:
        """Read the quota from the metrics of an older member. Return 0 if they are unavailable."""
        if url not in self._scraped_quotas:
            with contextlib.suppress(EtcdError):
                found = _QUOTA_METRIC.search(await self._client.fetch_metrics(url))
                self._scraped_quotas[url] = int(float(found[1])) if found else 0
        return self._scraped_quotas.get(url, 0)

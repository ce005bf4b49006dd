"""The requests that report and reclaim etcd's space, check its quorum, and erase its history."""

import asyncio
import contextlib
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from rollbook_common.api.installation import EtcdQuorum
from rollbook_registry.storage.core.interface import KeyChange, StoreOutcome
from rollbook_registry.storage.etcd.client import EtcdClient, EtcdError
from rollbook_registry.storage.etcd.core import json_codec
from rollbook_registry.storage.etcd.core.space_planner import (
    DEFRAGMENTATION_TIMEOUT,
    MemberSpace,
    SpaceSurvey,
)

STATUS_PATH: Final = "/v3/maintenance/status"
ALARM_PATH: Final = "/v3/maintenance/alarm"
DEFRAGMENT_PATH: Final = "/v3/maintenance/defragment"
COMPACT_PATH: Final = "/v3/kv/compaction"
MEMBERS_PATH: Final = "/v3/cluster/member/list"

QUORUM_TIMEOUT: Final = 2.0
"""Seconds after which a quorum check counts a silent member as down."""

SURVEY_TIMEOUT: Final = 20.0
"""Seconds after which a silent member counts as down while history is being erased."""

SPACE_ALARM: Final = "NOSPACE"

PROBE_KEY: Final = ".probe"
"""A key that Rollbook never stores. It must differ from `STATE_KEY` and `ORIGIN_KEY`, which also start with a
dot. The keys of ordinary records start with their kind, so they cannot collide with it."""


class WholeCluster(NamedTuple):
    urls: list[str]  # one for each member, starting with the leader
    term: int  # changes with every election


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
    raft_term: int = 0


class _Member(msgspec.Struct, rename="camel"):
    member_id: int = msgspec.field(default=0, name="ID")
    name: str = ""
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

    async def survey_whole_cluster(self) -> WholeCluster:
        """Raise `EtcdError` unless every member responds at one of the URLs and one of them is the leader."""
        found: dict[int, tuple[str, _Status]] = {}
        request = self._client.request_maintenance
        for url in self._urls:
            status = await request(url, STATUS_PATH, b"{}", _decode_status, timeout=SURVEY_TIMEOUT)
            found.setdefault(status.header.member_id, (url, status))
        leader = next((member for key, member in found.items() if member[1].leader == key), None)
        listed = await self._post(self._urls[0], MEMBERS_PATH, {"linearizable": True}, _decode_members)
        if missing := [m.name or f"{m.member_id:x}" for m in listed.members if m.member_id not in found]:
            raise EtcdError(
                StoreOutcome.UNREACHABLE, f"no endpoint leads to these members: {', '.join(missing)}"
            )
        if leader is None:
            raise EtcdError(StoreOutcome.UNREACHABLE, "etcd has no leader")
        followers = [url for url, _ in found.values() if url != leader[0]]
        return WholeCluster([leader[0], *followers], leader[1].raft_term)

    async def fetch_revision(self, url: str, prefix: bytes) -> int:
        """Return a revision that includes every write that etcd has acknowledged."""
        body = json_codec.encode_range_request(prefix + PROBE_KEY.encode())
        found = await self._post(url, json_codec.RANGE_PATH, body, json_codec.decode_range_response)
        return found.header.revision

    async def append_filler(self, url: str, prefix: bytes, size: int) -> None:
        """Add ``size`` bytes to the write-ahead log with a transaction whose precondition always fails."""
        batch = [KeyChange(PROBE_KEY, None)], {PROBE_KEY: bytes(size)}
        body = json_codec.encode_txn_request([batch], prefix=prefix)
        await self._post(url, json_codec.TXN_PATH, body, json_codec.decode_txn_response)

    async def fetch_metric(self, url: str, name: str, *, timeout: float | None = None) -> float:
        """Return a member's metric, or 0 if it does not report it."""
        pattern = rb"^%s (\d{1,20}(?:\.\d+)?(?:e\+\d\d)?)$" % name.encode()
        found = re.search(pattern, await self._client.fetch_metrics(url, timeout=timeout), re.MULTILINE)
        return float(found[1]) if found else 0.0

    async def fetch_certificate_units(self, url: str) -> list[str]:
        """Return the organizational units in a member's certificate."""
        address = urlsplit(url)
        if address.scheme != "https":
            return []
        try:
            context = self._client.tls_context.get_tls_context()
            async with asyncio.timeout(SURVEY_TIMEOUT):
                _, writer = await asyncio.open_connection(address.hostname, address.port or 443, ssl=context)
        except OSError as error:
            raise EtcdError(
                StoreOutcome.UNREACHABLE, f"{url}: cannot read its certificate: {error!r}"
            ) from error
        subject = writer.get_extra_info("peercert")["subject"]
        writer.transport.abort()
        return [value for part in subject for name, value in part if name == "organizationalUnitName"]

    async def compact_member(self, url: str, revision: int) -> None:
        """Compact the cluster, and wait until this member has freed the pages of the discarded revisions."""
        try:
            await self._post(
                url, COMPACT_PATH, {"revision": str(revision), "physical": True}, msgspec.json.decode
            )
        except EtcdError as error:
            # Another replica was faster. The member still waits for that compaction before it responds.
            if not error.has_text("has been compacted"):
                raise

    async def defragment_member(self, url: str) -> None:
        # The member serves no requests meanwhile, so send this replica's writes elsewhere.
        self._client.endpoints.mark_endpoint_failed(url)
        await self._post(url, DEFRAGMENT_PATH, {}, msgspec.json.decode)

    async def disarm_space_alarms(self, url: str) -> None:
        """Disarm the NOSPACE alarm of every member. Unlike ``etcdctl``, this leaves CORRUPT alarms active."""
        found = await self._client.request_maintenance(url, ALARM_PATH, b'{"action":"GET"}', _decode_alarms)
        for alarm in found.alarms:
            if alarm.alarm == SPACE_ALARM:
                body = {"action": "DEACTIVATE", "memberID": str(alarm.member_id), "alarm": SPACE_ALARM}
                await self._post(url, ALARM_PATH, body, msgspec.json.decode)

    async def _post[T](
        self, url: str, path: str, body: bytes | dict[str, Any], decode: Callable[[bytes], T]
    ) -> T:
        """Send a request, and wait for a member that may be busy with a defragmentation."""
        data = body if isinstance(body, bytes) else msgspec.json.encode(body)
        return await self._client.request_maintenance(
            url, path, data, decode, timeout=DEFRAGMENTATION_TIMEOUT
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
                self._scraped_quotas[url] = int(
                    await self.fetch_metric(url, "etcd_server_quota_backend_bytes")
                )
        return self._scraped_quotas.get(url, 0)

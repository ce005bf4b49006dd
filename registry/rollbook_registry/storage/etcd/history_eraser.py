"""Removes overwritten and deleted values from the files of every etcd member while etcd keeps serving.

An old value survives in three places:

- **Old revisions.** Compaction discards them, for all keys and not only for Rollbook's.
- **Free pages of the database.** Defragmentation replaces the file. It stalls a member, so the members take
  turns, and all of them must be up. Requests wait meanwhile, and fail only if it exceeds ``--store-timeout``.
- **The write-ahead log.** etcd starts a new segment after 64 MB, and a task that runs every 30 seconds
  deletes the segments that are older than the last snapshot and exceed ``max-wals``. No request triggers any
  of this, so the log is filled with transactions whose precondition fails, which change no data. Each
  member's metrics show when it has started a new segment and taken a snapshot after that.

The last step only works if etcd keeps a single segment and takes frequent snapshots. etcd does not report
these settings, so ``rollbook-etcd`` confirms them with a label in each member's certificate. Without that
label, as with an external etcd or if ``etcd.settings`` raises ``max-wals`` or ``snapshot-count``, only the
database is cleaned, and the result says so. A complete run takes about a minute, most of it waiting.

Some copies are out of reach: etcd backups, volume snapshots, the volumes of removed members, and the disk
blocks of deleted files. A member that crashes in the middle of a write can also leave a file behind
(``wal/*.broken`` or ``snap/tmp*``), which ``rollbook-etcd`` deletes when the member's pod is next recreated.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from rollbook.errors import Problem
from rollbook_registry.storage.core.interface import StoreOutcome
from rollbook_registry.storage.etcd.client import EtcdClient, EtcdError
from rollbook_registry.storage.etcd.maintenance_api import SURVEY_TIMEOUT, EtcdMaintenanceApi

SHORT_LOG_LABEL: Final = "short write-ahead log"
"""The organizational unit in the certificate of a member whose log can be rolled over."""

SEGMENT_BYTES: Final = 64_000_000
PURGE_WAIT: Final = 35.0
"""Seconds within which etcd deletes the segments that it no longer needs. It checks every 30 seconds."""

FILLER_BYTES: Final = 256 * 1024
"""A member keeps about 150 log entries in memory, so larger fillers would add to its peak."""
MAX_FILLER_ROUNDS: Final = 1000

WATCH_GRACE: Final = 2.0
"""Seconds for the replicas to receive the last revision. Compacting it earlier would make them reload."""

ATTEMPTS: Final = 3
RETRY_DELAY: Final = 2.0

_LOG_BYTES_METRIC: Final = "etcd_disk_wal_write_bytes_total"
_SNAPSHOTS_METRIC: Final = "etcd_debugging_snap_save_total_duration_seconds_count"

_LOG_STEPS: Final = (
    "The write-ahead log (member/wal) keeps old values until etcd has replaced its segments, which can take "
    "months. To remove them now, stop all clients of etcd, save a snapshot of the defragmented database, "
    "restore it into a new data directory on every member, and delete the old directories. Replacing one "
    "member at a time is not enough, because a new member can receive the old log from the others."
)

MANUAL_STEPS: Final = f"""\
etcd still has the previous values, because --etcd-maintenance is not set. These commands remove them from its
database. Compaction discards the history of all keys, including those of other applications.

  revision=$(etcdctl endpoint status --write-out=fields | awk '/"Revision"/ {{ print $3; exit }}')
  etcdctl compact --physical --command-timeout=2m "$revision"
  etcdctl defrag --cluster --command-timeout=2m

{_LOG_STEPS}"""

LOG_CAVEAT: Final = (
    "The previous values have been removed only from etcd's database, because etcd does not run with the "
    f"chart's max-wals and snapshot-count. {_LOG_STEPS}"
)


async def erase_etcd_history(client: EtcdClient, urls: Sequence[str], *, prefix: bytes) -> str:
    """Erase the values that were replaced before this call. Return a caveat, or "" if there is none.

    Raises:
        Problem: Old values may remain. It is safe to try again.
    """
    api = EtcdMaintenanceApi(client, urls)
    attempts_left = ATTEMPTS
    while True:
        try:
            return await _erase_once(api, prefix)
        except EtcdError as error:
            attempts_left -= 1
            if not attempts_left:
                raise Problem(
                    "store_unavailable",
                    f"old values may remain in etcd's files ({error}); make sure that every etcd member is "
                    "healthy and listed in --etcd-endpoints, and run the command again",
                ) from error
        await asyncio.sleep(RETRY_DELAY)


async def _erase_once(api: EtcdMaintenanceApi, prefix: bytes) -> str:
    loop = asyncio.get_running_loop()
    urls = (await api.survey_whole_cluster()).urls
    revision = await api.fetch_revision(urls[0], prefix)
    has_short_log = all([SHORT_LOG_LABEL in await api.fetch_certificate_units(url) for url in urls])
    if has_short_log:
        await _fill_log(api, urls, prefix, _LOG_BYTES_METRIC, SEGMENT_BYTES, filler_bytes=FILLER_BYTES)
        # The first snapshot may have begun before the new segment.
        await _fill_log(api, urls, prefix, _SNAPSHOTS_METRIC, 2, filler_bytes=1)
    purged_at = loop.time() + PURGE_WAIT
    await asyncio.sleep(WATCH_GRACE)
    await _clean_databases(api, revision)
    if has_short_log:
        await asyncio.sleep(purged_at - loop.time())
    # A member that went down in the meantime has not deleted its old segments.
    if set((await api.survey_whole_cluster()).urls) != set(urls):
        raise EtcdError(StoreOutcome.UNCERTAIN, "the members of the etcd cluster have changed")
    return "" if has_short_log else LOG_CAVEAT


async def _fill_log(
    api: EtcdMaintenanceApi,
    urls: Sequence[str],
    prefix: bytes,
    metric: str,
    increase: int,
    *,
    filler_bytes: int,
) -> None:
    """Append fillers to the log until ``metric`` has grown by ``increase`` on every member."""
    targets: dict[str, float] = {}
    for _ in range(MAX_FILLER_ROUNDS):
        # A member responds only after it has applied the filler, so no member falls behind.
        for url in urls:
            await api.append_filler(url, prefix, filler_bytes)
        values = {url: await api.fetch_metric(url, metric, timeout=SURVEY_TIMEOUT) for url in urls}
        targets = targets or {url: value + increase for url, value in values.items()}
        if all(values[url] >= targets[url] for url in urls):
            return
    raise EtcdError(StoreOutcome.UNCERTAIN, f"{metric} did not increase on every member")


async def _clean_databases(api: EtcdMaintenanceApi, revision: int) -> None:
    # A member that falls behind receives the leader's database file with its free pages. The leader therefore
    # goes first, and it must remain the leader until the other members are clean too.
    cluster = await api.survey_whole_cluster()
    for url in cluster.urls:
        await api.compact_member(url, revision)
        await api.defragment_member(url)
        # This also makes sure that every member responds before the next one stalls.
        if await api.survey_whole_cluster() != cluster:
            raise EtcdError(StoreOutcome.UNCERTAIN, "etcd elected a new leader during the defragmentation")

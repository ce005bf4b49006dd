"""Keeps a copy of the snapshot in a Kubernetes Secret, for a single registry that has no persistent volume.

Nacos clients replace their lists with whatever the registry returns. A new pod must therefore know the
instances before their providers have reconnected, or calls would fail or reach a canary that is held at 0%.

The copy is stored in a Secret rather than a ConfigMap because not every user is allowed to see every
instance. It is not mounted, because tools such as Reloader restart a pod whenever a mounted Secret changes.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import lzma
import time
from typing import TYPE_CHECKING, Final

import aiohttp
import msgspec
import structlog

from rollbook.model.identifiers import ServiceKey
from rollbook_common.files.envelope import UnusableFileError
from rollbook_common.kubernetes.nacos_pods import STATE_KEY, ReportedState, is_pod_report
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.auth.api_server_client import ApiServerClient, ApiServerError
from rollbook_registry.discovery.snapshots.core.snapshot_format import (
    DecodedSnapshot,
    SnapshotHeader,
    decode_snapshot,
    encode_snapshot,
)
from rollbook_registry.naming.model.events import LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from rollbook_registry.discovery.registry import Registry

log = structlog.get_logger("rollbook.registry")

SNAPSHOT_KEY: Final = "snapshot.xz"
INCOMPLETE_KEY: Final = "incomplete-services.json"
_OBSOLETE_KEY: Final = "providers.json.xz"
"""Older registries use this key if it exists, so each save deletes it before it can become outdated."""

MAX_SECRET_BYTES: Final = 1024 * 1024
"""The limit that Kubernetes sets for the data of a Secret."""

MAX_SNAPSHOT_BYTES: Final = 64 * 1024 * 1024
"""Maximum uncompressed size, which bounds the time and memory needed to save or load a copy."""

MIN_PAUSE: Final = 2.0
MAX_BACKOFF: Final = 15.0

BYTES_PER_SECOND: Final = 20_000
"""Larger copies are saved less often, because the cluster's etcd stores every revision for a while."""

MAX_ADVANCE: Final = 30.0
"""Seconds by which a burst of removals can move saves ahead of their schedule."""

MAX_RESPONSE_DELAY: Final = 0.25
"""Seconds that a deregistration waits to be saved. It must succeed even if the API server is down."""

REFRESH_INTERVAL: Final = 120.0
"""Seconds after which an unchanged copy is saved again, to show that it is still current."""

MAX_AGE: Final = 900.0
"""An older copy is ignored, because its addresses may belong to other pods by now."""

API_TIMEOUT: Final = 5.0
RETRY_PAUSE: Final = 0.5

_API_ERRORS: Final = (ApiServerError, aiohttp.ClientError, OSError, LookupError, ValueError)


class SnapshotCopy:
    """Loads and saves the copy. No failure is fatal, because the registry can also start empty.

    Attributes:
        is_loaded: Whether `load_copy` has returned a snapshot.
        incomplete_services: The services whose instances the loaded copy may lack, or ``None`` for all
            services. A snapshot contains no persistent instances, because they are durable records.
        failure: Why the last save failed, or an empty string if it succeeded.
    """

    def __init__(self, registry: Registry, secret: str) -> None:
        namespace, _, name = secret.partition("/")
        self._registry = registry
        self._secret = secret
        self._path = f"/api/v1/namespaces/{namespace}/secrets/{name}"
        self._changed = asyncio.Event()
        self._removed = asyncio.Event()
        # The services with unsaved removals, each with an event that is set after the next save.
        self._unsaved: dict[ServiceKey, asyncio.Event] = {}
        self._saving: dict[ServiceKey, asyncio.Event] = {}
        self._skip_waits_until = 0.0
        self.is_loaded = False
        self.incomplete_services: set[ServiceKey] | None = None
        self.failure = ""

    async def load_copy(self) -> DecodedSnapshot | None:
        """Return the snapshot of the previous pod, or ``None`` if there is no recent copy."""
        try:
            async with asyncio.timeout(API_TIMEOUT):
                data = await self._read_secret()
            if SNAPSHOT_KEY not in data:
                return None
            incomplete = msgspec.json.decode(
                base64.b64decode(data[INCOMPLETE_KEY]), type=set[ServiceKey] | None
            )
            snapshot = decode_snapshot(_decompress(data[SNAPSHOT_KEY]))
        except (*_API_ERRORS, msgspec.DecodeError, lzma.LZMAError, UnusableFileError) as error:
            log.warning("snapshot_copy_unreadable", secret=self._secret, detail=_describe_error(error))
            return None
        age = time.time() - snapshot.header.saved
        if age > MAX_AGE:
            log.warning("snapshot_copy_outdated", secret=self._secret, age=round(age))
            return None
        self.is_loaded, self.incomplete_services = True, incomplete
        return _keep_serving_instances(snapshot) if incomplete is None else snapshot

    async def _read_secret(self) -> dict[str, str]:
        async with ApiServerClient.in_cluster() as api:
            while True:
                try:
                    # If this pod may not write the Secret, the previous pod probably could not update it.
                    await api.patch(self._path, {})
                    return (await api.get(self._path)).get("data") or {}
                except aiohttp.ClientError:
                    pass  # Some network plugins reject a new pod's first connections.
                except ApiServerError as error:
                    if not error.is_temporary:
                        raise
                await asyncio.sleep(RETRY_PAUSE)

    @contextlib.asynccontextmanager
    async def keep_saving(self) -> AsyncIterator[None]:
        """Save the copy after changes, and once more on exit, after all clients have been disconnected."""
        for event_type in (LeaseWritten, PodsEnded, ServiceChanged):
            self._registry.listeners[event_type].append(lambda _: self._changed.set())
        self._registry.listeners[ServiceChanged].append(self._note_removals)
        self._registry.wait_for_copy = self._wait_for_save
        task = start_essential_task(self._save_after_changes(), "snapshot copy")
        try:
            yield
        finally:
            await stop_task(task)
            await self._save_copy(self._list_incomplete_services())

    def _note_removals(self, change: ServiceChanged) -> None:
        if change.drop or not all(i.healthy and i.enabled and i.weight > 0 for i in change.put):
            self._removed.set()
            self._unsaved.setdefault(change.service, asyncio.Event())

    async def _wait_for_save(self, key: ServiceKey) -> None:
        saved = self._unsaved.get(key) or self._saving.get(key)
        if saved is None or self._registry.now() < self._skip_waits_until:
            return
        await wait_for_event(saved, MAX_RESPONSE_DELAY)
        if not saved.is_set():
            # A stopping Dubbo provider deregisters its interfaces one by one, so the delays must not add up.
            self._skip_waits_until = self._registry.now() + MAX_ADVANCE

    async def _save_after_changes(self) -> None:
        pause, due_at = MIN_PAUSE, 0.0
        while True:
            self._changed.clear()
            self._removed.clear()
            self._saving, self._unsaved = self._unsaved, {}
            # If the pod crashes, any service may have changed since this copy was saved.
            size = await self._save_copy(incomplete_services=None)
            while self._saving:
                self._saving.popitem()[1].set()
            backoff = min(2 * pause, MAX_BACKOFF) if self.failure else MIN_PAUSE
            pause = max(backoff, size / BYTES_PER_SECOND)
            if self.failure:
                await asyncio.sleep(pause)
                continue
            # A crash would undo any unsaved deregistration, so a removal ends the pause early. On average,
            # saves are still limited to twice their usual rate.
            now = self._registry.now()
            due_at = max(due_at, now) + pause / 2
            await asyncio.sleep(max(0.0, due_at - now - MAX_ADVANCE))
            await wait_for_event(self._removed, pause)
            await wait_for_event(self._changed, REFRESH_INTERVAL - pause)

    async def _save_copy(self, incomplete_services: set[ServiceKey] | None) -> int:
        """Save the copy and return its size. If it does not fit, remove the outdated copy instead."""
        incomplete = msgspec.json.encode(incomplete_services)
        compressed = await self._compress_snapshot(limit=MAX_SECRET_BYTES - len(incomplete))
        if compressed is None:
            data, size = None, MAX_SECRET_BYTES
            failure = f"the instances do not fit into the Secret {self._secret}"
        else:
            data = {SNAPSHOT_KEY: compressed, INCOMPLETE_KEY: incomplete, _OBSOLETE_KEY: None}
            size, failure = len(compressed) + len(incomplete), ""
        try:
            async with asyncio.timeout(API_TIMEOUT), ApiServerClient.in_cluster() as api:
                await api.patch(self._path, {"data": data})
        except _API_ERRORS as error:
            failure = f"cannot write the Secret {self._secret}: {_describe_error(error)}"
        self._registry.metrics.snapshots.labels("copy_failed" if failure else "copied").inc()
        if failure and failure != self.failure:
            log.warning(
                "snapshot_copy_failed",
                reason=failure,
                effect="calls from Nacos clients can fail or reach a canary when this pod is replaced",
            )
        self.failure = failure
        return size

    def _list_incomplete_services(self) -> set[ServiceKey] | None:
        persistent = {ref.service_key for ref in self._registry.catalog.durable_records.persistent_instances}
        if self._registry.subscriptions.initial_sync_complete:
            return persistent
        # Whatever was missing at startup may still be missing.
        return None if self.incomplete_services is None else persistent | self.incomplete_services

    async def _compress_snapshot(self, *, limit: int) -> bytearray | None:
        """Return the compressed snapshot, or ``None`` as soon as it turns out to be too large."""
        registry, catalog = self._registry, self._registry.catalog
        parts = encode_snapshot(
            SnapshotHeader(saved=time.time(), boot=registry.boot, ordinal=catalog.ordinal, generation=0),
            leases=catalog.leases.split_lease_writes(),
            pods=catalog.pods.iterate_pod_records(registry.now()),
        )
        compressor, compressed, size = lzma.LZMACompressor(preset=0), bytearray(), 0
        for part in parts:
            size += len(part)
            if size > MAX_SNAPSHOT_BYTES or len(compressed) > limit:
                return None
            compressed += await asyncio.to_thread(compressor.compress, part)
        compressed += compressor.flush()
        return compressed if len(compressed) <= limit else None


def _decompress(encoded: str) -> bytes:
    return lzma.LZMADecompressor().decompress(base64.b64decode(encoded), MAX_SNAPSHOT_BYTES)


def _keep_serving_instances(snapshot: DecodedSnapshot) -> DecodedSnapshot:
    """Remove unhealthy instances and sidecar registrations from a copy that may be outdated.

    Callers may have newer information, which they keep for any instance that is omitted. Sidecars reconnect
    quickly, whereas the operator may have failed along with the registry. Its pod reports are not restored,
    so the instances of unready or draining pods are omitted too, or nothing would stop calls to them.
    """
    entries = (record.entry for _, lease in snapshot.leases for record in lease.put)
    unready = {e.ip for e in entries if is_pod_report(e) and e.metadata.get(STATE_KEY) != ReportedState.READY}
    leases = []
    for origin, lease in snapshot.leases:
        if lease.kind.is_nacos_or_http:
            serving = [r for r in lease.put if not (r.down or r.silent or r.entry.ip in unready)]
        elif lease.kind.is_operator:
            serving = [r for r in lease.put if r.entry.ready and not r.entry.beats_required]
        else:
            continue
        leases.append((origin, msgspec.structs.replace(lease, put=serving, synced=False)))
    return snapshot._replace(leases=leases)


def _describe_error(error: Exception) -> str:
    return "the API server did not respond in time" if isinstance(error, TimeoutError) else str(error)

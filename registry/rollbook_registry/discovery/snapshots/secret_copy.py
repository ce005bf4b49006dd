"""Keeps a copy of the snapshot in a Kubernetes Secret, for a single registry that has no persistent volume.

Nacos clients replace their lists with whatever the registry returns. A new pod must therefore know the
instances before their providers have reconnected, or calls would fail or reach a canary that is held at 0%.

The copy is stored in a Secret rather than a ConfigMap because not every user is allowed to see every
instance. It is not mounted, because tools such as Reloader restart a pod whenever a mounted Secret changes.
"""

import asyncio
import base64
import contextlib
import lzma
import time
from collections.abc import AsyncIterator
from typing import Final

import aiohttp
import msgspec
import structlog

from rollbook_common.files.envelope import UnusableFileError
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.auth.api_server_client import ApiServerClient, ApiServerError
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.snapshots.core.snapshot_format import (
    DecodedSnapshot,
    SnapshotHeader,
    decode_snapshot,
    encode_snapshot,
)
from rollbook_registry.naming.model.events import LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task

log = structlog.get_logger("rollbook.registry")

SNAPSHOT_KEY: Final = "snapshot.xz"

MAX_SECRET_BYTES: Final = 1024 * 1024
"""The limit that Kubernetes sets for the data of a Secret."""

MAX_SNAPSHOT_BYTES: Final = 64 * 1024 * 1024
"""Maximum uncompressed size, which bounds the time and memory needed to save or load a copy."""

SAVE_INTERVAL: Final = 30.0
"""Minimum number of seconds between saves, because the cluster's etcd stores every revision for a while."""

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
        failure: Why the last save failed, or an empty string if it succeeded.
    """

    def __init__(self, registry: Registry, secret: str) -> None:
        namespace, _, name = secret.partition("/")
        self._registry = registry
        self._secret = secret
        self._path = f"/api/v1/namespaces/{namespace}/secrets/{name}"
        self._changed = asyncio.Event()
        self.failure = ""

    async def load_copy(self) -> DecodedSnapshot | None:
        """Return the snapshot of the previous pod, or ``None`` if there is no recent copy."""
        try:
            async with asyncio.timeout(API_TIMEOUT):
                data = await self._read_secret()
            if SNAPSHOT_KEY not in data:
                return None
            snapshot = decode_snapshot(_decompress(data[SNAPSHOT_KEY]))
        except (*_API_ERRORS, msgspec.DecodeError, lzma.LZMAError, UnusableFileError) as error:
            log.warning("snapshot_copy_unreadable", secret=self._secret, detail=_describe_error(error))
            return None
        age = time.time() - snapshot.header.saved
        if age > MAX_AGE:
            log.warning("snapshot_copy_outdated", secret=self._secret, age=round(age))
            return None
        return snapshot

    async def _read_secret(self) -> dict[str, str]:
        async with ApiServerClient.in_cluster() as api:
            while True:
                try:
                    # Test write access with an empty patch. If it is denied, the previous pod probably could
                    # not write the Secret either, so the copy may be stale.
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
        task = start_essential_task(self._save_after_changes(), "snapshot copy")
        try:
            yield
        finally:
            await stop_task(task)
            await self._save_copy()

    async def _save_after_changes(self) -> None:
        while True:
            self._changed.clear()
            await self._save_copy()
            await asyncio.sleep(SAVE_INTERVAL)
            if not self.failure:
                await wait_for_event(self._changed, REFRESH_INTERVAL - SAVE_INTERVAL)

    async def _save_copy(self) -> None:
        """Save the copy. If it does not fit, remove the outdated copy instead."""
        compressed = await self._compress_snapshot(limit=MAX_SECRET_BYTES)
        if compressed is None:
            data = None
            failure = f"the instances do not fit into the Secret {self._secret}"
        else:
            data = {SNAPSHOT_KEY: compressed}
            failure = ""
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


def _describe_error(error: Exception) -> str:
    return "the API server did not respond in time" if isinstance(error, TimeoutError) else str(error)

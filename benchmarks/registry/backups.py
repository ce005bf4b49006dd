"""The longest lookup and the peak memory while a registry backs up 200 MiB of encrypted configurations.

The backup shares the registry's core. Two backups run in a row, because only the second has an earlier backup
to compare with. The baseline is a bare server on the same core, which is called at the same time.
"""

import asyncio
import base64
import contextlib
import gc
import os
import random
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.clients.http_load import HttpLoad
from benchmarks.harness import machine
from benchmarks.harness.comparison import Options
from benchmarks.harness.etcd import Etcd
from benchmarks.harness.process import BaselineServer, Registry
from benchmarks.harness.report import Result, Row, once
from benchmarks.peers.requests import make_nacos_requests
from benchmarks.registry.pauses import look_up
from rollbook.model.configs import make_config_key
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.program import logs
from rollbook_registry.backups.files import list_backups
from rollbook_registry.configs.core.records import (
    ConfigChange,
    ConfigRecord,
    ConfigTextChange,
    VersionKey,
    pack_content,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.encryption import KEY_BYTES
from rollbook_registry.storage.core.interface import KeyChange, split_into_batches
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.tools.records.places import open_place

STORED_BYTES: Final = 200 * 2**20
SMALL_BYTES: Final = 5000
TIMEOUT: Final = 600.0
SAMPLE_INTERVAL: Final = 0.1


def _generate_records(size: int) -> Iterator[KeyChange]:
    """Yield configurations that compress poorly."""
    rng = random.Random(size)
    for number in range(STORED_BYTES // size):
        key = VersionKey(make_config_key(f"{number}.txt"))
        text = pack_content(base64.b64encode(rng.randbytes(size))[:size])
        record = ConfigRecord(version=1, md5=text.md5, size=size, created_at=1.0, changed_at=1.0)
        yield from map(RECORD_CODEC.encode_record, (ConfigChange(key, record), ConfigTextChange(key, text)))


def _measure_children(pid: int) -> float:
    """Return the peak memory of a process's children in MiB. Only Linux reports it."""
    with contextlib.suppress(OSError, ValueError):
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            status = Path(f"/proc/{child}/status").read_text()
            # Until it has executed the command, a child reports the memory of its parent.
            if b"tools.records" in Path(f"/proc/{child}/cmdline").read_bytes():
                return int(status.partition("VmHWM:")[2].partition("kB")[0]) / 1024
    return 0.0


async def _measure(name: str, directory: Path, *, size: int, endpoints: str = "") -> list[Row]:
    data, backups, keys_file = directory / "data", directory / "backups", directory / "keys"
    data.mkdir(parents=True)
    keys_file.write_bytes(base64.b64encode(os.urandom(KEY_BYTES)))
    urls = tuple(filter(None, endpoints.split(",")))
    async with open_place(
        "", StorageSettings(data_dir=data, encryption_keys_file=keys_file, etcd_endpoints=urls)
    ) as store:
        for batch in split_into_batches(_generate_records(size)):
            await store.write_batch(batch)

    # A file in place of the directory holds back the backups until the lookups have begun.
    backups.touch()
    registry = Registry(
        {
            "ROLLBOOK_DATA_DIR": str(data),
            "ROLLBOOK_ENCRYPTION_KEYS_FILE": str(keys_file),
            "ROLLBOOK_BACKUP_DIR": str(backups),
            "ROLLBOOK_BACKUP_INTERVAL": "1s",
            "ROLLBOOK_MAX_CONFIGS": str(STORED_BYTES // size),
            **({"ROLLBOOK_ETCD_ENDPOINTS": endpoints} if endpoints else {}),
        }
    )
    registry.start_timeout = TIMEOUT
    with registry, BaselineServer(nacos=500) as bare:
        await HttpLoad(registry.port, iter([make_nacos_requests().register(0, "watched")])).until(1)
        before, child_peak = machine.resident_mib(registry.pid), 0.0
        async with look_up(registry.port) as ours, look_up(bare.port) as baseline, asyncio.timeout(TIMEOUT):
            backups.unlink()
            finished: list[float] = []
            while len(finished) < 2:
                await asyncio.sleep(SAMPLE_INTERVAL)
                child_peak = max(child_peak, _measure_children(registry.pid))
                finished += [time.monotonic()] * (len(list_backups(backups)) - len(finished))
            longest = ours.take_longest_ms(), baseline.take_longest_ms()
        peak = machine.resident_mib(registry.pid, peak=True)
    return [
        once(f"{name}: longest lookup", "ms", *longest),
        once(f"{name}: peak memory of the registry and the backup", "MiB", peak + child_peak, before),
        once(f"{name}: peak memory of the backup", "MiB", child_peak),
        once(f"{name}: duration", "s", finished[1] - finished[0]),
        once(f"{name}: file size", "MiB", list_backups(backups)[-1].path.stat().st_size / 2**20),
    ]


async def run(_: Options) -> Result:
    logs.configure_logging("warning", "json")
    gc.disable()  # A collection in this process would look like a pause of the registry.
    with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as name:
        rows = await _measure("SQLite, 5 kB each", Path(name) / "small", size=SMALL_BYTES)
        rows += await _measure("SQLite, 1 MiB each", Path(name) / "large", size=MAX_CONFIG_BYTES)
        with Etcd() as etcd:
            rows += await _measure(
                "etcd, 5 kB each", Path(name) / "etcd", size=SMALL_BYTES, endpoints=etcd.endpoints
            )
    gc.enable()
    return Result(
        rows=rows,
        limit="for lookups, a bare aiohttp server on the same core; for memory, the registry before a backup",
        notes=["the store contains 200 MiB of encrypted configurations that compress poorly"],
    )

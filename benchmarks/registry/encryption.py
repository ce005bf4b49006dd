"""The cost of encryption at rest. The baseline is the same registry without a keys file."""

import base64
import itertools
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.clients.http_load import HttpLoad, get, request
from benchmarks.harness import machine
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import Registry
from benchmarks.harness.report import Result, Row, Spread, once, spread
from benchmarks.registry.configs import TEXT_BYTES, make_text, publish_all, publish_request
from rollbook.model.configs import make_config_key
from rollbook_common.program import logs
from rollbook_registry.configs.core.records import (
    ConfigChange,
    ConfigRecord,
    ConfigTextChange,
    VersionKey,
    pack_content,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.encryption import KEY_BYTES
from rollbook_registry.storage.core.interface import MAX_CHANGES, KeyChange
from rollbook_registry.storage.encrypted_store import EncryptedStore, read_keys_file
from rollbook_registry.storage.sqlite.store import RECORDS_FILE, SqliteStore

STORED_MIB: Final = 200
STORED_CONFIGS: Final = STORED_MIB * 2**20 // TEXT_BYTES
ACTIVE_CONFIGS: Final = 100
START_TIMEOUT: Final = 300.0


def _make_registry(directory: Path, keys_file: Path | None) -> Registry:
    environment = {"ROLLBOOK_DATA_DIR": str(directory), "ROLLBOOK_MAX_CONFIGS": str(STORED_CONFIGS)}
    if keys_file is not None:
        environment["ROLLBOOK_ENCRYPTION_KEYS_FILE"] = str(keys_file)
    registry = Registry(environment, name=directory.name)
    registry.start_timeout = START_TIMEOUT
    return registry


def _publishing(registry: Registry) -> Side:
    requests = (publish_request(f"{n % ACTIVE_CONFIGS}.yaml", n) for n in itertools.count(ACTIVE_CONFIGS))
    return Side(registry, lambda: HttpLoad(registry.port, requests, connections=1))


def _reading(registry: Registry) -> Side:
    requests = itertools.cycle([request("GET", f"/configs/{n}.yaml") for n in range(ACTIVE_CONFIGS)])
    return Side(registry, lambda: HttpLoad(registry.port, requests))


async def _request_rows(directory: Path, keys_file: Path, options: Options) -> list[Row]:
    with (
        _make_registry(directory / "encrypted", keys_file) as encrypted,
        _make_registry(directory / "plaintext", None) as plaintext,
    ):
        idle = machine.resident_mib(encrypted.pid), machine.resident_mib(plaintext.pid)
        for registry in (encrypted, plaintext):
            await publish_all(registry.port, ACTIVE_CONFIGS)
        return [
            await compare(
                "publishes, one at a time", _publishing(encrypted), _publishing(plaintext), options
            ),
            await compare("reads", _reading(encrypted), _reading(plaintext), options),
            once("memory, idle", "MiB", *idle),
        ]


def _generate_records() -> Iterator[KeyChange]:
    now = time.time()
    for n in range(STORED_CONFIGS):
        key, text = VersionKey(make_config_key(f"{n}.yaml")), pack_content(make_text(n))
        record = ConfigRecord(
            version=1, md5=text.md5, size=TEXT_BYTES, type="yaml", created_at=now, changed_at=now
        )
        yield from map(RECORD_CODEC.encode_record, (ConfigChange(key, record), ConfigTextChange(key, text)))


async def _fill(directory: Path, keys_file: Path | None) -> None:
    """Write the configurations directly to the store, which is much faster than publishing them."""
    directory.mkdir()
    store = EncryptedStore(SqliteStore(directory / RECORDS_FILE), read_keys_file(keys_file))
    await store.open_store(None)
    records = _generate_records()
    while batch := list(itertools.islice(records, MAX_CHANGES)):
        await store.write_batch(batch)
    await store.close()


def _time_start(directory: Path, keys_file: Path | None) -> tuple[float, float]:
    """Return the elapsed time and the CPU time until the registry is ready. The CPU time is 0 if unknown."""
    began, last = time.perf_counter(), STORED_CONFIGS - 1
    with _make_registry(directory, keys_file) as registry:
        took = time.perf_counter() - began, registry.cpu_seconds or 0.0
        if get(registry.port, f"/configs/{last}.yaml") != make_text(last):
            raise RuntimeError(f"the registry did not load the configurations in {directory}")
    return took


async def _startup_row(directory: Path, keys_file: Path, options: Options) -> Row:
    sides = ((directory / "full-encrypted", keys_file), (directory / "full-plaintext", None))
    for side in sides:
        await _fill(*side)
    rounds = [[_time_start(*side) for side in sides] for _ in range(options.rounds)]
    return Row(
        name=f"startup with {STORED_MIB} MiB of configurations",
        unit="s",
        ours=Spread(tuple(ours for (ours, _), _ in rounds)),
        limit=Spread(tuple(limit for _, (limit, _) in rounds)),
        more={
            "CPU s": spread([ours for (_, ours), _ in rounds if ours]),
            "x limit in CPU s": spread([ours / limit for (_, ours), (_, limit) in rounds if limit]),
        },
    )


async def run(options: Options) -> Result:
    logs.configure_logging("warning", "json")
    with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as name:
        directory, keys_file = Path(name), Path(name) / "keys"
        keys_file.write_bytes(base64.b64encode(os.urandom(KEY_BYTES)))
        rows = await _request_rows(directory, keys_file, options)
        rows.append(await _startup_row(directory, keys_file, options))
    return Result(
        rows=rows,
        limit="the same registry without a keys file",
        notes=[f"the store is SQLite, and each configuration is {TEXT_BYTES:,} bytes"],
    )

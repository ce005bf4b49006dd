"""Killing `rollbook-records reencrypt` at random points loses no record."""

import asyncio
import contextlib
import multiprocessing
import os
import random
import signal
import sqlite3

import pytest
from tests.support.storage.encryption_keys import NEW, NEW_ID, OLD, write_keys

from rollbook_registry.storage.core.encryption import parse_keys
from rollbook_registry.storage.core.interface import KeyChange, split_into_batches
from rollbook_registry.storage.encrypted_store import EncryptedStore
from rollbook_registry.storage.sqlite.store import SqliteStore
from rollbook_registry.tools.records.cli import main

MARKER = b"marker-4711"
RECORDS = {f"r/{n:03}": MARKER * (90_000 if n % 50 == 0 else 1 + n * 5) for n in range(150)}


def reencrypt_until_killed(file, keys_file, steps):
    """Run the command, and kill the process after SQLite has executed ``steps`` instructions."""
    connect, left = sqlite3.connect, [steps]

    def count_step():
        left[0] -= 1
        if not left[0]:
            os.kill(os.getpid(), signal.SIGKILL)

    def connect_and_count(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.set_progress_handler(count_step, 1)
        return connection

    sqlite3.connect = connect_and_count
    main(["reencrypt", str(file), f"--encryption-keys-file={keys_file}"])


@contextlib.asynccontextmanager
async def open_file(file, *lines):
    store, found = EncryptedStore(SqliteStore(file), parse_keys("\n".join(lines))), {}
    await store.open_store(found.update)
    try:
        yield store, found
    finally:
        await store.close()


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_killed_rewrite_loses_nothing_and_can_be_repeated(tmp_path):
    file, rng, kills = tmp_path / "rulings.db", random.Random(64), 0
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, main.callback.__module__])
    async with open_file(file, "none") as (store, _):
        for batch in split_into_batches(map(KeyChange._make, RECORDS.items())):
            await store.write_batch(batch)
    for lines in ([OLD], ["none", OLD], [OLD], [NEW, OLD]):
        steps, status = 2000, None
        while status != 0:
            steps += rng.randrange(1, 5000)
            arguments = (file, write_keys(tmp_path, *lines), steps)
            command = context.Process(target=reencrypt_until_killed, args=arguments)
            command.start()
            await asyncio.to_thread(command.join)
            status = command.exitcode
            assert status in {0, -signal.SIGKILL}
            kills += status != 0
            async with open_file(file, *lines) as (_, found):
                assert found == RECORDS
        assert lines[0] == "none" or not any(MARKER in path.read_bytes() for path in tmp_path.iterdir())
    assert kills >= 8
    async with open_file(file, NEW) as (store, _):
        assert store.describe([]).records == {NEW_ID: len(RECORDS)}

"""Longer runs of the SIGKILL tests from the unit suite."""

import random

import pytest
from tests.support.programs.killed_writers import (
    check_batches,
    check_recovered_snapshot,
    run_and_kill_repeatedly,
    save_and_remove,
    write_batches,
)
from tests.support.sidecar.cache_files import check_copy, save_lists_continuously

from rollbook_registry.storage.sqlite.store import SqliteStore


@pytest.mark.parametrize("seed", [random.randrange(10**6) for _ in range(2)])
async def test_the_store_loses_no_acknowledged_write_in_200_kills(tmp_path, seed):
    reports: list[tuple[int, int, int]] = []
    run_and_kill_repeatedly(tmp_path, write_batches, count=200, seed=seed, after=reports.extend)
    records: dict[str, bytes | None] = {}
    store = SqliteStore(tmp_path / "rollbook.db")
    await store.open_store(records.update)
    await store.close()
    check_batches(records, reports)


@pytest.mark.parametrize("seed", [random.randrange(10**6) for _ in range(2)])
def test_a_snapshot_is_readable_and_has_no_removed_instance_after_100_kills(tmp_path, seed):
    reports: list[tuple[str, str, list[tuple[str, int]]]] = []

    def after(new_reports):
        reports.extend(new_reports)
        check_recovered_snapshot(tmp_path, reports)

    run_and_kill_repeatedly(tmp_path, save_and_remove, count=100, seed=seed, after=after)


@pytest.mark.parametrize("seed", [random.randrange(10**6) for _ in range(2)])
def test_a_sidecars_cache_file_is_complete_after_200_kills(tmp_path, seed):
    run_and_kill_repeatedly(
        tmp_path,
        save_lists_continuously,
        count=200,
        seed=seed,
        after=lambda reports: check_copy(tmp_path, reports),
    )

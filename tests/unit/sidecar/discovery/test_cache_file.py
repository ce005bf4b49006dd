"""The cache file: a restart loads exactly what was saved, or nothing."""

import asyncio
import itertools
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.programs.killed_writers import run_and_kill_repeatedly
from tests.support.sidecar.cache_files import Lists, a_list, check_copy, save_lists_continuously

from rollbook_common.files.envelope import UnusableFileError
from rollbook_sidecar.discovery import cache_file
from rollbook_sidecar.discovery.cache_file import CacheFile


class CacheFileHarness:
    def __init__(self, path) -> None:
        self.now = 1000.0
        self.path = path
        self.cache_file = self.reopen()

    def reopen(self) -> CacheFile:
        return CacheFile(self.path, interval=5.0, unix_time=lambda: self.now, clock=lambda: self.now)


@pytest.fixture
def harness(tmp_path):
    return CacheFileHarness(tmp_path / "of" / "its" / "own" / "lists")


def test_written_file_can_be_read():
    lists = [a_list("a", 80, 81), a_list("b", heard=7.0)]
    assert cache_file.decode_cache_file(cache_file.encode_cache_file(lists)) == lists


VALID_FILE = cache_file.encode_cache_file([a_list("a", 80, 81), a_list("b")])


@given(st.integers(0, len(VALID_FILE) - 1), st.integers(1, 255))
def test_changed_byte_is_detected(at, flipped):
    damaged = bytearray(VALID_FILE)
    damaged[at] ^= flipped
    with pytest.raises(UnusableFileError):
        cache_file.decode_cache_file(bytes(damaged))


@given(st.integers(0, len(VALID_FILE) - 1))
def test_truncation_is_detected(length):
    with pytest.raises(UnusableFileError):
        cache_file.decode_cache_file(VALID_FILE[:length])


def test_invalid_utf8_with_a_valid_checksum_is_detected():
    body = bytes(cache_file.ENVELOPE.unwrap(cache_file.encode_cache_file([a_list("orders")])))
    with pytest.raises(UnusableFileError):
        cache_file.decode_cache_file(cache_file.ENVELOPE.wrap(body.replace(b"orders", b"order\xff")))


async def test_restart_loads_lists_and_their_age(harness):
    assert harness.cache_file.load_lists() is None
    await harness.cache_file.save_lists(Lists(a_list("a"), a_list("b", heard=900.0)))
    harness.now = 1060.0
    kept = harness.reopen().load_lists()
    assert kept.last_contact == 1000.0
    assert [(each.service.name, each.heard) for each in kept.lists] == [("a", 1000.0), ("b", 900.0)]
    assert harness.path.stat().st_mode & 0o077 == 0


async def test_unchanged_lists_only_update_the_modification_time(harness):
    lists = Lists(a_list())
    await harness.cache_file.save_lists(lists)
    before = harness.path.stat()
    harness.now = 1300.0
    await harness.cache_file.save_lists(lists)
    after = harness.path.stat()
    assert after.st_ino == before.st_ino
    assert after.st_mtime == 1300.0
    # The modification time stops advancing while the registry is unreachable.
    harness.now, lists.cache_age = 1400.0, 100.0
    await harness.cache_file.save_lists(lists)
    assert harness.path.stat().st_mtime == 1300.0


async def test_no_file_is_written_without_lists(harness):
    await harness.cache_file.save_lists(Lists())
    assert not harness.path.exists()


@pytest.mark.parametrize("content", [b"", b"hello", VALID_FILE[:-1], VALID_FILE + b"x"])
async def test_damaged_file_is_logged_and_replaced(harness, capsys, content):
    harness.path.parent.mkdir(parents=True)
    harness.path.write_bytes(content)
    restarted = harness.reopen()
    assert restarted.load_lists() is None
    assert "cache_file_unusable" in capsys.readouterr().out
    await restarted.save_lists(Lists(a_list()))
    assert harness.reopen().load_lists() is not None


def test_endless_device_is_not_read(harness, capsys):
    harness.path.parent.mkdir(parents=True)
    harness.path.symlink_to("/dev/zero")
    assert harness.reopen().load_lists() is None
    assert "cache_file_unusable" in capsys.readouterr().out


async def test_failing_disk_is_logged_once_and_retried(harness, capsys):
    harness.path.parent.parent.mkdir(parents=True)
    harness.path.parent.write_text("a file where the directory should be")
    lists = Lists(a_list())
    for _ in range(3):
        await harness.cache_file.save_lists(lists)
    assert capsys.readouterr().out.count("cache_file_not_saved") == 1
    harness.path.parent.unlink()
    await harness.cache_file.save_lists(lists)
    assert harness.reopen().load_lists() is not None


async def test_removed_file_is_written_again(harness):
    lists = Lists(a_list())
    await harness.cache_file.save_lists(lists)
    harness.path.unlink()
    for harness.now in (1010.0, 1020.0):
        await harness.cache_file.save_lists(lists)
    assert harness.reopen().load_lists() is not None


async def test_saves_respect_the_minimum_interval(harness, monkeypatch):
    lists, mtimes = Lists(a_list()), []

    async def sleep(seconds):
        if len(mtimes) == 30:
            raise asyncio.CancelledError
        harness.now += seconds
        lists.lists = [a_list("orders", len(mtimes) + 1)]
        mtimes.append(harness.path.stat().st_mtime if harness.path.exists() else 0.0)

    monkeypatch.setattr("rollbook_sidecar.discovery.cache_file.asyncio.sleep", sleep)
    with pytest.raises(asyncio.CancelledError):
        await harness.cache_file.save_lists_periodically(lists)
    times = sorted(set(mtimes) - {0.0})
    assert len(times) >= 5
    assert all(b - a >= 5.0 for a, b in itertools.pairwise(times))


@pytest.mark.slow
def test_kill_at_any_time_leaves_a_complete_file(tmp_path):
    run_and_kill_repeatedly(
        tmp_path, save_lists_continuously, count=10, seed=os.getpid(), after=lambda t: check_copy(tmp_path, t)
    )

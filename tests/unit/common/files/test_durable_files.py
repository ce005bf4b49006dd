"""Tests for the atomic replacement of files."""

import errno
import os
import stat

import pytest

from rollbook_common.files.durable_files import AtomicFile


@pytest.fixture
def target(tmp_path):
    path = tmp_path / "data"
    path.write_bytes(b"old")
    return path


@pytest.mark.parametrize("sync", [True, False])
def test_the_target_changes_only_on_commit_and_is_private(target, sync):
    with AtomicFile(target, sync=sync) as file:
        file.write_chunk(b"new")
        assert target.read_bytes() == b"old"
    assert target.read_bytes() == b"new"
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    assert [*target.parent.iterdir()] == [target]


def test_an_error_leaves_only_the_old_file(target):
    with pytest.raises(TypeError), AtomicFile(target) as file:
        file.write_chunk("not bytes")
    assert target.read_bytes() == b"old"
    assert [*target.parent.iterdir()] == [target]


def test_a_leftover_symlink_is_not_followed(target, tmp_path):
    other = tmp_path / "other"
    other.write_bytes(b"other")
    (tmp_path / "data.tmp").symlink_to(other)
    with AtomicFile(target) as file:
        file.write_chunk(b"new")
    assert (target.read_bytes(), other.read_bytes()) == (b"new", b"other")


def test_a_file_system_that_cannot_sync_directories_is_accepted(target, monkeypatch):
    def sync_only_files(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(os, "fsync", sync_only_files)
    with AtomicFile(target) as file:
        file.write_chunk(b"new")
    assert target.read_bytes() == b"new"

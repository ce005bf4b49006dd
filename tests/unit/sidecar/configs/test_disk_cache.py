"""Tests for the sidecar's on-disk configuration cache."""

import msgspec
import pytest

from rollbook.configs import ConfigRef, ConfigVersion
from rollbook.model.configs import make_config_key
from rollbook_sidecar.configs.disk_cache import ENVELOPE, ConfigCopies, decode_copy, encode_copy

SECRET = "password: hunter2"
APP, OTHER = (ConfigRef(make_config_key(name)) for name in ("app.yaml", "other.yaml"))
VERSION = ConfigVersion(text=SECRET, md5="x", version=3, format="yaml", changed_at=5.0)


@pytest.fixture
def versions():
    return {APP: VERSION, OTHER: ConfigVersion(text="2", md5="y", version=1)}


@pytest.fixture
def copies(tmp_path, versions):
    def open_copies():
        return ConfigCopies(
            tmp_path / "cache" / "configs-8849",
            interval=5.0,
            find_version=versions.get,
            get_last_contact=lambda: 1_000_000.0,
        )

    return open_copies


def load(copies, max_configs=10, max_bytes=10_000):
    return copies().load(max_configs=max_configs, max_bytes=max_bytes)


async def save(copies, *refs):
    saved = copies()
    for ref in refs:
        saved.note_change(ref)
    await saved.save()


async def test_versions_survive_a_restart(copies, versions, tmp_path):
    assert load(copies) == ({}, 0.0)
    await save(copies, APP, OTHER)
    assert load(copies) == (versions, 1_000_000.0)
    directory = tmp_path / "cache" / "configs-8849"
    assert directory.stat().st_mode & 0o777 == 0o700
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}


async def test_deletion_is_saved_and_unsubscription_removes_the_copy(copies, versions):
    await save(copies, APP, OTHER)
    versions[APP] = ConfigVersion(version=4)  # deleted
    del versions[OTHER]  # unsubscribed
    await save(copies, APP, OTHER)
    assert load(copies).versions == {APP: versions[APP]}


async def test_copies_are_written_only_if_they_differ(copies, versions, tmp_path):
    await save(copies, APP)
    (file,) = (tmp_path / "cache" / "configs-8849").iterdir()
    written = file.stat().st_ino
    restarted = copies()
    restarted.load(max_configs=10, max_bytes=10_000)
    restarted.note_change(APP)  # the registry has confirmed it
    await restarted.save()
    assert file.stat().st_ino == written
    versions[APP] = ConfigVersion(text="new", md5="z", version=4)
    restarted.note_change(APP)
    await restarted.save()
    assert load(copies).versions[APP].text == "new"


async def test_leftover_temporary_file_is_removed(copies, tmp_path):
    await save(copies, APP)
    (file,) = (tmp_path / "cache" / "configs-8849").iterdir()
    file.rename(file.with_suffix(".tmp"))
    assert load(copies).versions == {}
    assert list(file.parent.iterdir()) == []


async def test_corrupt_copies_are_skipped(copies, versions, tmp_path):
    await save(copies, APP, OTHER)
    damaged = max((tmp_path / "cache" / "configs-8849").iterdir(), key=lambda path: path.stat().st_size)
    data = damaged.read_bytes()
    for wrong in (data[:-1], b"", b"x" * 100, data[:40] + b"!" + data[41:]):
        damaged.write_bytes(wrong)
        assert load(copies).versions == {OTHER: versions[OTHER]}


async def test_restored_copies_are_limited(copies):
    await save(copies, APP, OTHER)
    assert len(load(copies, max_configs=1).versions) == 1
    assert len(load(copies, max_bytes=10).versions) == 0


def test_format_stays_byte_identical():
    data = bytes.fromhex(
        "524c424b434f4e4600015e27d3265155947158db4588e278a7cc87a96e616d657370616365a67075626c6963a567726f7570ad"
        "44454641554c545f47524f5550a7646174615f6964aa6f746865722e79616d6ca474657874a161a36d6435d920306363313735"
        "6239633066316236613833316333393965323639373732363631a776657273696f6e01aa6368616e6765645f6174cb00000000"
        "00000000"
    )
    version = ConfigVersion(text="a", md5="0cc175b9c0f1b6a831c399e269772661", version=1)
    assert decode_copy(data) == (OTHER, version)
    assert encode_copy(OTHER, version) == data


def test_earlier_releases_do_not_mistake_a_deletion_for_content():
    class EarlierCopy(msgspec.Struct):
        text: str

    data = encode_copy(OTHER, ConfigVersion())
    assert decode_copy(data) == (OTHER, ConfigVersion())
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(ENVELOPE.unwrap(data), type=EarlierCopy)


async def test_failed_save_is_retried(copies, tmp_path):
    (tmp_path / "cache").write_text("no directory")
    saved = copies()
    saved.note_change(APP)
    await saved.save()
    (tmp_path / "cache").unlink()
    await saved.save()
    assert APP in load(copies).versions


async def test_copies_take_no_more_space_than_can_be_loaded(copies, versions):
    saved = copies()
    saved.load(max_configs=10, max_bytes=1000)

    async def save_sizes(sizes):
        for ref, size in sizes.items():
            versions[ref] = ConfigVersion(text="x" * size, md5="x", version=size)
            saved.note_change(ref)
        await saved.save()
        return {ref: len(version.text) for ref, version in load(copies).versions.items()}

    assert await save_sizes({APP: 400, OTHER: 500}) == {APP: 400, OTHER: 500}
    assert await save_sizes({APP: 600}) == {OTHER: 500}, "the outdated copy is deleted"
    assert await save_sizes({OTHER: 100}) == {APP: 600, OTHER: 100}


async def test_copy_that_cannot_be_written_does_not_hold_back_the_others(copies, versions, tmp_path):
    await save(copies, OTHER)
    (file,) = (tmp_path / "cache" / "configs-8849").iterdir()
    file.with_suffix(".tmp").mkdir()
    await save(copies, OTHER, APP)
    file.with_suffix(".tmp").rmdir()
    assert load(copies).versions == {APP: versions[APP]}

"""Tests for recovering from failed and interrupted writes of configuration files."""

import asyncio
import contextlib

from tests.support.timeouts import until

from rollbook.configs import ConfigRef, ConfigVersion
from rollbook_common.configs.mount_options import parse_config_files
from rollbook_sidecar.configs import mounted_files as files_module
from rollbook_sidecar.configs.cache import CachedConfig
from rollbook_sidecar.configs.file_writer import ConfigDirectory
from rollbook_sidecar.configs.mounted_files import ConfigFiles


class FakeCache:
    """Returns the same content for every configuration."""

    make_ref = ConfigRef

    def __init__(self):
        self.listeners = []

    def pin(self, refs):
        pass

    def get(self, ref):
        return CachedConfig(ref, ConfigVersion(text="1", md5="x", version=1))


class FullDirectory(ConfigDirectory):
    """Simulates a full file system while ``is_full`` is set."""

    is_full = False

    def replace_files(self, contents, sources):
        if self.is_full:
            raise OSError(28, "No space left on device")
        super().replace_files(contents, sources)


@contextlib.asynccontextmanager
async def running_files(directory):
    files = ConfigFiles(
        parse_config_files("app.yaml", "--configs", "public"),
        directory,
        FakeCache(),
        reloader=None,
        check_interval=0.01,
        restore_delay=0.0,
        get_connection_error=lambda: "no registry",
    )
    running = asyncio.create_task(files.run())
    try:
        await until(files.complete.is_set)
        yield files
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


async def test_write_error_is_reported_until_the_files_are_repaired(tmp_path, monkeypatch):
    monkeypatch.setattr(files_module, "WAITING_INTERVAL", 0.01)
    directory = FullDirectory(tmp_path / "configs", 0o640)
    async with running_files(directory) as files:
        directory.is_full = True
        (directory.path / "app.yaml").unlink()
        await until(lambda: files.write_error)
        for _ in range(20):
            await asyncio.sleep(0.005)
            assert files.write_error == "No space left on device"
        directory.is_full = False
        await until(lambda: not files.write_error)
        assert (directory.path / "app.yaml").read_text() == "1"


async def test_interrupted_write_is_repaired_before_the_application_starts(tmp_path):
    directory = ConfigDirectory(tmp_path / "configs", 0o644)
    directory.replace_files({"app.yaml": b"1"}, {"app.yaml": "public/DEFAULT_GROUP/app.yaml"})
    file = directory.path / "app.yaml"
    file.unlink()  # Simulate a crash after ..data was linked but before this symlink was created.
    async with running_files(ConfigDirectory(tmp_path / "configs", 0o600)):
        assert (file.read_text(), file.stat().st_mode & 0o777) == ("1", 0o600)


async def test_file_in_the_way_is_reported_until_it_is_removed(tmp_path):
    directory = ConfigDirectory(tmp_path, 0o640)
    directory.replace_files({}, {})
    file = tmp_path / "app.yaml"
    file.write_text("mine")
    async with running_files(directory) as files:
        assert "app.yaml already exists" in files.write_error
        file.unlink()
        await until(lambda: not files.write_error)
        assert file.read_text() == "1"

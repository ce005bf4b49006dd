"""A registry under the conditions of the chart: a read-only root file system and one small data volume.

The tests create a mount namespace, so they need root.
"""

import base64
import json
import os
import resource
import shutil
from pathlib import Path

import pytest
from tests.support.programs.processes import RegistryProcess

pytestmark = pytest.mark.privileged

MOUNT_SCRIPT = """
set -e
volume=$1
shift
for path in / /tmp /var/tmp /dev/shm; do
  mount --rbind $path $path
  mount -o remount,bind,ro $path
done
mount -t tmpfs -o size=16m data "$volume"
cd /
exec setpriv --bounding-set=-all --inh-caps=-all "$@"
"""


@pytest.fixture
async def registry(tmp_path, monkeypatch):
    if os.geteuid() != 0 or not (shutil.which("unshare") and shutil.which("setpriv")):
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail("tests must not be skipped in CI: requires root, unshare and setpriv")
        pytest.skip("requires root, unshare and setpriv")
    for name in ("SQLITE_TMPDIR", "TMPDIR"):
        monkeypatch.delenv(name, raising=False)
    process = RegistryProcess(tmp_path)
    process._argv = ("unshare", "--mount", "sh", "-c", MOUNT_SCRIPT, "sh", str(tmp_path), *process._argv)
    async with process:
        yield process


def volume_of(registry):
    """Return the data volume as seen from outside the registry's mount namespace."""
    return Path(f"/proc/{registry.pid}/root{registry.directory}")


async def publish(registry, size):
    """Publish random content. Return it, or ``None`` if the store is unavailable."""
    content = base64.b64encode(os.urandom(size)).decode()[: size - 2]  # sent as a JSON string, in quotes
    status, body = await registry.request("PUT", "/configs/app", content)
    assert status in {200, 201, 503}, body
    return None if status == 503 else content


async def read_after_crash(registry, directory):
    """Start another registry on a copy of the files, as a crash would leave them, and read the content."""
    registry.stop()
    (directory / "book").mkdir(parents=True)
    for name in ("rulings.db", "rulings.db-wal"):
        shutil.copy(volume_of(registry) / "book" / name, directory / "book")
    registry.resume_process()
    async with RegistryProcess(directory) as restarted:
        return json.loads((await restarted.get("/configs/app"))[1])


@pytest.mark.parametrize("size", [1000, 150_000, 1024 * 1024])
async def test_a_configuration_can_be_published_and_changed(registry, size):
    for _ in range(3):
        assert await publish(registry, size)
    assert registry.logged_errors() == []


def fill_volume(registry):
    filler = volume_of(registry) / "filler"
    with filler.open("wb", buffering=0) as file, pytest.raises(OSError, match="No space left"):  # noqa: PT012
        while True:
            file.write(bytes(4096))
    return filler.unlink


def limit_file_size(registry):
    """Make writes fail with EFBIG, which SQLite reports as an I/O error."""
    before = resource.prlimit(registry.pid, resource.RLIMIT_FSIZE, (4096, resource.RLIM_INFINITY))
    return lambda: resource.prlimit(registry.pid, resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize(
    ("break_disk", "reason"), [(fill_volume, "disk_full"), (limit_file_size, "io_error")]
)
async def test_the_store_recovers_with_its_disk_and_keeps_acknowledged_data(
    registry, tmp_path, break_disk, reason
):
    acknowledged = await publish(registry, 150_000)
    repair = break_disk(registry)
    for _ in range(3):
        assert await publish(registry, 1_000_000) is None
    assert json.loads((await registry.get("/cluster"))[1])["store_failure"] == reason
    assert await registry.metric("rollbook_store_failing") == 1
    assert (await registry.get("/readyz"))[0] == 200
    assert await read_after_crash(registry, tmp_path / "during") == acknowledged

    repair()
    await registry.wait_for_log_event("store_available")
    assert await registry.metric("rollbook_store_failing") == 0
    acknowledged = await publish(registry, 1_000_000)
    assert await read_after_crash(registry, tmp_path / "after") == acknowledged

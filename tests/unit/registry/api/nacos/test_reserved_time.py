"""``lastRefTime`` grows across restarts, even if the clock goes back or the disk fails."""

import json
import shutil
from types import SimpleNamespace

import pytest
from tests.support.registry.catalog import ORDERS

from rollbook_registry.api.nacos.last_ref_time import LastRefTimes
from rollbook_registry.discovery.snapshots import last_ref_time_file
from rollbook_registry.discovery.snapshots.last_ref_time_file import (
    FILE_NAME,
    RESERVED_MILLISECONDS,
    ReservedTimeRange,
)

HOUR = 3_600_000
INSTANCES = "/services/orders/instances"
LIST = "/nacos/v1/ns/instance/list?serviceName=orders"


def on_disk(directory):
    return json.loads((directory / FILE_NAME).read_bytes())["until"]


@pytest.fixture
async def reserve(tmp_path):
    """Return a factory for time reservations that share a directory and are shut down after the test."""
    made = []

    async def reserve():
        made.append(ReservedTimeRange(tmp_path))
        await made[-1].load_floor()
        return made[-1]

    yield reserve
    for each in made:
        each._worker.shutdown()


async def last_ref_time(registry):
    _, body, _ = await registry.request("GET", LIST)
    return body["lastRefTime"]


@pytest.mark.parametrize("killed", [False, True])
async def test_last_ref_time_survives_a_clock_that_was_set_back(start, tmp_path, killed):
    first = await start(data_dir=tmp_path / "first")
    # The clock jumps forward just before the registry serves an instance list.
    first.server.time.offset = HOUR
    await first.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 1})
    before = await last_ref_time(first)
    shutil.copytree(tmp_path / "first", tmp_path / "killed", ignore=shutil.ignore_patterns("*.sock"))
    await first.server.__aexit__(None, None, None)
    second = await start(data_dir=tmp_path / ("killed" if killed else "first"))
    await second.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 2})
    after = await last_ref_time(second)
    assert before < after <= before + RESERVED_MILLISECONDS + 10
    if not killed:
        assert after <= before + 10, "a clean shutdown should leave no gap"


async def test_time_is_reserved_on_disk_before_use(reserve, tmp_path):
    clock = [1_000_000]
    reserved = await reserve()
    assert reserved.floor == 0
    times = LastRefTimes(lambda: clock[0], reserve_time=reserved.reserve_time)
    for number, passed in enumerate(
        [
            0,
            1,
            100,
            RESERVED_MILLISECONDS,
            20 * RESERVED_MILLISECONDS,
            -10 * RESERVED_MILLISECONDS,
            1,
            RESERVED_MILLISECONDS // 2,
            RESERVED_MILLISECONDS // 2,
        ],
        1,
    ):
        clock[0] += passed
        assert times.last_ref_time(ORDERS, number) <= on_disk(tmp_path)


async def test_disk_is_written_once_per_half_range(reserve, monkeypatch):
    reserved = await reserve()
    written = []
    write = reserved._write_range_end
    monkeypatch.setattr(reserved, "_write_range_end", lambda until: (written.append(until), write(until)))
    clock = [1_000_000]
    times = LastRefTimes(lambda: clock[0], reserve_time=reserved.reserve_time)
    for number in range(1, 3 * RESERVED_MILLISECONDS // 100):
        clock[0] += 100
        times.last_ref_time(ORDERS, number)
    assert 4 <= len(written) <= 7


async def test_failing_disk_is_logged_once_and_blocks_nothing(reserve, tmp_path, capsys):
    reserved = await reserve()
    (tmp_path / FILE_NAME).mkdir()
    for time in range(1_000_000, 2_000_000, RESERVED_MILLISECONDS):
        reserved.reserve_time(time)
    assert capsys.readouterr().out.count("last_ref_time_not_reserved") == 1
    (tmp_path / FILE_NAME).rmdir()
    reserved._reserve_next_range(3_000_000).result()
    assert on_disk(tmp_path) == 3_000_000 + RESERVED_MILLISECONDS


async def test_hanging_disk_delays_only_the_first_reservation(reserve, monkeypatch):
    waits = []
    reserved = await reserve()

    def wait(futures, timeout):
        waits.append(timeout)
        return SimpleNamespace(done=set(), not_done=set(futures))

    monkeypatch.setattr(last_ref_time_file, "wait", wait)
    monkeypatch.setattr(reserved, "_write_range_end", lambda _: None)
    for time in range(1_000_000, 2_000_000, RESERVED_MILLISECONDS):
        reserved.reserve_time(time)
    assert len(waits) == 1


@pytest.mark.parametrize("data", [b"", b"{", b'{"format":2,"until":5}', b'{"format":1}'])
async def test_unreadable_file_is_renamed(reserve, tmp_path, data):
    (tmp_path / FILE_NAME).write_bytes(data)
    assert (await reserve()).floor == 0
    assert (tmp_path / f"{FILE_NAME}.damaged-1").read_bytes() == data


async def test_directory_at_the_file_path_is_moved_aside(reserve, tmp_path):
    (tmp_path / FILE_NAME).mkdir()
    reserved = await reserve()
    reserved.reserve_time(1_000_000)
    assert on_disk(tmp_path) == 1_000_000 + RESERVED_MILLISECONDS


async def test_field_of_a_later_version_is_ignored(reserve, tmp_path):
    (tmp_path / FILE_NAME).write_bytes(b'{"format":1,"until":5,"later":[1]}')
    assert (await reserve()).floor == 5


def test_removed_service_has_a_later_time_than_its_last_list():
    clock = [9000]
    times = LastRefTimes(lambda: clock[0])
    last = times.last_ref_time(ORDERS, 1)
    clock[0] = 1000
    times.forget_ref_time(ORDERS)
    assert times.last_ref_time(ORDERS, 0) > last

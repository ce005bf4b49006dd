"""A replica that does not use the store of its peers stays out of service."""

import pytest
import structlog.testing
from tests.support.network.ports import free_port
from tests.support.registry.replicas import replicas
from tests.support.storage.backup_sites import publish, run_doctor
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import TIMEOUT, until

from rollbook_registry.replication.core.messages import StoreReport
from rollbook_registry.replication.core.store_comparison import GRACE_PERIOD, StoreComparison
from rollbook_registry.storage.core.interface import StorePosition

RIGHT = StorePosition("c", 5, 5, prefix="/shop/", installations=("1a",))
EMPTY = RIGHT._replace(has_records=False, installations=())
OLDER = RIGHT._replace(prefix="", installations=())


@pytest.fixture(autouse=True)
def capture_logs():
    with structlog.testing.capture_logs():
        yield


def find_yielding(positions, comparisons=None, now=0.0):
    """Let the replicas exchange their reports, and return those that leave service."""
    comparisons = comparisons or [StoreComparison() for _ in positions]
    for _ in range(2):
        reports = {
            n: StoreReport(**position._asdict(), has_agreed=comparisons[n].has_agreed)
            for n, position in enumerate(positions)
            if position is not None
        }
        verdicts = [
            comparisons[n].must_yield(own, [report for m, report in reports.items() if m != n], now)
            for n, own in enumerate(positions)
        ]
    return [n for n, verdict in enumerate(verdicts) if verdict]


@pytest.mark.parametrize(
    ("positions", "yielding"),
    [
        pytest.param([RIGHT] * 3, [], id="same store"),
        pytest.param([EMPTY] * 3, [], id="new installation"),
        pytest.param([RIGHT, OLDER, OLDER], [], id="upgrade"),
        pytest.param([RIGHT, RIGHT, EMPTY._replace(prefix="/")], [2], id="empty prefix"),
        pytest.param([EMPTY, EMPTY, EMPTY._replace(prefix="/")], [2], id="new installation with a typo"),
        pytest.param([RIGHT, RIGHT, RIGHT._replace(prefix="/")], [2], id="prefix from before a move"),
        pytest.param([RIGHT, RIGHT, RIGHT._replace(cluster="d")], [2], id="etcd from before a move"),
        pytest.param([RIGHT, RIGHT, RIGHT._replace(installations=("2b",))], [2], id="same cluster ID"),
        pytest.param([OLDER, OLDER, EMPTY], [2], id="older peers"),
        pytest.param([RIGHT, RIGHT, None], [2], id="no etcd"),
        pytest.param([RIGHT._replace(failure="timeout"), EMPTY], [1], id="during an outage"),
        pytest.param([RIGHT, *[EMPTY._replace(prefix="/")] * 2], [1, 2], id="empty majority"),
        pytest.param([RIGHT, RIGHT._replace(prefix="/")], [0, 1], id="undecidable"),
    ],
)
def test_the_side_that_leaves_service(positions, yielding):
    assert find_yielding(positions) == yielding


def test_a_replica_that_has_been_serving_wins_a_tie_and_tolerates_a_brief_difference():
    comparisons = [StoreComparison() for _ in range(3)]
    assert find_yielding([RIGHT] * 3, comparisons) == []
    assert find_yielding([RIGHT, RIGHT._replace(prefix="/")], [comparisons[0], StoreComparison()]) == [1]
    assert find_yielding([RIGHT, RIGHT, EMPTY], comparisons, now=1) == []
    assert find_yielding([RIGHT, RIGHT, EMPTY], comparisons, now=1 + GRACE_PERIOD) == [2]
    assert find_yielding([RIGHT] * 3, comparisons, now=2 + GRACE_PERIOD) == []


@pytest.fixture
async def cluster(tmp_path):
    """Yield three replicas with one configuration, of which the last has been stopped."""
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(tmp_path, etcd_endpoints=(url,), etcd_prefix="/shop/") as cluster,
    ):
        first, _, third = await cluster.ready()
        await publish(first, "a", "content")
        await third.stop()
        yield cluster


async def wait_for_reason(replica, reason):
    await until(lambda: replica.replication.readiness().reason == reason, TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize(
    "mistake", [{"etcd_prefix": "/rollbook/"}, {"etcd_endpoints": ()}], ids=["prefix", "etcd"]
)
async def test_a_replica_that_is_rebuilt_without_the_settings_of_the_others_says_why(
    cluster, tmp_path, mistake
):
    first = cluster.running[0]
    rebuilt = await cluster.start(2, data_dir=tmp_path / "new", **mistake)
    await wait_for_reason(rebuilt, "other_store")
    await until(lambda: rebuilt.distro.rank.serves, TIMEOUT)
    assert not rebuilt.replication.ready.is_set()
    for method, data in (("GET", None), ("PUT", "mine")):
        assert "--etcd-prefix" in (await rebuilt.problem(method, "/configs/a", data=data))["detail"]
    assert (await rebuilt.exchange("GET", "/readyz"))[0] == 503
    await until(lambda: first.replication.describe_cluster().members[1].why == "other_store", TIMEOUT)
    status, found = await run_doctor(first)
    assert (status, "2 (other_store)" in found["replicas"][1]) == (1, True)
    assert first.replication._list_checking_replicas() == {0, 1}
    assert await first.text("/configs/a") == "content"

    await rebuilt.stop()
    (corrected,) = await cluster.ready(2, data_dir=tmp_path / "new")
    await until(lambda: corrected.server.availability.reason is None, TIMEOUT)
    assert await corrected.text("/configs/a") == "content"


@pytest.mark.slow
async def test_a_rolling_move_to_another_prefix_is_not_blocked(cluster, tmp_path):
    (moved,) = await cluster.ready(2, data_dir=tmp_path / "new", etcd_prefix="/new/", store_moved=True)
    assert [one.replication.readiness().ready for one in (cluster.running[0], moved)] == [True, True]


@pytest.mark.slow
async def test_a_replica_without_records_serves_in_an_outage_only_if_no_peer_has_any(cluster, tmp_path):
    outage = {"etcd_endpoints": (f"http://127.0.0.1:{free_port()}",), "etcd_start_wait": 0.0}
    for ordinal in (0, 1):
        await cluster.running[ordinal].stop()
    with_copies = await cluster.ready(0, 1, **outage)
    empty = await cluster.start(2, data_dir=tmp_path / "new", **outage)
    await wait_for_reason(empty, "no_records")
    assert [(await one.exchange("GET", "/readyz"))[0] for one in (*with_copies, empty)] == [200, 200, 503]

    for replica in with_copies:
        await replica.stop()
    await cluster.ready(0, data_dir=tmp_path / "also new", **outage)
    await until(lambda: empty.server.availability.reason is None, TIMEOUT)

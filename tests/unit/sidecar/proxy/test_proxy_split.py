"""Tests how the proxy follows a traffic split, and what it reports about each subset."""

import asyncio
from collections import Counter

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families
from tests.support.sidecar.proxy_peers import GET, Backend, answer, at, connected, port_of

from rollbook.model.balancing_settings import Balancing
from rollbook.model.traffic_split import REMAINDER, Subset
from rollbook_sidecar.proxy import metrics

LOOPS = ("uvloop",)
CANARY = "version=v2"


def split(percent):
    return Balancing(split=(Subset(selector=CANARY, percent=percent),))


def with_versions(*backends):
    return [at(backend.port, metadata={"version": f"v{n}"}) for n, backend in enumerate(backends, 1)]


@pytest.fixture
async def instances():
    async with Backend(answer(b"v1")) as stable, Backend(answer(b"v2")) as canary:
        yield with_versions(stable, canary)


async def call(port, times, request=GET):
    async with connected(port) as client:
        return Counter([(await client.ask(request))[1].decode() for _ in range(times)])


async def read_metric(caller, suffix, *labels):
    return {
        tuple(sample.labels[label] for label in labels): sample.value
        for family in text_string_to_metric_families((await caller.get("/metrics"))[1])
        for sample in family.samples
        if sample.name == f"rollbook_sidecar_proxy_subset_{suffix}" and sample.value
    }


@pytest.mark.slow
async def test_proxy_follows_the_percentage_and_counts_each_subset(proxy, registry, instances):
    registry.balancing = split(10)
    async with proxy(*instances) as caller:
        calls = await call(port_of(caller), 55)
        assert calls["v2"] in range(4, 8)
        expected = {("orders", CANARY): calls["v2"], ("orders", REMAINDER): calls["v1"]}
        for name in ("attempts_total", "seconds_count"):
            assert await read_metric(caller, name, "service", "subset") == expected


@pytest.mark.slow
async def test_selector_header_reaches_a_subset_at_zero_percent(proxy, registry, instances):
    registry.balancing = split(0)
    selecting = with_header("X-Rollbook-Selector", CANARY)
    async with proxy(*instances) as caller:
        assert await call(port_of(caller), 5, selecting) == {"v2": 5}
        assert await call(port_of(caller), 20) == {"v1": 20}


@pytest.mark.parametrize("outcome", ["5xx", "none"])
@pytest.mark.slow
async def test_retried_failure_counts_against_its_subset(proxy, registry, outcome):
    registry.balancing = split(99.999999)
    async with (
        Backend(answer(b"v1")) as stable,
        Backend(answer(b"", status="503 Unavailable") if outcome == "5xx" else None) as canary,
        proxy(*with_versions(stable, canary)) as caller,
    ):
        assert await call(port_of(caller), 1) == {"v1": 1}
        attempts = await read_metric(caller, "attempts_total", "subset", "answer")
        assert attempts == {(CANARY, outcome): 1, (REMAINDER, "2xx"): 1}
        assert ((CANARY,) in await read_metric(caller, "seconds_count", "subset")) == (outcome == "5xx")


def with_header(name, value):
    return GET.replace(b"\r\n\r\n", f"\r\n{name}: {value}\r\n\r\n".encode())


@pytest.mark.parametrize("percent", [0, 0.000001])
@pytest.mark.slow
async def test_a_slow_stable_instance_is_not_hedged_to_the_canary(proxy, registry, percent):
    async def respond_slowly(*_):
        await asyncio.sleep(1.5)  # A hedged request would start after one second.
        return answer(b"v1")

    registry.balancing = split(percent)
    async with (
        Backend(respond_slowly) as stable,
        Backend(answer(b"v2")) as canary,
        proxy(*with_versions(stable, canary)) as caller,
    ):
        assert await call(port_of(caller), 1, with_header("X-Rollbook-Deadline", "3s")) == {"v1": 1}


@pytest.mark.parametrize(("percent", "limit"), [(0, 0), (1, 2)])
@pytest.mark.slow
async def test_retries_and_ejection_of_the_only_stable_instance_spare_the_canary(
    proxy, registry, percent, limit
):
    registry.balancing = split(percent)
    async with (
        Backend(answer(b"v1", status="503 Unavailable")) as stable,
        Backend(answer(b"v2")) as canary,
        proxy(*with_versions(stable, canary)) as caller,
    ):
        assert (await call(port_of(caller), 100))["v2"] <= limit


@pytest.mark.parametrize(("failing", "expected"), [("v2", {"v1": 95, "v2": 5}), ("v1", {"v1": 50, "v2": 50})])
@pytest.mark.slow
async def test_status_500_ejects_only_a_canary(proxy, registry, failing, expected):
    def backend(version):
        return Backend(answer(version.encode(), status="500 Error" if version == failing else "200 OK"))

    registry.balancing = split(50)
    async with (
        backend("v1") as stable,
        backend("v2") as canary,
        proxy(*with_versions(stable, canary)) as caller,
    ):
        assert await call(port_of(caller), 100) == pytest.approx(expected, rel=0.05)


@pytest.mark.slow
async def test_an_instance_cluster_with_only_a_subset_at_zero_percent_is_not_picked(proxy, registry):
    registry.balancing = split(0)
    instances = at(1, cluster="west"), at(2, cluster="east", metadata={"version": "v2"})
    async with proxy(*instances) as caller:
        assert (await caller.get("/services/orders/pick?cluster=east"))[0].status == 503
        assert (await caller.get(f"/services/orders/pick?cluster=east&selector={CANARY}"))[0].status == 200


async def test_service_without_a_split_has_no_subset_metrics(proxy, instances):
    async with proxy(*instances) as caller:
        assert await call(port_of(caller), 2) == {"v1": 1, "v2": 1}
        assert "subset=" not in (await caller.get("/metrics"))[1]


def test_series_of_the_least_recently_used_subsets_are_dropped(monkeypatch):
    monkeypatch.setattr(metrics, "MAX_SUBSET_LABELS", 3)
    collectors = CollectorRegistry()
    proxy_metrics = metrics.ProxyMetrics(collectors)
    for n, status in enumerate([200, None, 404, 503, 200]):
        proxy_metrics.count_attempt("orders", REMAINDER, 200, 0.1)
        proxy_metrics.count_attempt("orders", f"v={n}", status, 0.1)
    kept = [{s.labels["subset"] for s in f.samples} for f in collectors.collect() if "subset" in f.name]
    assert kept == [{REMAINDER, "v=3", "v=4"}] * 2
    labels = {"service": "orders", "subset": REMAINDER}
    assert collectors.get_sample_value("rollbook_sidecar_proxy_subset_seconds_count", labels) == 5


@pytest.mark.slow
async def test_split_survives_a_restart_during_a_registry_outage(
    proxy, registry, instances, free_port, tmp_path
):
    registry.balancing = split(100)
    settings = {"cache_dir": tmp_path, "lookup_port": free_port()}
    for _ in range(2):
        async with proxy(*instances, **settings) as caller:
            assert await call(port_of(caller), 10) == {"v2": 10}
        await registry.stop()

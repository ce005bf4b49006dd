"""Anything that changes a Nacos list also changes its version, on which caches and pushes depend."""

import contextlib
import itertools
import random
import time

import msgspec
import pytest
from tests.support.nacos.zoned_pods import find_uid, make_report
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, a_ref, an_entry
from tests.support.registry.servers import make_api_context

from rollbook.errors import Problem
from rollbook.model.balancing_settings import Balancing
from rollbook.model.records import Override, PersistentInstance, ServiceSettings
from rollbook.model.traffic_split import Subset
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_registry.api.nacos.client_kinds import CallerKind, Placeholder
from rollbook_registry.api.nacos.grpc.list_pushes import GrpcPushEncoder
from rollbook_registry.api.nacos.last_ref_time import LastRefTimes
from rollbook_registry.api.nacos.service_info import NacosTransport, ServiceInfoCache, ServiceInfoQuery
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.record_kinds import (
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)

QUERIES = [
    ServiceInfoQuery(NacosTransport.GRPC, placeholder=Placeholder.ENABLED),
    ServiceInfoQuery(NacosTransport.GRPC, is_for_bridge=True),
    ServiceInfoQuery(NacosTransport.HTTP, "DEFAULT", healthy_only=True),
]
SHARE_QUERIES = [
    ServiceInfoQuery(NacosTransport.GRPC, clusters, caller=caller)
    for clusters in ("", "eu")
    for caller in (CallerKind.SPRING, CallerKind.GO)
]
CALLERS = ["10.0.1.1", "10.0.1.2", "10.0.1.3"]
DUBBO = {"dubbo.metadata.revision": "1", "timestamp": "5"}


def make_lists(state):
    registry = Registry(RegistrySettings(), clock=time.monotonic, wall=time.time)
    registry.catalog = state.catalog
    return ServiceInfoCache(make_api_context(registry), LastRefTimes(lambda: 1))


def choose_change(state, rng):
    """Return a random change as a method of the catalog, followed by its arguments."""
    ip = rng.choice(["10.0.0.1", "10.0.0.2"])
    uid, ref = f"{rng.choice(['old', 'old', 'new'])}-{ip[-1]}", a_ref(ip=ip)
    report = make_pod_report(uid, ip, rng.choice([*ReportedState, ReportedState.STARTING]))
    entry = an_entry(ip=ip, alive=rng.random() < 0.5, metadata=DUBBO)
    owned = an_entry(rng.choice([8080, 9090]), ip=ip, owner=uid, ready=rng.random() < 0.5)
    override = rng.choice([None, None, Override(enabled=False), Override(metadata={"timestamp": "5"})])
    persistent = rng.choice([None, PersistentInstance(entry=an_entry(7070, ip=ip))])
    settings = ServiceSettings(protect_threshold=rng.choice([None, 0.6, 0.9]))

    def enter_as_operator(entry):
        state.enter("operator", entry, operator=True, epoch=1)

    return rng.choice(
        [
            *[(enter_as_operator, report)] * 4,
            (enter_as_operator, owned),
            (state.deregister, "operator", rng.choice([report.ref, owned.ref])),
            (state.enter, "sidecar", rng.choice([report, owned])),
            (state.enter, "app", entry),
            (state.register_http, entry),
            (state.release, rng.choice(["app", "sidecar", "operator"])),
            (state.wait, rng.choice([1, 8, 16])),
            (state.apply_records, OverrideChange(ref, override)),
            (state.apply_records, PersistentInstanceChange(a_ref(7070, ip=ip), persistent)),
            (state.apply_records, ServiceSettingsChange(ORDERS, settings)),
        ]
    )


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(n, marks=pytest.mark.thorough) for n in range(5, 20))]
)
def test_a_list_never_changes_without_its_version(seed):
    rng, state = random.Random(seed), SimulatedCatalog()
    lists, by_version = make_lists(state), {}

    def check_lists(cause):
        shown = [lists.build_service_info(ORDERS, query) for query in QUERIES]
        version = state.catalog.get_service(ORDERS).version
        assert by_version.setdefault(version, shown) == shown, cause

    for _ in range(500):
        # Unready instances are omitted only while another instance can serve, so keep one healthy.
        state.register_http(an_entry(ip="10.0.0.9"))
        check_lists("heartbeat")
        change, *arguments = choose_change(state, rng)
        with contextlib.suppress(Problem):
            change(*arguments)
        check_lists((change.__name__, arguments))


def choose_share_change(state, rng):
    """Return a random change to the settings, pods, and weights that determine the shares."""
    ip, zone = rng.choice([("10.0.0.1", "a"), ("10.0.0.2", "b"), ("10.0.0.7", "a"), ("10.0.0.8", "b")])
    ref, report_state = a_ref(ip=ip), rng.choice([*ReportedState, *[ReportedState.READY] * 3])
    metadata = rng.choice([{}, {}, {"version": "2"}, DUBBO])
    entry = an_entry(
        ip=ip, weight=rng.choice([1, 1, 4]), cluster=rng.choice(["DEFAULT"] * 3 + ["eu"]), metadata=metadata
    )
    balancing = Balancing(
        prefer_zone=rng.choice([1, 1, 0]),
        slow_start=rng.choice([0, 60]),
        split=rng.choice([None, None, (Subset(selector="version=2", percent=10),)]),
    )
    settings = ServiceSettings(protect_threshold=rng.choice([None, None, 0.9]), balancing=balancing)
    caller = make_report(rng.choice(CALLERS), "web", rng.choice("ab"), state=report_state)
    provider = make_report(
        ip, rng.choice(["orders"] * 5 + ["web"]), zone, ready_at=int(state.now), state=report_state
    )
    override = rng.choice([None, Override(weight=2), Override(metadata={"timestamp": "5"})])
    return rng.choice(
        [
            *[(state.register, "operator", provider)] * 3,
            *[(state.register, "operator", caller)] * 2,
            *[(state.enter, "app", entry)] * 3,
            (state.deregister, "app", entry.ref),
            (state.apply_records, OverrideChange(ref, override)),
            (state.apply_records, ServiceSettingsChange(ORDERS, settings)),
        ]
    )


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.thorough) for n in range(1, 10))])
def test_a_list_never_changes_without_its_basis(seed):
    """A push is skipped without being encoded while its basis is the same, even in a later version."""
    rng, state = random.Random(seed), SimulatedCatalog(now=1000)
    lists, by_basis, versions = make_lists(state), {}, set()
    state.attach("operator", operator=True, epoch=1)
    for number, zone in enumerate("aabb", 3):
        state.register("operator", make_report(f"10.0.0.{number}", "orders", zone, ready_at=1))
        state.enter("steady", an_entry(ip=f"10.0.0.{number}"))
    lists.shares.wall = lambda: state.now

    for _ in range(400):
        change, *arguments = choose_share_change(state, rng)
        change(*arguments)
        state.now += rng.choice([0, 0, 5])
        # The second cache gets a new plan for every version, which shows what the lists should contain.
        version, fresh = state.catalog.get_service(ORDERS).version, make_lists(state)
        if version in versions:
            continue
        versions.add(version)
        for query, ip in itertools.product([*QUERIES, *SHARE_QUERIES], CALLERS):
            encoder = GrpcPushEncoder(lists, query, accepts_gzip=False)
            if (basis := encoder.find_basis(ORDERS)) is None:
                continue
            if not fresh.shares._plans:
                fresh.shares._plans[ORDERS] = lists.shares._make_plan(
                    state.catalog.get_service(ORDERS), lists.shares.find_plan(ORDERS)
                )
            for each in (lists, fresh):
                info = each.build_service_info(ORDERS, each.adapt_to_pod(ORDERS, query, find_uid(ip)))
                shown = msgspec.structs.replace(info, last_ref_time=0)
                assert by_basis.setdefault((basis, query, ip), shown) == shown, arguments
    assert len({basis for basis, _, _ in by_basis}) < len(versions) - 10

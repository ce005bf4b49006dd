"""Anything that changes a Nacos list also changes its version, on which caches and pushes depend."""

import contextlib
import random
import time

import pytest
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, a_ref, an_entry
from tests.support.registry.servers import make_api_context

from rollbook.errors import Problem
from rollbook.model.records import Override, PersistentInstance, ServiceSettings
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_registry.api.nacos.client_kinds import Placeholder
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

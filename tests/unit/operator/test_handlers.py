"""Watching custom resources through kopf, with a real registry and an emulated API server."""

import asyncio
import contextlib
import functools
import logging
import re
import time

import kopf
import pytest
from structlog.testing import CapturingLogger
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.fake_custom_resources import CRDS, CRDS_PATH, GROUP_PATH, KINDS
from tests.support.registry.servers import starter
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey
from rollbook_operator import retry
from rollbook_operator.app import OperatorApp
from rollbook_operator.custom_resources import controller, tracker
from rollbook_operator.kopf_runtime import runner
from rollbook_operator.kube_clients.object_watch import WATCH_PAUSE
from rollbook_operator.settings import OperatorSettings

pytestmark = pytest.mark.slow

EXTERNAL, POLICIES = "externalinstances", "servicepolicies"
EXTERNAL_PATH = f"{GROUP_PATH}/{EXTERNAL}"


class Rig:
    """Runs operators. By default, they do not list pods periodically, so only a watch can detect a change."""

    def __init__(self, kube, server, registry, directory):
        self._kube, self._registry, self._directory = kube, registry, directory
        self.server, self.custom = server, server.custom

    @contextlib.asynccontextmanager
    async def operator(self, interval=NEVER):
        token = self._directory / "token"
        token.write_text("anybody")
        settings = OperatorSettings(
            registry=(f"127.0.0.1:{self._registry.server.session_port}",),
            registry_http_port=self._registry.server.http_port,
            token_file=token,
            pod_namespace="rollbook",
            health_port=0,
            reconcile_interval=interval,
        )
        app = OperatorApp(settings, self._kube, health_host="127.0.0.1")
        task = asyncio.create_task(app.run_until_stopped())
        try:
            await until(lambda: len(self.server.watchers) == 2 and app._components.reconciler.complete)
            yield app
        finally:
            app.stop()
            async with asyncio.timeout(TIMEOUT):
                await task
            self.server.end_watches()
            self.custom.end_watches()
            await until(lambda: not self.server.watchers)

    def put_instance(self, port, **options):
        spec = {"service": "db", "ip": "10.0.0.1", "port": port, "check": {"type": "none"}}
        self.custom.put(EXTERNAL, f"db-{port}", spec, **options)

    def ports(self, name="db"):
        service = self._registry.catalog.get_service(ServiceKey(DEFAULT_NAMESPACE, DEFAULT_GROUP, name))
        return {instance.port for instance in service.instances.values()} if service else set()

    async def wait_for_ports(self, *ports, name="db"):
        await until(lambda: self.ports(name) == set(ports))

    async def wait_for_watch(self, plural):
        """Wait until kopf is watching a kind and the resulting list request has been sent."""
        await until(lambda: self.custom.watches[plural])
        await asyncio.sleep(WATCH_PAUSE)

    async def check_other_watches(self):
        await self.wait_for_watch(POLICIES)
        self.server.put(make_pod())
        self.custom.put(POLICIES, "orders", {"service": "orders", "protectThreshold": 0.5})
        await self.wait_for_ports(8080, name="orders")
        await until(lambda: "status" in self.custom.objects[POLICIES]["orders"])


@pytest.fixture
async def rig(kube, kube_server, tmp_path, monkeypatch):
    monkeypatch.setattr(controller, "MIN_ROUND_INTERVAL", 0.01)
    async with starter(tmp_path / "registry") as start:
        yield Rig(kube, kube_server, await start(auth="none"), tmp_path)


@pytest.fixture
def fast_polling(monkeypatch):
    monkeypatch.setattr(tracker, "MISSING_KIND_DELAY", 0.1)


@pytest.fixture
def no_polling(monkeypatch):
    monkeypatch.setattr(tracker, "MISSING_KIND_DELAY", 3600.0)


def logged_errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def test_events_arrive_through_kopf_and_only_statuses_are_written(rig):
    rig.custom.install(*KINDS)
    async with rig.operator():
        await rig.wait_for_watch(EXTERNAL)
        rig.put_instance(
            1,
            finalizers=["kopf.zalando.org/KopfFinalizerMarker"],
            annotations={"kopf.zalando.org/last-handled-configuration": "{"},
        )
        await rig.wait_for_ports(1)
        await until(lambda: "status" in rig.custom.objects[EXTERNAL]["db-1"])
        rig.custom.delete(EXTERNAL, "db-1")
        await rig.wait_for_ports()
    writes = {path for method, path, _ in rig.server.requests if method not in {"GET", "WATCH"}}
    assert {path for path in writes if "/leases" not in path and not path.endswith("/events")} == {
        f"{GROUP_PATH}/namespaces/shop/{EXTERNAL}/db-1/status"
    }
    assert rig.custom.crd_selectors == {"app.kubernetes.io/part-of=rollbook"}


async def test_kopf_does_not_retain_a_pod_after_its_event(rig, monkeypatch):
    """An idle kopf worker keeps its pod in memory, so the operator must shorten kopf's idle timeout."""
    queueing = type(kopf.OperatorSettings().queueing)
    monkeypatch.setattr(queueing, "__init__", functools.partialmethod(queueing.__init__, idle_timeout=NEVER))

    def has_worker():
        return any(re.match(r"worker for .*pods", task.get_name()) for task in asyncio.all_tasks())

    async with rig.operator():
        rig.server.put(make_pod())
        async with asyncio.timeout(TIMEOUT):
            while not has_worker():
                await asyncio.sleep(0)
        await until(lambda: not has_worker())
        await rig.wait_for_ports(8080, name="orders")


async def test_kopf_notices_a_new_crd_without_polling(rig, no_polling):
    async with rig.operator():
        await rig.wait_for_watch(CRDS)
        rig.custom.install(EXTERNAL)
        rig.put_instance(1)
        await rig.wait_for_ports(1)
        await rig.wait_for_watch(EXTERNAL)
        rig.custom.delete(EXTERNAL, "db-1")
        await rig.wait_for_ports()


@pytest.mark.parametrize("cause", ["forbidden", "missed"])
async def test_crd_that_kopf_has_not_noticed_is_watched(rig, fast_polling, cause):
    if cause == "forbidden":
        rig.server.forbidden.add(CRDS_PATH)
    async with rig.operator():
        rig.custom.install(EXTERNAL, silently=True)
        await rig.wait_for_watch(EXTERNAL)
        rig.put_instance(1)
        await rig.wait_for_ports(1)


async def test_missing_crd_permission_is_logged_once_and_used_when_granted(rig, monkeypatch, caplog):
    log = CapturingLogger()
    monkeypatch.setattr(runner, "log", log)
    rig.custom.install(*KINDS)
    rig.server.forbidden.add(CRDS_PATH)
    async with rig.operator(interval=1.0):
        await until(lambda: rig.server.count("REFUSED", CRDS_PATH) >= 2)
        rig.server.forbidden.clear()
        await rig.wait_for_watch(CRDS)
    assert [call.args for call in log.calls] == [("crds_not_watched",)]
    assert logged_errors(caplog) == []


@pytest.mark.parametrize("may_watch_crds", [True, False])
async def test_deleted_crd_keeps_its_records_until_it_is_installed_again(
    rig, fast_polling, caplog, may_watch_crds
):
    rig.custom.install(*KINDS)
    rig.put_instance(1)
    if not may_watch_crds:
        rig.server.forbidden.add(CRDS_PATH)
    async with rig.operator():
        await rig.wait_for_ports(1)
        await rig.wait_for_watch(EXTERNAL)
        rig.custom.uninstall(EXTERNAL)
        await rig.check_other_watches()
        assert rig.ports() == {1}
        rig.custom.install(EXTERNAL)
        await rig.wait_for_ports()
        await rig.wait_for_watch(EXTERNAL)
        rig.put_instance(2)
        await rig.wait_for_ports(2)
    assert logged_errors(caplog) == []


@pytest.mark.parametrize("status", [401, 403, 500])
async def test_unreadable_kind_keeps_its_records_and_stops_no_other_watch(rig, fast_polling, caplog, status):
    rig.custom.install(*KINDS)
    rig.put_instance(1)
    async with rig.operator():
        await rig.wait_for_ports(1)
        await rig.wait_for_watch(EXTERNAL)
        rig.server.refusal = status
        rig.server.forbidden.add(EXTERNAL_PATH)
        rig.custom.delete(EXTERNAL, "db-1", silently=True)
        rig.custom.end_watches(EXTERNAL)
        await until(lambda: rig.server.count("REFUSED", EXTERNAL_PATH) >= 2)
        await rig.check_other_watches()
        assert rig.ports() == {1}
        rig.server.forbidden.clear()
        await rig.wait_for_ports()
    assert logged_errors(caplog) == []


async def test_new_leader_deletes_no_records_of_a_forbidden_kind(rig, fast_polling):
    rig.custom.install(*KINDS)
    rig.put_instance(1)
    async with rig.operator():
        await rig.wait_for_ports(1)
    rig.custom.delete(EXTERNAL, "db-1")
    rig.server.forbidden.add(EXTERNAL_PATH)
    async with rig.operator():
        await rig.check_other_watches()
        assert rig.ports() == {1}
        rig.server.forbidden.clear()
        await rig.wait_for_ports()


@pytest.mark.parametrize("error", [410, 500])
async def test_deletion_during_a_watch_gap_is_found_immediately(rig, error):
    rig.custom.install(*KINDS)
    rig.put_instance(1)
    rig.put_instance(2)
    async with rig.operator() as app:
        await rig.wait_for_ports(1, 2)
        await rig.wait_for_watch(EXTERNAL)
        rig.custom.delete(EXTERNAL, "db-1", silently=True)
        rig.custom.end_watches(EXTERNAL, CRDS, error=error)
        await rig.wait_for_ports(2)
        retries = app.metrics.collector.get_sample_value(
            "rollbook_operator_api_retries_total", {"request": "watch"}
        )
        assert retries == (None if error == 410 else 1)


async def test_periodic_list_finds_changes_that_a_watch_never_reports(rig):
    rig.custom.install(*KINDS)
    async with rig.operator(interval=1.0):
        await rig.wait_for_watch(EXTERNAL)
        rig.put_instance(1, silently=True)
        await rig.wait_for_ports(1)


async def test_closed_watch_is_reopened_after_a_pause(rig):
    rig.custom.install(EXTERNAL)
    async with rig.operator():
        await rig.wait_for_watch(EXTERNAL)
        started_at = time.monotonic()
        rig.custom.close_watches_immediately = True
        rig.custom.end_watches(EXTERNAL)
        await until(lambda: rig.server.count("WATCH", EXTERNAL_PATH) >= 7)
        assert time.monotonic() - started_at > 4 * WATCH_PAUSE


async def test_resource_watches_continue_after_the_pod_watch_logs_in_again(rig, monkeypatch):
    monkeypatch.setattr(retry, "MAX_DELAY", 0.2)
    rig.custom.install(*KINDS)
    async with rig.operator():
        await rig.wait_for_watch(EXTERNAL)
        rig.server.refusal = 401
        rig.server.forbidden.add("/api/v1/pods")
        rig.server.end_watches()
        await until(lambda: rig.server.count("REFUSED", "/api/v1/pods") >= 10)
        rig.server.forbidden.clear()
        rig.put_instance(1)
        await rig.wait_for_ports(1)
        await rig.check_other_watches()

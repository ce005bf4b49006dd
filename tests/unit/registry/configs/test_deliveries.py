"""The delivery status of mounted configurations, from real sidecars to the client list and the metrics."""

import asyncio
import json

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.configs.config_center import KEY
from tests.support.registry.replicas import replicas
from tests.support.sidecar.config_delivery import running_application, running_sidecar, wait_for_states
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook._session.core.state import SessionState
from rollbook.errors import Problem
from rollbook.model.configs import compute_md5
from rollbook_cli.commands import main
from rollbook_common.api.failure_reasons import MAX_REASON_LENGTH
from rollbook_registry.api.serving.aiohttp_routes import HttpApiRequest
from rollbook_registry.api.sessions.core.config_subscriptions import ConfigServices, SessionConfigs
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.configs.core import delivery_status
from rollbook_registry.configs.core.delivery_status import LATE_AFTER, Deliveries
from rollbook_registry.configs.core.listener import FileStatus
from rollbook_registry.configs.core.write_request import Author
from rollbook_sidecar.configs.file_writer import ConfigDirectory

pytestmark = pytest.mark.slow


@pytest.fixture
async def application():
    with structlog.testing.capture_logs():
        async with running_application() as application:
            yield application


@pytest.fixture
async def registry(tmp_path):
    async with replicas(tmp_path, 1) as cluster:
        (registry,) = await cluster.ready()
        registry.cluster = cluster
        await publish(registry, "a: 1")
        await publish(registry, "b: 1", "other.yaml")
        yield registry


@pytest.fixture
def start_sidecar(registry, application, tmp_path):
    configs = ("app.yaml", "other.yaml")
    return lambda: running_sidecar(registry.address, tmp_path / "files", application, configs)


async def publish(registry, content, data_id="app.yaml"):
    assert (await registry.request("PUT", f"/configs/{data_id}", data=content.encode()))[0] < 300


async def run_clients_command(registry, *flags):
    arguments = ("--at", registry.url, "config", "clients", "app.yaml", *flags)
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    return result.exit_code, result.stdout


def make_status(state="reload_failed", *, count=1, owner="", **fields):
    config = protocol.ConfigDelivery(**{"data_id": "app.yaml", "state": state, **fields})
    return protocol.ConfigStatus(id=7, configs=[config] * count, owner=owner)


async def test_a_reload_is_pending_then_fails_then_succeeds(registry, application, start_sidecar):
    async with start_sidecar():
        await wait_for_states(registry, "delivered")
        application.responds.clear()
        application.status = 500
        await publish(registry, "a: 2")
        found = await wait_for_states(registry, "reload_pending")
        assert (found["current"], found["delivered"], found["versions"][0]["delivered"]) == (1, 0, 0)

        application.responds.set()
        reason = f"POST {application.url} returned status 500"
        assert (await wait_for_states(registry, "reload_failed"))["clients"][0]["reason"] == reason
        await wait_for_states(registry, "delivered", data_id="other.yaml")
        assert 'rollbook_config_delivery_problems{state="reload_failed"} 1' in await registry.text("/metrics")
        code, output = await run_clients_command(registry)
        assert code == 1
        assert all(part in output for part in ("reload failed", reason, "0 of 1 client is up to date."))
        printed = json.loads((await run_clients_command(registry, "-o", "json"))[1])
        assert (printed["delivered"], printed["clients"][0]["state"]) == (0, "reload_failed")
        assert reason in await registry.text("/console/clients/127.0.0.1")

        application.status = 204
        await publish(registry, "a: 3")
        await wait_for_states(registry, "delivered")
        assert (await run_clients_command(registry))[0] == 0
        assert 'rollbook_config_delivery_problems{state="reload_failed"} 0' in await registry.text("/metrics")


async def test_a_file_that_cannot_be_written_is_reported(registry, start_sidecar, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    async with start_sidecar():
        await wait_for_states(registry, "delivered")
        with monkeypatch.context() as patch:
            patch.setattr(ConfigDirectory, "replace_files", fail)
            await publish(registry, "a: 2")
            found = await wait_for_states(registry, "write_failed")
            assert found["clients"][0]["reason"] == "No space left on device"
            await wait_for_states(registry, "delivered", data_id="other.yaml")
        await wait_for_states(registry, "delivered")


async def test_a_file_that_outlives_its_configuration_is_reported(registry, start_sidecar):
    async with start_sidecar():
        await wait_for_states(registry, "delivered")
        await registry.request("DELETE", "/configs/app.yaml")
        await wait_for_states(registry, "file_kept")
        await publish(registry, "a: 1")
        await wait_for_states(registry, "delivered")


async def test_a_pod_that_loses_access_is_reported(registry, start_sidecar, monkeypatch):
    def deny(*_):
        raise Problem("forbidden", "the role was removed")

    center = registry.server.configs
    async with start_sidecar():
        await wait_for_states(registry, "delivered")
        monkeypatch.setattr(center.access, "check_access", deny)
        center.subscriptions.listeners_of(KEY)[0].notify_forbidden(KEY)
        await until(center.deliveries.count_problems)
        (problem,) = center.deliveries.describe_pods().problems
        assert (problem.state, "the role was removed" in problem.reason) == ("write_failed", True)
        await center.writer.publish(KEY, b"a: 2", author=Author("test"))
        monkeypatch.undo()
        (client,) = (await wait_for_states(registry, "write_failed"))["clients"]
        assert (client["current"], client["reason"]) == (False, problem.reason)


async def test_a_client_never_appears_delivered_before_its_reload(
    registry, application, start_sidecar, monkeypatch
):
    seen = set()

    def observe(name):
        handle = getattr(SessionConfigs, name)

        def handle_and_observe(configs, frame):
            handle(configs, frame)
            listed = configs._services.center.describe_clients(KEY, 10).clients
            seen.update(client.find_state(compute_md5(b"a: 2")) for client in listed)

        monkeypatch.setattr(SessionConfigs, name, handle_and_observe)

    for name in ("handle_subscribe", "handle_ack", "handle_status"):
        observe(name)
    async with start_sidecar():
        await wait_for_states(registry, "delivered")
        application.status = 500
        await publish(registry, "a: 2")
        await wait_for_states(registry, "reload_failed")
        await registry.stop()
        (registry,) = await registry.cluster.ready(http_port=registry.server.http_port)
        await wait_for_states(registry, "reload_failed")
    await wait_for_states(registry)
    assert (await registry.request("GET", "/config-deliveries"))[1]["problems"] == []
    async with start_sidecar():
        await wait_for_states(registry, "reload_failed")
    assert {"write_pending", "reload_pending", "reload_failed"} <= seen
    assert "delivered" not in seen


async def test_an_unchanged_status_is_not_sent_again(registry, application, start_sidecar, monkeypatch):
    monkeypatch.setattr("rollbook_sidecar.configs.reload.MIN_RETRY_DELAY", 0.01)
    async with start_sidecar() as sidecar:
        await wait_for_states(registry, "delivered")
        application.status = 500
        await publish(registry, "a: 2")
        await wait_for_states(registry, "reload_failed")
        sent = []
        monkeypatch.setattr(SessionConfigs, "handle_status", lambda _, frame: sent.append(frame))
        reloader = sidecar.configs._reloader
        failures = reloader.failure_count
        await until(lambda: reloader.failure_count >= failures + 3)
        assert sent == []


async def test_another_replica_reports_the_status(tmp_path):
    async with replicas(tmp_path, 2) as cluster:
        first, second = await cluster.ready()
        speaker = await first.open_raw_session()
        await speaker.say(make_status(reason="status 500", owner="pod-1"))
        await speaker.say(protocol.SubscribeConfig(id=1, data_id="app.yaml"))
        found = await wait_for_states(second, "reload_failed")
        assert (found["current"], found["delivered"], found["clients"][0]["reason"]) == (1, 0, "status 500")
        report = (await second.request("GET", "/config-deliveries"))[1]
        assert [(p["pod"], p["reason"]) for p in report["problems"]] == [("pod-1", "status 500")]
        assert (await second.replication.ask_deliveries(timeout=TIMEOUT))[0].missing_configs == [str(KEY)]
        await first.stop()
        assert (await second.request("GET", "/config-deliveries"))[1]["silent_replicas"] == [0]


async def test_the_overview_and_doctor_show_a_failing_reload(registry, monkeypatch):
    for pod in ("pod-1", ""):
        await (await registry.open_raw_session()).say(make_status(reason="status <500>", owner=pod))
    center = registry.server.configs
    await until(lambda: center.deliveries.count_problems().total() == 2)
    result = await asyncio.to_thread(CliRunner().invoke, main, ["doctor", "--at", registry.url])
    assert "app.yaml: reload failed in 2 clients: status <500>" in result.stdout
    page = await registry.text("/console")
    assert all(part in page for part in ("reload failed", "2 clients", "status &lt;500&gt;"))
    assert "reload failed" not in await registry.text("/console?namespace=other")
    monkeypatch.setattr(center.access, "can_read", lambda *_: False)
    assert "reload failed" not in await registry.text("/console?namespace=public")


async def test_a_reason_is_shortened_and_made_printable(registry):
    speaker = await registry.open_raw_session()
    await speaker.say(make_status(md5=compute_md5(b"a: 1"), reason="\x1b[2J\n" + "x" * 100_000))
    await speaker.say(protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=compute_md5(b"a: 1")))
    reason = (await wait_for_states(registry, "reload_failed"))["clients"][0]["reason"]
    assert (len(reason), reason.isprintable()) == (MAX_REASON_LENGTH, True)


@pytest.mark.parametrize(
    ("frame", "field"),
    [
        (make_status("fine"), "configs[0].state"),
        (make_status(count=65), "configs"),
        (make_status(md5="x"), "md5"),
        (make_status(owner="x" * 1000), "owner"),
    ],
)
async def test_an_invalid_status_is_rejected(registry, frame, field):
    refused = await (await registry.open_raw_session()).ask(frame, protocol.Refused)
    assert (refused.id, refused.problem.field) == (7, field)
    assert not registry.server.configs.deliveries.count_problems()


@pytest.mark.parametrize(
    ("identity", "pods"),
    [
        (ClientIdentity(Role.POD, "shop/default (own)", "own"), ["own"]),
        (ClientIdentity(Role.ACCOUNT, "shop/default"), []),
        (ClientIdentity(Role.USER, "alice"), []),
    ],
)
async def test_a_client_can_neither_report_for_other_pods_nor_list_them(
    registry, monkeypatch, identity, pods
):
    center = registry.server.configs
    SessionConfigs(ConfigServices(center, None, None), identity, object()).handle_status(
        make_status(owner="other")
    )
    assert [problem.pod for problem in center.deliveries.describe_pods().problems] == pods

    async def authenticate(_):
        return identity

    monkeypatch.setattr(HttpApiRequest, "authenticate", authenticate)
    assert (await registry.problem("GET", "/config-deliveries"))["code"] == "forbidden"


def test_pending_reload_becomes_a_problem_only_when_overdue(monkeypatch):
    monkeypatch.setattr(delivery_status, "MAX_LISTED_PROBLEMS", 2)
    now = 0.0
    tracked = Deliveries(lambda: now)
    for now in (0.0, LATE_AFTER - 1):  # noqa: B007  # the clock reads it
        for pod in "abc":
            tracked.set_status(pod, pod, {(KEY, ""): FileStatus("", "reload_pending", "")})
    assert (tracked.describe_pods().pending, tracked.count_problems()) == (["a", "b", "c"], {})
    now = LATE_AFTER
    report = tracked.describe_pods()
    assert ([problem.pod for problem in report.problems], report.pending) == (["a", "b"], ["c"])
    assert tracked.count_problems() == {"reload_pending": 3}


def test_pod_health_is_repeated_on_each_connection():
    session, pod = SessionState("lease", kind="operator"), protocol.PodHealth(uid="a")
    session.announce_pod_health({"a": pod, "b": None})
    times = {"beat_interval": 5, "unhealthy_after": 15, "remove_after": 30}
    for _ in range(2):
        session.on_connected(0.0)
        attached = protocol.Attached(boot="b", term=1, resumed=True, settled=True, **times)
        session.on_frame_received(attached, 0.0)
        session.announce_pod_health({"a": pod})
        sent = [
            frame.pods for frame in session.take_outgoing_frames() if isinstance(frame, protocol.PodStatus)
        ]
        assert sent == [[pod]]
        session.on_disconnected()

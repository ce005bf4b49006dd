import asyncio
import contextlib
import socket
import time

import pytest
import structlog.testing
from aiohttp import web
from tests.support.platforms.markers import requires_proc, requires_self_connections
from tests.support.programs.file_descriptors import no_descriptors
from tests.support.timeouts import TIMEOUT

from rollbook_common.net.application_health import HealthState, check_http_health, check_tcp_health
from rollbook_sidecar.lifecycle import health_checks
from rollbook_sidecar.settings import SidecarSettings


def record_results(outcomes, **options):
    health_state = HealthState(**options)
    return [
        (health_state.record_result(healthy=ok), health_state.alive, health_state.next_check_delay)
        for ok in outcomes
    ]


def test_unhealthy_until_the_first_success_and_checked_every_second():
    assert HealthState().alive is False
    assert HealthState().next_check_delay == 1.0
    assert record_results([False, False]) == [(False, False, 1.0), (False, False, 1.0)]


def test_first_success_marks_the_application_healthy():
    assert record_results([True]) == [(True, True, 5.0)]
    assert record_results([False, False, False, True])[-1] == (True, True, 5.0)


def test_two_consecutive_failures_mark_the_application_unhealthy():
    assert [alive for _, alive, _ in record_results([True, False, True, False, True])] == [True] * 5
    assert [alive for _, alive, _ in record_results([True, False, False])] == [True, True, False]


def test_change_is_reported_once():
    assert [changed for changed, _, _ in record_results([True, True, False, False, False, True])] == [
        True,
        False,
        False,
        True,
        False,
        True,
    ]


def test_checks_are_frequent_after_a_failure():
    assert [pause for _, _, pause in record_results([True, False, True, False, False, True])] == [
        5,
        1,
        5,
        1,
        1,
        5,
    ]


def test_thresholds_and_interval_are_configurable():
    assert [alive for _, alive, _ in record_results([True, False], failures=1)] == [True, False]
    assert record_results([True], interval=0.5)[-1][2] == 0.5
    assert record_results([False], interval=0.5)[-1][2] == 0.5


def test_several_successes_can_be_required():
    outcomes = [True, False, True, True, False, False, True, True]
    alive = [False, False, False, True, True, False, False, True]
    assert [alive for _, alive, _ in record_results(outcomes, successes=2)] == alive


def record_results_after_restart(outcomes, seconds=30.0):
    health_state = HealthState()
    health_state.record_result(healthy=True)
    health_state.expect_restart(seconds)
    assert health_state.alive is False
    assert health_state.next_check_delay == 1.0
    return [health_state.record_result(healthy=ok) for ok in outcomes]


def test_restarting_application_is_healthy_after_a_failure_and_a_success():
    assert record_results_after_restart([True, True, False, False, True]) == [
        False,
        False,
        False,
        False,
        True,
    ]


def test_application_that_never_exited_is_healthy_after_the_grace_period():
    assert record_results_after_restart([True, True, True], seconds=3.0) == [False, False, True]


class StopMonitorError(Exception):
    pass


async def run_monitor(outcomes, *, timeout=TIMEOUT):
    """Run a monitor with the given check results, and return its health changes and sleep durations."""
    changes, pauses = [], []
    left = iter(outcomes)

    async def check():
        outcome = next(left)
        if outcome == "hangs":
            await asyncio.Event().wait()
        return outcome

    async def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == len(outcomes):
            raise StopMonitorError

    target = health_checks.HealthCheckTarget(check, ("ref",), "a check")
    with pytest.raises(StopMonitorError):
        await health_checks.HealthMonitor(
            target, HealthState(), lambda refs, alive: changes.append((refs, alive)), timeout=timeout
        ).monitor_health(sleep)
    return changes, pauses


async def test_monitor_reports_each_change_with_its_entries():
    changes, pauses = await run_monitor(["refused", "", "refused", "refused", ""])
    assert changes == [(("ref",), True), (("ref",), False), (("ref",), True)]
    assert pauses == [1.0, 5.0, 1.0, 1.0, 5.0]


async def test_waiting_for_the_application_is_logged_once():
    with structlog.testing.capture_logs() as logs:
        await run_monitor(["refused", "refused", "", "refused", "refused"])
    assert [(entry["event"], entry.get("reason")) for entry in logs] == [
        ("waiting_for_application", "refused"),
        ("application_up", None),
        ("application_down", "refused"),
    ]


@pytest.mark.slow
async def test_restarting_application_is_unhealthy_and_checked_immediately():
    """The next regular check is due in an hour, and would miss a quick restart."""
    changes, checks = [], asyncio.Queue()
    outcomes = iter(["", "refused", ""])

    async def check():
        checks.put_nowait(None)
        return next(outcomes, "")

    watch = health_checks.HealthMonitor(
        health_checks.HealthCheckTarget(check, ("ref",), "a check"),
        HealthState(interval=3600.0),
        lambda _, alive: changes.append(alive),
        timeout=TIMEOUT,
    )
    running = asyncio.create_task(watch.monitor_health())
    await checks.get()
    await asyncio.sleep(0)
    watch.mark_restarting(30.0)
    assert changes == [True, False]
    await checks.get()
    await checks.get()
    await asyncio.sleep(0)
    running.cancel()
    assert changes == [True, False, True]


async def test_hanging_check_fails():
    changes, _ = await run_monitor(["", "hangs", "hangs"], timeout=0.01)
    assert changes == [(("ref",), True), (("ref",), False)]


async def test_raising_check_fails():
    def check():
        raise ValueError("unheard of")

    ended = asyncio.Event()
    health_state = HealthState(failures=1)
    health_state.record_result(healthy=True)

    async def sleep(_):
        ended.set()
        await asyncio.Event().wait()

    changes = []
    target = health_checks.HealthCheckTarget(check, ("ref",), "a check")
    watch = asyncio.create_task(
        health_checks.HealthMonitor(
            target, health_state, lambda _, alive: changes.append(alive), timeout=TIMEOUT
        ).monitor_health(sleep)
    )
    await ended.wait()
    watch.cancel()
    assert changes == [False]


async def test_tcp_check_succeeds_if_the_port_accepts(free_port):
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        assert await check_tcp_health("127.0.0.1", port) == ""
    assert await check_tcp_health("127.0.0.1", free_port()) != ""


@pytest.fixture
async def application():
    statuses = {"/ok": 200, "/moved": 302, "/missing": 404, "/broken": 500}

    async def answer(request):
        status = statuses[request.path]
        return web.Response(status=status, headers={"Location": "/broken"} if status == 302 else {})

    app = web.Application()
    app.router.add_get("/{path}", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield runner.addresses[0][1]
    await runner.cleanup()


@pytest.mark.parametrize(
    ("path", "expected"), [("/ok", ""), ("/moved", ""), ("/missing", "status 404"), ("/broken", "status 500")]
)
async def test_http_check_accepts_200_to_399_without_following_redirects(application, path, expected):
    assert await check_http_health("127.0.0.1", application, path) == expected


async def test_http_check_fails_without_a_listener(free_port):
    assert await check_http_health("127.0.0.1", free_port(), "/") != ""


@pytest.mark.parametrize(
    ("response", "fault"),
    [(b"", "closed"), (b"SSH-2.0\r\n", "not HTTP"), (b"x" * 70_000, "limit"), (b"HTTP/1.1 200", "")],
)
async def test_http_check_reports_a_non_http_response(response, fault):
    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        found = await check_http_health("127.0.0.1", server.sockets[0].getsockname()[1], "/")
    assert fault in found
    assert bool(fault) is bool(found)


def targets(**fields):
    settings = SidecarSettings(registry=("r",), service="orders", **fields)
    entries = settings.make_entries(ip=settings.ip, host="h")
    return [
        (t.description, [ref.port for ref in t.refs])
        for t in health_checks.list_check_targets(settings, entries)
    ]


def test_tcp_checks_each_port_at_the_registered_address():
    assert targets(ports="a=80,b=81", ip="10.0.0.1", health_check="tcp") == [
        ("tcp 10.0.0.1 port 80", [80]),
        ("tcp 10.0.0.1 port 81", [81]),
    ]


def test_http_check_of_the_port_named_http_applies_to_all_ports():
    assert targets(ports="grpc=81,http=80", ip="10.0.0.1", health_check="http:/ready") == [
        ("http://10.0.0.1:80/ready", [81, 80])
    ]


def test_http_check_falls_back_to_the_first_port():
    assert targets(ports="81", ip="fd00::1", health_check="http:/ready") == [
        ("http://[fd00::1]:81/ready", [81])
    ]


def test_check_none_always_passes():
    assert targets(ports="a=80,b=81", ip="10.0.0.1", health_check="none") == [("none", [80, 81])]


async def check_pod(port, health_check="tcp"):
    settings = SidecarSettings(registry=("r",), service="orders", ports=str(port), health_check=health_check)
    (target,) = health_checks.list_check_targets(settings, settings.make_entries(ip="127.0.0.2", host="h"))
    return await target.check()


@requires_proc
@pytest.mark.parametrize("health_check", ["tcp", "http:/ready"])
async def test_a_port_that_nothing_uses_is_reported_as_closed(free_port, health_check):
    port = free_port()
    assert await check_pod(port, health_check) == f"nothing is listening on port {port}"


@requires_proc
@pytest.mark.parametrize(
    ("host", "kind", "failure"),
    [
        pytest.param("127.0.0.2", socket.SOCK_STREAM, "", id="pod address"),
        pytest.param("127.0.0.1", socket.SOCK_STREAM, "Connection refused", id="behind a mesh proxy"),
        pytest.param("127.0.0.2", socket.SOCK_DGRAM, "Connection refused", id="UDP"),
    ],
)
async def test_a_port_that_callers_may_reach_is_not_reported_as_closed(free_port, host, kind, failure):
    port = free_port()
    with socket.socket(type=kind) as server:
        server.bind((host, port))
        if kind == socket.SOCK_STREAM:
            server.listen()
        assert await check_pod(port) == failure


@requires_self_connections
async def test_tcp_self_connection_fails_the_check(free_port, monkeypatch):
    connect = asyncio.open_connection

    async def connect_to_self(ip, port):
        sock = socket.socket()
        sock.setblocking(False)
        sock.bind((ip, port))
        await asyncio.get_running_loop().sock_connect(sock, (ip, port))
        return await connect(sock=sock)

    monkeypatch.setattr(asyncio, "open_connection", connect_to_self)
    assert await check_tcp_health("127.0.0.1", free_port()) == "nothing is listening on this port"


async def test_file_descriptor_exhaustion_leaves_the_application_healthy(application):
    """A burst of proxied requests can exhaust the sidecar's file descriptors."""
    changes = []
    target = health_checks.HealthCheckTarget(
        lambda: check_http_health("127.0.0.1", application, "/ok"), (), "http"
    )
    monitor = health_checks.HealthMonitor(
        target, HealthState(), lambda _, alive: changes.append(alive), timeout=TIMEOUT
    )
    rounds = 0

    async def sleep(_):
        nonlocal rounds
        rounds += 1
        if rounds == 1:
            stack.enter_context(no_descriptors())
        elif rounds == 5:
            raise asyncio.CancelledError

    stopped = pytest.raises(asyncio.CancelledError)
    with contextlib.ExitStack() as stack, structlog.testing.capture_logs() as logs, stopped:
        await monitor.monitor_health(sleep)
    assert changes == [True]
    assert [line["event"] for line in logs] == ["application_up", "application_not_checked"]


async def test_sidecar_stall_does_not_count_toward_the_check_timeout():
    """CPU throttling can cause such stalls."""

    async def check():
        time.sleep(0.2)
        for _ in range(5):
            await asyncio.sleep(0)
        return ""

    async def sleep(_):
        raise asyncio.CancelledError

    changes = []
    monitor = health_checks.HealthMonitor(
        health_checks.HealthCheckTarget(check, (), "late"),
        HealthState(),
        lambda _, up: changes.append(up),
        timeout=0.1,
    )
    with pytest.raises(asyncio.CancelledError):
        await monitor.monitor_health(sleep)
    assert changes == [True]

"""Tests for notifying the application that its configuration files have changed."""

import asyncio
import contextlib
import os
import signal
import socket
import struct
from pathlib import Path

import pytest
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT

from rollbook_common.configs.mount_options import parse_reload_target
from rollbook_sidecar.configs import reload
from rollbook_sidecar.configs.core.signal_targets import Process
from rollbook_sidecar.configs.process_table import ProcessTable
from rollbook_sidecar.configs.reload import (
    ApplicationReloader,
    Change,
    NotReadyError,
    ReloadError,
    make_reload_function,
)


def target(text):
    return parse_reload_target(text, "--configs-reload", allows_pid_file=True)


@contextlib.asynccontextmanager
async def application(answer, port=0):
    """Run an HTTP server with a fixed response, and yield its port and the list of received requests."""
    requests = []

    async def handle(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", port) as server:
        yield server.sockets[0].getsockname()[1], requests


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
async def test_http_reload_sends_a_post_request(host, tmp_path):
    async with application(b"HTTP/1.1 204 No Content\r\n\r\n") as (port, requests):
        await make_reload_function(target(f"http://{host}:{port}/actuator/refresh?x=1"), tmp_path)(Change())
    head = requests[0].decode().splitlines()
    assert head[0] == "POST /actuator/refresh?x=1 HTTP/1.1"
    assert f"Host: {host}:{port}" in head
    assert "Content-Length: 0" in head


@pytest.mark.parametrize(
    ("answer", "reason"),
    [(b"HTTP/1.1 404 Not Found\r\n\r\n", "status 404"), (b"hello\r\n", "not HTTP"), (b"", "closed")],
)
async def test_error_or_invalid_response_fails_the_reload(answer, reason, tmp_path):
    async with application(answer) as (port, _):
        with pytest.raises(ReloadError, match=reason):
            await make_reload_function(target(f"http://localhost:{port}/"), tmp_path)(Change())


async def test_connection_reset_after_the_response_is_not_a_failure(tmp_path):
    async def handle(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.sleep(0.05)
        linger = struct.pack("ii", 1, 0)  # closing resets the connection
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        await make_reload_function(target(f"http://localhost:{port}/"), tmp_path)(Change())


async def test_reload_is_retried_until_it_succeeds(monkeypatch):
    monkeypatch.setattr(reload, "MIN_RETRY_DELAY", 0.001)
    results = [ReloadError("status 500"), ConnectionRefusedError("refused"), None, None]
    done = asyncio.Queue()

    async def reload_application(change):
        result = results.pop(0)
        if result is not None:
            raise result
        change.notified.add("application")

    reloader = ApplicationReloader(reload_application, lambda: done.put_nowait(len(results)))
    running = asyncio.create_task(reloader.run())
    async with asyncio.timeout(TIMEOUT):
        for left in (1, 0):
            reloader.request_reload()
            assert await done.get() == left
    assert (reloader.state, reloader.success_count, reloader.failure_count) == ("done", 2, 2)
    assert reloader.last_error == ""
    running.cancel()


async def test_change_during_a_reload_triggers_another_reload():
    started, go_on, done = asyncio.Queue(), asyncio.Queue(), asyncio.Event()

    async def reload_application(change):
        started.put_nowait(None)
        await go_on.get()
        change.notified.add("application")

    reloader = ApplicationReloader(reload_application, done.set)
    running = asyncio.create_task(reloader.run())
    async with asyncio.timeout(TIMEOUT):
        reloader.request_reload()
        await started.get()
        reloader.request_reload()
        go_on.put_nowait(None)
        await started.get()
        assert not done.is_set()
        go_on.put_nowait(None)
        await done.wait()
    assert reloader.success_count == 2
    running.cancel()


async def test_a_closed_port_is_pending_at_first_and_then_a_failure(tmp_path, monkeypatch):
    now = 0.0
    monkeypatch.setattr(reload, "get_uptime", lambda: Change().time + now)
    monkeypatch.setattr(reload, "POLL_INTERVAL", 0.001)
    monkeypatch.setattr(reload, "MIN_RETRY_DELAY", 0.001)
    port = free_port()
    send = make_reload_function(target(f"http://127.0.0.1:{port}/"), tmp_path)
    attempts, reports = asyncio.Queue(), asyncio.Queue()

    async def reload_application(change):
        attempts.put_nowait(None)
        await send(change)

    reloader = ApplicationReloader(reload_application, lambda: None)
    reloader.listeners.append(lambda: reports.put_nowait((reloader.state, reloader.last_error)))
    running = asyncio.create_task(reloader.run())
    async with asyncio.timeout(TIMEOUT):
        reloader.request_reload()
        for _ in range(3):
            await attempts.get()
        assert (reports.get_nowait(), reports.empty(), reloader.failure_count) == (("due", ""), True, 0)
        now = reload.LISTEN_TIMEOUT
        assert f"nothing is listening on 127.0.0.1:{port}" in (await reports.get())[1]
        async with application(b"HTTP/1.1 204 No Content\r\n\r\n", port=port) as (_, requests):
            while await reports.get() != ("done", ""):
                pass
    assert (len(requests), reloader.success_count) == (1, 1)
    running.cancel()


@pytest.mark.parametrize("content", [None, "", "4194305"], ids=["missing", "empty", "exited"])
@pytest.mark.parametrize("proc", ["/proc", "/nowhere"])
async def test_a_pid_file_without_a_running_process_is_waited_for(content, proc, tmp_path, monkeypatch):
    monkeypatch.setattr(reload, "PROCESS_DIRECTORY", Path(proc))
    if content is not None:
        (tmp_path / "pid").write_text(content)
    with pytest.raises(NotReadyError, match="start the application"):
        await make_reload_function(target(f"signal:HUP:{tmp_path}/pid"), tmp_path)(Change())


@pytest.mark.parametrize("content", [b"x", b"1", b"0", b"-1", b"\xff"])
async def test_an_invalid_pid_file_is_a_failure(content, tmp_path):
    (tmp_path / "pid").write_bytes(content)
    with pytest.raises(ReloadError, match=r"process ID|greater than 1"):
        await make_reload_function(target(f"signal:HUP:{tmp_path}/pid"), tmp_path)(Change())


def make_process(proc, pid, *, parent=0, start=0, container=0, device="0:9", name="app"):
    """Create a fake ``/proc`` entry for a process."""
    directory = proc / str(pid)
    directory.mkdir()
    fields = ["S", parent, *[0] * 17, start, 0]
    (directory / "stat").write_text(f"{pid} ({name}) {' '.join(map(str, fields))}\n")
    (directory / "cmdline").write_text(name)
    (directory / "status").write_text("SigBlk:\t0\nSigCgt:\t1\n")
    (directory / "mountinfo").write_text(
        f"{container}1 28 0:21 / /proc rw - proc proc rw\n"
        f"{container}2 28 {device} / /config ro - tmpfs tmpfs rw\n"
    )


def test_signal_goes_to_the_main_process_of_each_container_with_the_files(tmp_path):
    proc, configs = tmp_path / "proc", tmp_path / "configs"
    proc.mkdir()
    configs.mkdir()
    device = configs.stat().st_dev
    volume = {"device": f"{os.major(device)}:{os.minor(device)}"}
    make_process(proc, 1, container=1, **volume)
    make_process(proc, 7, container=2, **volume)
    make_process(proc, 20, start=50, container=3, name="a) S 1 (b", **volume)
    make_process(proc, 21, start=60, parent=20, container=3, **volume)
    make_process(proc, 9, start=900, container=3, **volume)  # kubectl exec, after PID wraparound
    make_process(proc, 30, container=4)
    (proc / "self").symlink_to("7")
    (proc / "40").mkdir()  # a process that has just exited
    (main,) = ProcessTable(proc).find_main_processes(configs)
    assert (main.pid, [child.pid for child in main.children]) == (20, [21])


async def test_nothing_is_signaled_outside_a_pod(tmp_path):
    with pytest.raises(ReloadError, match="is not a pod volume"):
        await make_reload_function(target("signal:HUP"), tmp_path)(Change())


async def test_error_suggests_share_process_namespace_if_no_process_is_visible(tmp_path, monkeypatch):
    monkeypatch.setattr("pathlib.Path.is_mount", lambda _: True)
    monkeypatch.setattr(ProcessTable, "find_main_processes", lambda *_: [])
    monkeypatch.setattr(reload, "ProcessTable", lambda: ProcessTable(tmp_path))
    with pytest.raises(ReloadError, match="shareProcessNamespace"):
        await make_reload_function(target("signal:HUP"), tmp_path)(Change())


async def test_a_container_that_cannot_be_signaled_does_not_affect_the_others(tmp_path, monkeypatch):
    handled = frozenset({signal.SIGHUP})
    containers = [
        Process(pid=10, name="root-owned", start=-100, handled=handled),
        Process(pid=11, name="unprepared", start=-100, handled=frozenset()),
        Process(pid=12, name="app", start=-100, handled=handled),
    ]
    signaled = []

    def kill(pid, _):
        if pid == 10:
            raise PermissionError
        signaled.append(pid)

    monkeypatch.setattr(reload, "_find_applications", lambda *_: containers)
    monkeypatch.setattr(os, "kill", kill)
    change = Change()
    for _ in range(3):
        with pytest.raises(ReloadError, match="different user"):
            await make_reload_function(target("signal:HUP"), tmp_path)(change)
    assert signaled == [12]

"""A registry process exits when one of its essential background tasks fails."""

import asyncio
import gc
import signal
import socket
import sys

import pytest
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess
from tests.support.storage.fake_etcd import serve_scripted_etcd

from rollbook_registry.runtime.essential_tasks import (
    TaskFailure,
    TaskSupervisor,
    start_essential_task,
    stop_task,
)

pytestmark = pytest.mark.slow

FLAGS = ("--auth", "none", "--http-port", "0", "--session-port", "0", "--grpc-port", "0")

BREAK_TASK = """
import asyncio, signal, sys
from rollbook_registry.app import cli

def fail(task):
    # Canceling the future that a task is waiting for raises an error inside the task.
    future = task._fut_waiter
    future.cancel() if future is not None and not future.done() else loop.call_soon(fail, task)

async def run_registry(*arguments, run=cli.run_registry):
    global loop
    loop = asyncio.get_running_loop()
    find = lambda: next(task for task in asyncio.all_tasks() if task.get_name() == NAME)
    loop.add_signal_handler(signal.SIGUSR1, lambda: fail(find()))
    return await run(*arguments)

NAME = sys.argv.pop(1)
cli.run_registry = run_registry
cli.main()
"""


async def test_only_failures_are_reported():
    async def fail():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.to_thread(int, "x"))

    reported = asyncio.Event()
    supervisor = TaskSupervisor(reported.set)
    with supervisor.supervise():
        await start_essential_task(asyncio.sleep(0), "returns")
        await stop_task(start_essential_task(asyncio.sleep(60), "is stopped"))
        assert supervisor.failure is None
        failing = start_essential_task(fail(), "fails")
    await reported.wait()
    await stop_task(failing)
    assert supervisor.failure == TaskFailure("fails", "invalid literal for int() with base 10: 'x'")


async def test_every_long_running_task_of_a_registry_is_supervised(start):
    async with serve_scripted_etcd() as (_, url):
        before = asyncio.all_tasks()
        registry = await start(nacos_grpc=True, grpc_port=0, etcd_endpoints=(url,))
        tasks = {
            task for task in asyncio.all_tasks() - before if "rollbook" in task.get_coro().cr_code.co_filename
        }
        # A task that is not supervised itself must belong to a task group or be awaited by its parent.
        assert [task.get_name() for task in tasks if not task._callbacks] == []
        assert {"connection timeouts", "configuration clean-up", "etcd", "gRPC port"} <= {
            task.get_name() for task in tasks
        }
        await registry.server._stack.aclose()
        assert registry.server.supervisor.failure is None


@pytest.mark.parametrize(
    "task",
    [
        "connection timeouts",
        "commits",
        *(
            pytest.param(name, marks=pytest.mark.thorough)
            for name in (
                "snapshots", "checks", "session checks", "configuration clean-up", "reserved time",
                "Nacos overrides", "Nacos gRPC", "gRPC port", "copy", "confirmations", "event loop monitor",
            )
        ),
    ],
)  # fmt: skip
async def test_process_exits_when_a_task_fails(tmp_path, task):
    async with (
        serve_scripted_etcd() as (_, url),
        LoggedProcess(
            sys.executable, "-c", BREAK_TASK, task, *FLAGS,
            "--data-dir", str(tmp_path), "--etcd-endpoints", url,
        ) as registry,
    ):  # fmt: skip
        await registry.wait_for_log_event("serving")
        registry.process.send_signal(signal.SIGUSR1)
        assert (await registry.wait_for_log_event("registry_stopped"))["task"] == task
        assert await registry.process.wait() == 1


async def test_stopping_a_failed_task_discards_its_error(caplog):
    async def fail():
        raise OSError

    task = asyncio.create_task(fail())
    await asyncio.wait([task])
    await stop_task(task)
    await stop_task(None)
    del task
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_replica_exits_if_its_grpc_port_is_taken(tmp_path):
    (tmp_path / "secret").write_text("a secret of all replicas\n")
    session_port = free_port()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        async with LoggedProcess(
            sys.executable, "-c", "from rollbook_registry.app.cli import main; main()", *FLAGS,
            "--data-dir", str(tmp_path), "--grpc-port", str(taken.getsockname()[1]),
            "--session-port", str(session_port), "--peers", f"0=127.0.0.1:{session_port}", "--ordinal", "0",
            "--peer-secret-file", str(tmp_path / "secret"),
        ) as registry:  # fmt: skip
            assert "--grpc-port" in (await registry.wait_for_log_event("registry_stopped"))["error"]
            assert await registry.process.wait() == 1

"""Tests for choosing which processes receive the reload signal, using real processes."""

import asyncio
import contextlib
import os
import signal
import sys

import pytest
from tests.support.platforms.markers import requires_proc
from tests.support.timeouts import TIMEOUT

from rollbook_common.configs.mount_options import ReloadTarget
from rollbook_sidecar.configs import reload
from rollbook_sidecar.configs.core.signal_targets import STARTUP_TIME
from rollbook_sidecar.configs.process_table import get_uptime
from rollbook_sidecar.configs.reload import Change, NotReadyError, send_signal

pytestmark = requires_proc

PRELUDE = """
import ctypes, os, signal, sys, threading, time
def say(word): os.write(1, word.encode() + b"\\n")
def handle(): signal.signal(signal.SIGHUP, lambda *_: say("reloaded"))
def block(): signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
"""
IDLE = "\nsay('ready')\nwhile True: time.sleep(0.01)"
APP = '"$PYTHON" -ISc "$PROGRAM"'
LOOP = "echo ready; while :; do sleep 0.05; done"

WRAPPERS = {
    "none": f"exec {APP}",
    "shell": f"true; {APP}; exit",
    "exit trap": f"trap 'echo exited' EXIT; {APP}; exit",
    "cleanup trap": f"trap 'exit 1' HUP TERM; {APP} <&0 & wait",
    "nested": f"exec timeout --foreground 100 sh -c '{APP} | cat'",
    "launcher": f"""exec "$PYTHON" -ISc 'import os, sys; os.system(sys.argv[1])' '{APP}'""",
}


class ShellApplication:
    """A Bash script in its own process group, with a PID file."""

    def __init__(self, directory):
        self.pid_file = directory / "pid"
        self.process = None

    async def start(self, script, program=""):
        self.process = await asyncio.create_subprocess_exec(
            *("bash", "-c", script),
            env=os.environ | {"PYTHON": sys.executable, "PROGRAM": PRELUDE + program},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,
            # A test run under nohup would pass on its ignored SIGHUP, which a shell cannot trap.
            preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),
        )
        self.pid_file.write_text(f"{self.process.pid}\n")
        await self.expect_output("ready")

    async def expect_output(self, word):
        async with asyncio.timeout(TIMEOUT):
            assert await self.process.stdout.readline() == f"{word}\n".encode()

    def signal(self, change, name="HUP"):
        send_signal(ReloadTarget(signal=name, pid_file=str(self.pid_file)), self.pid_file.parent, change)

    async def reloads_once(self, change):
        async with asyncio.timeout(TIMEOUT):
            while not change.finished:
                with contextlib.suppress(NotReadyError):
                    self.signal(change)
                await asyncio.sleep(0.01)
        await self.expect_output("reloaded")
        assert len(change.notified) == 1
        assert self.process.returncode is None


@pytest.fixture
async def application(tmp_path):
    made = ShellApplication(tmp_path)
    yield made
    os.killpg(made.process.pid, signal.SIGKILL)
    made.process.stdin.close()
    await made.process.communicate()


@pytest.fixture
def end_startup(monkeypatch):
    """Return a function that makes every process look as if it had been running for a while."""
    return lambda: monkeypatch.setattr(reload, "get_uptime", lambda: get_uptime() + STARTUP_TIME)


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", WRAPPERS.values(), ids=WRAPPERS)
async def test_the_signal_is_delayed_until_a_wrapped_program_installs_its_handler(
    application, wrapper, end_startup
):
    await application.start(wrapper, "say('ready'); input(); handle()" + IDLE)
    change = Change()
    with pytest.raises(NotReadyError, match="is starting"):
        application.signal(change)
    end_startup()
    with pytest.raises(NotReadyError, match=r"SIGHUP was not sent.*has no handler"):
        application.signal(change)
    assert not change.notified
    application.process.stdin.write(b"\n")
    await application.expect_output("ready")
    await application.reloads_once(change)


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        "handle()\nif not os.fork(): signal.signal(signal.SIGHUP, lambda *_: say('worker')); time.sleep(100)",
        "block(); threading.Thread(target=lambda: signal.sigwait([1]) and say('reloaded')).start()",
        (
            "block(); fd = ctypes.CDLL(None).signalfd(-1, (ctypes.c_ulong * 16)(1), 0)\n"
            "say('ready'); os.read(fd, 128); say('reloaded')"
        ),
    ],
    ids=["master with a worker", "sigwait", "signalfd"],
)
async def test_each_way_of_handling_the_signal_is_recognized(application, program):
    await application.start(WRAPPERS["shell"], program + IDLE)
    await application.reloads_once(Change())


async def test_a_script_that_traps_the_signal_is_an_application(application):
    await application.start(f"trap 'echo reloaded' HUP; {LOOP}")
    await application.reloads_once(Change())


async def test_a_trap_that_forwards_the_signal_waits_for_the_handler(application):
    script = f"trap 'echo rendered; kill -HUP $!' HUP; {APP} <&0 & while :; do wait; done"
    await application.start(script, "say('ready'); input(); handle()" + IDLE)
    change = Change()
    with pytest.raises(NotReadyError, match="is starting"):
        application.signal(change)
    assert not change.notified
    application.process.stdin.write(b"\n")
    await application.expect_output("ready")
    application.signal(change)
    await application.expect_output("rendered")
    await application.expect_output("reloaded")


async def test_a_shell_trap_runs_even_if_the_child_process_has_no_signal_handler(application, end_startup):
    await application.start(f"trap 'echo reloaded' HUP; {APP} & while :; do wait; done", IDLE)
    end_startup()
    await application.reloads_once(Change())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "program", "name"),
    [
        (f"exec {APP}", "signal.signal(signal.SIGHUP, signal.SIG_IGN)" + IDLE, "HUP"),
        (f"exec {APP}", "block()" + IDLE, "HUP"),
        (f"exec {APP}", "say('ready'); signal.sigwait([signal.SIGTERM])", "HUP"),
        (f"trap 'echo exited' EXIT; {LOOP}", "", "HUP"),
        (f"exec sh -c '{LOOP}'", "", "INT"),
    ],
    ids=["ignored", "only blocked", "waits for another signal", "exit trap", "shell's own handler"],
)
async def test_a_process_without_a_real_handler_is_not_signaled(
    application, end_startup, script, program, name
):
    await application.start(script, program)
    end_startup()
    with pytest.raises(NotReadyError, match="has no handler"):
        application.signal(Change(), name)


async def test_a_runtime_with_default_handlers_gets_time_to_replace_them(application, end_startup):
    await application.start(f"exec {APP}", "handle(); signal.signal(signal.SIGILL, print)" + IDLE)
    change = Change()
    with pytest.raises(NotReadyError, match="is starting"):
        application.signal(change)
    assert not change.notified
    end_startup()
    await application.reloads_once(change)


async def test_a_program_that_started_after_the_change_is_skipped(application):
    await application.start(f"echo ready; read; sleep 0.05; {APP}; exit", "handle()" + IDLE)
    change = Change()
    application.process.stdin.write(b"\n")
    await application.expect_output("ready")
    application.signal(change)
    assert not change.notified


async def test_a_daemon_that_forked_after_the_change_is_signaled(application):
    program = "say('ready'); input(); time.sleep(0.05)\nif os.fork(): os.wait()\nhandle()\n"
    program += f"with open({str(application.pid_file)!r}, 'w') as file: file.write(str(os.getpid()))"
    await application.start(f"exec {APP}", program + IDLE)
    change = Change()
    application.process.stdin.write(b"\n")
    await application.expect_output("ready")
    await application.reloads_once(change)


async def test_a_process_that_reused_the_pid_is_not_signaled(application):
    await application.start(f"exec {APP}", "handle()" + IDLE)
    written_at = application.pid_file.stat().st_mtime - 60
    os.utime(application.pid_file, (written_at, written_at))
    with pytest.raises(NotReadyError, match="is stale"):
        application.signal(Change())

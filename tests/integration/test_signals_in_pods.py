"""The sidecar signals the right process in a pod with a shared process namespace.

The pod is built from real Linux namespaces, so the test needs root.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT

pytestmark = pytest.mark.privileged

APPLICATION = """
import signal, sys
signal.signal(signal.SIGHUP, lambda *_: print("reloaded", flush=True))
print("ready", flush=True)
while True:
    signal.pause()
"""

SIDECAR = """
import sys
from pathlib import Path
from rollbook_common.configs.mount_options import ReloadTarget
from rollbook_sidecar.configs.reload import Change, send_signal
send_signal(ReloadTarget(signal="HUP"), Path(sys.argv[1]), Change())
"""


class Pod:
    """Containers that have separate mount namespaces, but share a PID namespace and a tmpfs volume."""

    def __init__(self, stack, volume):
        self._stack = stack
        self.volume = volume
        self._pause = 0

    async def start(self):
        script = f"mount -t tmpfs volume {self.volume} && echo ready && exec sleep infinity"
        process = await self._spawn(
            "unshare", "--pid", "--mount", "--fork", "--mount-proc", "sh", "-c", script
        )
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        self._pause = int(children.read_text())

    def end(self):
        """Kill the pod's init process, which terminates every other process in the pod."""
        os.kill(self._pause, signal.SIGKILL)

    async def start_container(self, *command, before="true"):
        """Start a container's main process, and wait until it prints ``ready``."""
        return await self._spawn(*self._enter(self._pause), "unshare", "--mount", *_shell(before, command))

    async def execute(self, container, *command):
        """Start another process in a container, as ``kubectl exec`` does."""
        (pid,) = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text().split()
        return await self._spawn(*self._enter(int(pid)), *_shell("true", command))

    @staticmethod
    def _enter(pid):
        return "nsenter", "--target", str(pid), "--pid", "--mount"

    async def _spawn(self, *command):
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        self._stack.push_async_callback(_end, process)
        async with asyncio.timeout(TIMEOUT):
            assert await process.stdout.readline() == b"ready\n"
        return process


def _shell(before, command):
    return "sh", "-c", f'{before}; exec "$@"', "sh", *command


async def _end(process):
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    await process.wait()


@pytest.fixture
async def pod(tmp_path):
    if os.geteuid() != 0 or not (shutil.which("unshare") and shutil.which("nsenter")):
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail("tests must not be skipped in CI: requires root, unshare and nsenter", pytrace=False)
        pytest.skip("requires root, unshare and nsenter")
    (tmp_path / "volume").mkdir()
    async with contextlib.AsyncExitStack() as stack:
        made = Pod(stack, tmp_path / "volume")
        await made.start()
        try:
            yield made
        finally:
            made.end()


@pytest.mark.parametrize("wrapper", [(), ("sh", "-c", '"$@"; exit', "sh")], ids=["direct", "wrapped"])
async def test_only_the_main_process_of_the_application_gets_the_signal(pod, wrapper):
    application = await pod.start_container(*wrapper, sys.executable, "-c", APPLICATION)
    other = await pod.start_container("sh", "-c", "echo ready; sleep 1000", before=f"umount {pod.volume}")
    shell = await pod.execute(application, "sh", "-c", "echo ready; sleep 1000")
    sidecar = await pod.start_container(
        *("sh", "-c", 'echo ready; exec "$@"', "sh"), sys.executable, "-c", SIDECAR, str(pod.volume)
    )
    async with asyncio.timeout(TIMEOUT):
        assert await sidecar.wait() == 0
        assert await application.stdout.readline() == b"reloaded\n"
    # An unhandled SIGHUP would have terminated these processes.
    assert [process.returncode for process in (application, other, shell)] == [None] * 3

"""A real application receives its reloads while a real sidecar and registry are killed and restarted."""

import asyncio
import contextlib
import shutil
import sys

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import Sidecar, until
from tests.support.network.ports import free_port
from tests.support.platforms.markers import requires_proc
from tests.support.programs.processes import RegistryProcess
from tests.support.timeouts import LONG_TIMEOUT

pytestmark = requires_proc

APPLICATION = """
import os, signal, sys
def load(*_): os.write(1, open(sys.argv[1], "rb").read() + b"\\n")
load()
input()
signal.signal(signal.SIGHUP, load)
while True: signal.pause()
"""


@pytest.mark.slow
@pytest.mark.thorough
async def test_the_application_follows_changes_across_restarts(tmp_path):
    http_port, session_port = free_port(), free_port()
    file, pid_file = tmp_path / "configs/app.yaml", tmp_path / "pid"
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(LONG_TIMEOUT):
        http = await stack.enter_async_context(aiohttp.ClientSession())

        async def start_registry():
            ports = ("--http-port", str(http_port), "--session-port", str(session_port))
            return await stack.enter_async_context(RegistryProcess(tmp_path / "registry", *ports))

        async def start_sidecar():
            files = {"CONFIGS": file.name, "CONFIGS_DIR": str(file.parent)}
            sidecar = Sidecar(
                f"127.0.0.1:{session_port}", http, CONFIGS_RELOAD=f"signal:HUP:{pid_file}", **files
            )
            return await stack.enter_async_context(sidecar)

        async def kill(part):
            part.process.kill()
            await part.process.wait()

        async def publish(content):
            async with http.put(f"{registry.url}/configs/{file.name}", data=content) as response:
                assert response.ok

        async def read_file():
            return file.read_bytes()

        registry, sidecar = await start_registry(), await start_sidecar()
        await publish(b"1")
        await sidecar.wait_for_log_event("config_files_written")
        pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
        application = await asyncio.create_subprocess_exec(sys.executable, "-c", APPLICATION, file, **pipes)
        stack.push_async_callback(application.communicate, b"\n")
        stack.callback(application.kill)
        pid_file.write_text(str(application.pid))
        assert await application.stdout.readline() == b"1\n"

        # The sidecar is killed between writing and signaling, and returns while the registry is down.
        await publish(b"2")
        await until(read_file, lambda content: content == b"2", "the file is written")
        await kill(sidecar)
        assert not sidecar.find_log_events("application_reloaded")
        await kill(registry)
        application.stdin.write(b"\n")
        sidecar = await start_sidecar()
        assert await application.stdout.readline() == b"2\n"

        # The registry returns without its data, so version numbers start again, while the sidecar is down.
        await until(lambda: asyncio.to_thread((file.parent / "..reload").exists), lambda due: not due, "done")
        await kill(sidecar)
        shutil.rmtree(tmp_path / "registry", ignore_errors=True)
        registry = await start_registry()
        await publish(b"3")
        await start_sidecar()
        assert await application.stdout.readline() == b"3\n"

"""The guard delays SIGTERM while the sidecar of a Nacos client's pod is down, and otherwise stays idle."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from types import SimpleNamespace

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, make_unscheduled_pod
from tests.support.registry.servers import until

from rollbook_common.kubernetes.config_mounts import GUARD_CONTAINER, find_missing_configs
from rollbook_common.kubernetes.drain_guard_program import SHARING_ADDRESS
from rollbook_operator.core.nacos_pods import find_setup_problems
from rollbook_operator.webhook.core.drain_guard import GUARD_PROGRAM
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies
from rollbook_sidecar.api.kubelet_hooks import HookApi
from rollbook_sidecar.api.listeners import serve_hooks
from rollbook_sidecar.api.shared_hooks import receive_shared_hooks

NACOS = {"rollbook.io/nacos-client": "other"}


def admit(annotations, policies=ResourcePolicies(), **fields):  # noqa: B008
    pod = make_unscheduled_pod(make_pod, annotations=annotations, **fields)
    return apply(pod, inject_sidecar(pod, SETTINGS, "secret", policies=policies).patch)


def test_the_guard_runs_as_the_same_user_as_the_sidecar_and_receives_no_application_settings():
    pod = admit(NACOS | {"rollbook.io/configs": "app.yaml", "rollbook.io/xds": "true"})
    sidecar, guard = pod["spec"]["initContainers"]
    assert (guard["name"], guard["securityContext"]) == (GUARD_CONTAINER, sidecar["securityContext"])
    assert guard["command"][-2:] == ["8850", "12"]
    assert pod["metadata"]["labels"]["rollbook.io/nacos-pod"] == "true"
    assert inject_sidecar(pod, SETTINGS, "another").patch == []
    assert find_missing_configs(pod) == ""


def test_other_pods_have_no_guard():
    pod = admit({"rollbook.io/register": "true"})
    assert len(pod["spec"]["initContainers"]) == 1
    assert "rollbook.io/nacos-pod" not in pod["metadata"]["labels"]


def test_a_pod_whose_quota_has_room_for_only_the_sidecar_is_reported():
    hard = {"requests.memory": "150Mi"}
    quota = {"metadata": {"name": "tight"}, "spec": {"hard": hard}, "status": {"hard": hard, "used": {}}}
    app = {"name": "app", "readinessProbe": {"exec": {}}, "resources": {"requests": {"memory": "100Mi"}}}
    pod = admit(NACOS, ResourcePolicies(quotas=(quota,)), spec__containers=[app])
    assert len(pod["spec"]["initContainers"]) == 1
    assert [reason for reason, _ in find_setup_problems(pod)] == ["IncompleteDrain"]


class Guarded:
    """The guard's process, and a sidecar that responds with ``response`` or dies without responding."""

    response = b"sidecar"

    async def start_sidecar(self, port):
        async def handle(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(self.response)
            writer.close()

        self.sidecar = await asyncio.start_server(handle, "127.0.0.1", port, reuse_port=True)
        self.port = self.sidecar.sockets[0].getsockname()[1]

    async def get(self, path, secret="secret"):
        reader, writer = await asyncio.open_connection("127.0.0.2", self.port)
        headers = f"Host: pod\r\nConnection: close\r\nX-Rollbook-Drain: {secret}\r\n"
        writer.write(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
        response = await reader.read()
        writer.close()
        return response.removeprefix(b"HTTP/1.0 ").strip().decode()


@contextlib.asynccontextmanager
async def guarded(seconds):
    scene = Guarded()
    await scene.start_sidecar(0)
    scene.guard = await asyncio.create_subprocess_exec(
        *(sys.executable, "-IS", "-c", GUARD_PROGRAM, str(scene.port), str(seconds)),
        env={"ROLLBOOK_IP": "127.0.0.2", "ROLLBOOK_DRAIN_SECRET": "secret"},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        assert await scene.guard.stdout.readline() == b"guarding the drain\n"
        yield scene
    finally:
        scene.sidecar.close()
        if scene.guard.returncode is None:
            scene.guard.send_signal(signal.SIGCONT)
            scene.guard.terminate()
            assert await scene.guard.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["is down", "dies during the drain"])
async def test_the_guard_delays_a_hook_that_the_sidecar_does_not_complete(fault):
    async with guarded(0.5) as scene:
        assert await scene.get("/drain/wait") == "sidecar"
        if fault == "is down":
            scene.sidecar.close()
        scene.response = b""
        assert await scene.get("/drain/wait", "wrong") == "503"
        started = time.monotonic()
        assert await asyncio.gather(scene.get("/drain/wait"), scene.get("/drain/wait")) == ["200"] * 2
        assert time.monotonic() - started >= 0.5


@pytest.mark.slow
async def test_the_guard_tells_the_registry_when_the_application_is_stopping():
    async with (
        guarded(600) as scene,
        await asyncio.start_server(lambda _, w: w.close(), "127.0.0.2", 0) as app,
    ):
        port = app.sockets[0].getsockname()[1]
        paths = (f"/stopping?{port},1", "/stopping?1", "/stopping?x")
        assert [await scene.get(path) for path in paths] == ["404", "404", ""]
        scene.sidecar.close()
        hook = asyncio.create_task(scene.get("/drain/wait"))
        assert b"delaying SIGTERM" in await scene.guard.stdout.readline()
        assert await scene.get(paths[0]) == "200"
        await scene.start_sidecar(scene.port)
        assert await hook == "sidecar"


@pytest.mark.slow
async def test_the_guard_reports_a_port_that_has_closed():
    async with guarded(1) as scene:
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.2", 0) as app:
            path = f"/stopping?{app.sockets[0].getsockname()[1]}"
            assert await scene.get(path) == "404"
        assert await scene.get(path) == "200"


@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP])
async def test_the_sidecar_completes_a_hook_if_the_guard_fails_during_the_drain(fault):
    started, drained = asyncio.Event(), asyncio.Event()

    async def drain():
        started.set()
        return await drained.wait()

    api = HookApi(SimpleNamespace(wait_until_drained=drain), is_serving=bool, secret="secret")
    async with guarded(600) as scene:
        scene.sidecar.close()
        server = await serve_hooks(api, host="127.0.0.1", port=scene.port, is_shared=True)
        with receive_shared_hooks(api, server):
            assert " 403 " in await scene.get("/drain/wait", "wrong")
            hook = asyncio.create_task(scene.get("/drain/wait"))
            await started.wait()
            scene.guard.send_signal(fault)
            if fault != signal.SIGSTOP:
                await scene.guard.wait()
            assert not (await asyncio.wait([hook], timeout=0.5))[0]
            drained.set()
            assert await hook == "200"
        await server.aclose()


@pytest.mark.slow
async def test_a_frozen_sidecar_does_not_keep_a_completed_hook_open():
    async with guarded(0.3) as scene:
        scene.sidecar.close()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as unread:
            unread.bind(SHARING_ADDRESS % scene.port)
            assert await scene.get("/drain/wait") == "200"


@pytest.mark.slow
async def test_the_sidecar_serves_the_hooks_that_a_frozen_guard_does_not_accept():
    def is_listener_shared():
        return any(task.get_coro().__name__ == "_accept_neglected" for task in asyncio.all_tasks())

    async def drain():
        return "drained"

    api = HookApi(SimpleNamespace(wait_until_drained=drain), is_serving=bool, secret="secret")
    async with guarded(600) as scene:
        scene.sidecar.close()
        server = await serve_hooks(api, host="127.0.0.1", port=scene.port, is_shared=True)
        with receive_shared_hooks(api, server):
            await until(is_listener_shared)
            scene.guard.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, scene.guard.pid, os.WSTOPPED)
            assert (await scene.get("/drain/wait")).endswith('"drained"')
            scene.guard.kill()
            await scene.guard.wait()
            await until(lambda: not is_listener_shared())
        await server.aclose()

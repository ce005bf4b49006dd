"""The guard delays SIGTERM while the sidecar of a Nacos client's pod is down, and otherwise stays idle."""

from __future__ import annotations

import asyncio
import sys
import time

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, make_unscheduled_pod

from rollbook_common.kubernetes.config_mounts import GUARD_CONTAINER, find_missing_configs
from rollbook_operator.core.nacos_pods import find_setup_problems
from rollbook_operator.webhook.core.drain_guard import GUARD_PROGRAM
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies
from rollbook_sidecar.transport.http_server import open_listener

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


class _Sidecar(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.transport.write(b"sidecar")
        self.transport.close()


@pytest.mark.slow
async def test_the_guard_responds_only_while_the_sidecar_is_down():
    async def call(secret):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /drain/wait HTTP/1.1\r\nX-Rollbook-Drain: %s\r\n\r\n" % secret)
        response = await reader.read()
        writer.close()
        return response

    def start_sidecar(port):
        return open_listener(_Sidecar, host="127.0.0.1", port=port, flag="", is_shared=True)

    sidecar = await start_sidecar(0)
    port = sidecar.sockets[0].getsockname()[1]
    program = GUARD_PROGRAM.replace("while True:", "print(flush=True)\nwhile True:")
    guard = await asyncio.create_subprocess_exec(
        *(sys.executable, "-IS", "-c", program, str(port), "0.5"),
        env={"ROLLBOOK_IP": "127.0.0.1", "ROLLBOOK_DRAIN_SECRET": "secret"},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        await guard.stdout.readline()
        assert {await call(b"secret") for _ in range(20)} == {b"sidecar"}
        sidecar.close()
        assert (await call(b"wrong")).startswith(b"HTTP/1.0 503")
        started = time.monotonic()
        assert await asyncio.gather(call(b"secret"), call(b"secret")) == [b"HTTP/1.0 200 OK\r\n\r\n"] * 2
        assert time.monotonic() - started >= 0.5
        async with await start_sidecar(port):
            assert await call(b"secret") == b"sidecar"
    finally:
        guard.terminate()
        assert await guard.wait() == 0

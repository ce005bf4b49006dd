"""End-to-end tests of the core workflows, in which the components under test run as processes."""

import asyncio
import os
import pty
import signal
import socket
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from tests.support.kubernetes.rollbook_processes import TIMES, pod_at, sidecar_variables, until
from tests.support.platforms.markers import requires_proc
from tests.support.programs.processes import RegistryProcess

from rollbook_cli.commands import main
from sdks import ReplicatedRegistry, RestartableRegistry, Sdk, entry

ROOT = Path(__file__).parents[2]


async def test_annotated_pod_is_discoverable_until_it_terminates(launcher, application):
    registry = await launcher.registry()
    _, create, caller = await asyncio.gather(
        launcher.operator(registry), launcher.webhook(registry), launcher.sidecar(registry)
    )
    pod = await create(pod_at("orders-1", application.port))
    launcher.kube.put(pod)
    sidecar = await launcher.sidecar(registry, **sidecar_variables(pod))
    await caller.lists("orders", {application.port: True})

    pod["metadata"]["annotations"]["rollbook.io/weight"] = "7"
    launcher.kube.put(pod)

    async def weights():
        return [i["weight"] for i in await caller.instances("orders")]

    await until(weights, lambda seen: seen == [7.0], "the weight of the live pod's annotation")

    pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    launcher.kube.put(pod)
    await caller.lists("orders", {})
    assert sidecar.process.returncode is None, (
        "the pod should be deregistered while its sidecar is still running"
    )


@pytest.mark.slow
@pytest.mark.thorough
async def test_all_components_work_under_the_restrictions_of_macos(launcher, application, monkeypatch):
    monkeypatch.setenv("SIMULATE_MACOS", "1")
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere")  # This makes the sidecars try to notify systemd.
    is_simulated = (
        "import os, socket; assert not (os.path.exists('/proc') or hasattr(socket, 'SOCK_CLOEXEC'))"
    )
    subprocess.run([sys.executable, "-c", is_simulated], check=True)
    await test_annotated_pod_is_discoverable_until_it_terminates(launcher, application)


@pytest.mark.slow
async def test_instance_expires_without_heartbeats_and_returns_when_they_resume(launcher, application):
    registry = await launcher.registry()
    sidecar = await launcher.sidecar(registry, SERVICE="orders", PORTS=str(application.port), IP="127.0.0.1")
    caller = await launcher.in_process_sidecar(registry)
    await caller.lists("orders", {application.port: True})
    sidecar.process.send_signal(signal.SIGSTOP)
    await caller.lists("orders", {application.port: False})
    await caller.lists("orders", {})
    sidecar.process.send_signal(signal.SIGCONT)
    await caller.lists("orders", {application.port: True})


@pytest.mark.slow
@pytest.mark.timeout(900)  # the first run installs the client
@pytest.mark.thorough
async def test_an_official_nacos_client_and_a_sidecar_discover_each_other(launcher, application, tmp_path):
    async with (
        RestartableRegistry(tmp_path / "registry", *TIMES) as registry,
        Sdk("python", registry.server, tmp_path / "client") as client,
    ):
        await client.subscribe("orders")
        await launcher.sidecar(registry, SERVICE="orders", PORTS=str(application.port), IP="127.0.0.1")
        await client.sees_ports("orders", application.port)
        await client.register("stock", entry(9000))
        caller = await launcher.sidecar(registry)
        await caller.lists("stock", {9000: True})
        await client.deregister("stock", entry(9000))
        await caller.lists("stock", {})


@pytest.mark.slow
@pytest.mark.thorough
async def test_instance_stays_healthy_when_one_of_three_replicas_is_killed(launcher, application, tmp_path):
    async with ReplicatedRegistry(tmp_path, *TIMES, "--nacos-grpc", "false") as replicas:
        addresses = ",".join(replica.address for replica in replicas.all)
        provider = {"SERVICE": "orders", "PORTS": str(application.port), "IP": "127.0.0.1"}
        first, second = [replica.address for replica in replicas.all[:2]]
        await launcher.sidecar_at(f"{first},{addresses}", **provider)
        caller = await launcher.sidecar_at(f"{second},{addresses}")
        await caller.lists("orders", {application.port: True})
        await replicas.all[0].stop(kill=True)
        # Observe the instance for longer than the removal timeout.
        seen = [await caller.healthy("orders") for _ in range(80) if not await asyncio.sleep(0.1)]
        assert seen == [{application.port: True}] * len(seen)
        await replicas.wait_for_instances_on_all(
            "orders", lambda instances: [i["healthy"] for i in instances] == [True]
        )


@pytest.mark.slow
@pytest.mark.thorough
async def test_an_export_of_one_registry_can_be_imported_by_another(tmp_path):
    records = [sys.executable, "-c", "from rollbook_registry.tools.records.cli import main; main()"]
    persistent = {"ip": "10.0.0.7", "port": 9100, "ephemeral": False, "check": {"type": "none"}}
    async with RegistryProcess(tmp_path / "first") as first:
        assert (await first.request("POST", "/services/printers/instances", persistent))[0] == 201
        settings = {"metadata": {"floor": "2"}, "protect_threshold": 0.5}
        assert (await first.request("PUT", "/services/printers/settings", settings))[0] in {200, 204}
        original = [await first.get(f"/services/printers{path}") for path in ("", "/settings")]
        exported = subprocess.run(
            [*records, "export", "--data-dir", str(first.directory / "book")], capture_output=True, check=True
        ).stdout
    into = str(tmp_path / "second/book")
    Path(into).mkdir(parents=True)
    subprocess.run([*records, "import", "--data-dir", into], input=exported, check=True)
    async with RegistryProcess(tmp_path / "second") as second:
        restored = [await second.get(f"/services/printers{path}") for path in ("", "/settings")]
    for (status, one), (_, other) in zip(original, restored, strict=True):
        assert status == 200
        assert without_revision(one) == without_revision(other)


def without_revision(body):
    return {
        name: value
        for name, value in msgspec.json.decode(body).items()
        if name not in {"revision", "settled"}
    }


def descendants(pid):
    """Return the PIDs of a process's descendants."""
    found = {
        int(p)
        for task in Path(f"/proc/{pid}/task").iterdir()
        for p in (task / "children").read_text().split()
    }
    return found.union(*(descendants(child) for child in found))


IN_A_TERMINAL = """
import fcntl, runpy, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
runpy.run_module("demo", run_name="__main__")
"""


@pytest.mark.slow
@requires_proc
@pytest.mark.thorough
async def test_closing_the_terminal_stops_all_demo_processes():
    controller, terminal = pty.openpty()
    demo = subprocess.Popen(
        [sys.executable, "-c", IN_A_TERMINAL],
        cwd=ROOT, stdin=terminal, stdout=terminal, stderr=terminal, start_new_session=True,
    )  # fmt: skip
    os.close(terminal)
    shown = b""
    while b" hangs: " not in shown:  # Wait until the demo has suspended two of its processes.
        shown += await asyncio.to_thread(os.read, controller, 65536)
    started = descendants(demo.pid)
    assert len(started) == 6
    os.close(controller)
    await asyncio.to_thread(demo.wait, 60)
    assert [pid for pid in started if Path(f"/proc/{pid}").exists()] == []


@pytest.mark.slow
async def test_config_map_is_synced_to_a_file(launcher, tmp_path):
    registry = await launcher.registry()
    await launcher.in_process_operator(registry, "--configs=true")
    file = tmp_path / "files" / "app.yaml"

    def publish(text):
        metadata = {
            "name": "orders",
            "namespace": "shop",
            "uid": "1",
            "labels": {"rollbook.io/publish": "true"},
        }
        launcher.kube.put_config_map({"metadata": metadata, "data": {"orders.yaml": text}})

    async def read():
        return file.read_text() if file.exists() else None

    publish("currency: EUR\n")
    await launcher.in_process_sidecar(registry, CONFIGS="orders.yaml=app.yaml", CONFIGS_DIR=str(file.parent))
    await until(read, lambda text: text == "currency: EUR\n", "the published content")
    publish("currency: USD\n")
    await until(read, lambda text: text == "currency: USD\n", "the new content")


@pytest.mark.thorough
async def test_ready_pod_with_a_wrong_port_becomes_unhealthy(launcher, application):
    registry = await launcher.registry()
    _, create, caller = await asyncio.gather(
        launcher.operator(registry), launcher.webhook(registry), launcher.sidecar(registry)
    )

    async def states():
        return {i["port"]: (i["weight"], i["healthy"]) for i in await caller.instances("orders")}

    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        wrong_port = unused.getsockname()[1]
        pod = pod_at("orders-1", f"http={application.port},wrong={wrong_port}")
        pod["spec"]["containers"][0]["readinessProbe"] = {"httpGet": {"port": application.port}}
        pod = await create(pod)
        # Only the operator knows this weight, which shows that it has reported the pod's readiness too.
        pod["metadata"]["annotations"]["rollbook.io/weight"] = "7"
        launcher.kube.put(pod)
        await launcher.sidecar(registry, **sidecar_variables(pod))
        expected = {application.port: (7, True), wrong_port: (7, False)}
        await until(states, lambda seen: seen == expected, "only the wrong port to be unhealthy")
        result = await asyncio.to_thread(
            CliRunner().invoke, main, ["--at", registry.url, "explain", "orders"]
        )
        assert f"nothing is listening on port {wrong_port}" in " ".join(result.output.split())

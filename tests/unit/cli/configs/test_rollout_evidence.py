"""What a rollout can see of each kind of client, and how it is stopped."""

import asyncio
import contextlib
import json
import sys

import pytest
import structlog.testing
from tests.support.nacos.grpc_client import RawGrpcClient
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry
from tests.support.registry.replicas import replicas
from tests.support.sidecar.config_delivery import running_application, running_sidecar
from tests.support.sidecar.rollout_fleet import (
    APP,
    NEW,
    NEW_MD5,
    OLD,
    OLD_MD5,
    SHORT_TIMEOUT,
    Fleet,
    Pod,
    count_clients,
    running_fleet,
)
from tests.support.timeouts import TIMEOUT, until

from rollbook import Client, protocol
from rollbook_bridge.app import BridgeApp
from rollbook_bridge.settings import BridgeSettings
from rollbook_cli.configs import rollout_release
from rollbook_registry.api.serving.aiohttp_routes import HttpApiRequest
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.incidents.core import pod_health
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = pytest.mark.slow


@pytest.fixture
async def fleet(start, monkeypatch):
    async with running_fleet(start, monkeypatch) as fleet:
        yield fleet


MESH = "127.0.0.6"


async def add_consumers(fleet, count=1, **options):
    """Add pods that mount the file but register no instance."""
    for _ in range(count):
        pod = await fleet.add(registers=False, announces={}, **options)
        await pod.report()
    return pod


async def list_clients(fleet):
    return (await fleet.write("GET", "/clients"))["clients"]


@pytest.mark.parametrize(
    "announces", [None, {}, {"pod": "", "process": "secret"}], ids=["old", "pod", "process"]
)
async def test_the_health_of_a_client_behind_nat_is_that_of_its_own_instances(fleet, announces):
    await fleet.add(source="127.0.9.9", react=Pod.crash, announces=announces)
    await fleet.operator.register(an_entry(ip="127.0.9.9", service="unrelated"))
    await fleet.roll_out(fails="its instance turned unhealthy")
    assert await fleet.read_state() == (OLD,)


async def test_pods_behind_one_address_are_selected_separately(fleet):
    await fleet.add(10, source=MESH, announces={})
    result = await fleet.roll_out("--require-evidence address")
    assert (count_clients(result), result["evidence"]) == ([1, 2, 10], "health")
    assert (result["steps"][0]["ids"], result["steps"][0]["ips"]) == (["pod:pod-0"], [MESH])
    assert "10 clients stayed healthy" in result["progress"]


async def test_harmful_content_reaches_only_one_pod_behind_a_shared_address(fleet):
    await fleet.add(10, source=MESH, announces={}, react=Pod.crash)
    await fleet.roll_out(fails="turned unhealthy")
    assert fleet.list_reached() == ["pod-0"]


async def test_a_release_by_address_still_selects_clients_that_have_an_id(fleet):
    await fleet.add(2, source=MESH, announces={})
    await fleet.write("PUT", f"/gray/beta?ips={MESH}", NEW)
    await until(lambda: len(fleet.list_reached()) == 2)
    assert [step["ips"] for step in (await fleet.roll_out())["steps"]] == [[MESH]]


async def test_real_sidecars_on_one_host_are_selected_and_checked_separately(fleet, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        servers = []
        for n in range(3):
            ip, port = f"127.0.2.{n + 1}", free_port()
            servers.append(
                await asyncio.start_server(lambda _, writer: writer.close(), [ip, "127.0.0.1"], port)
            )
            stack.callback(servers[n].close)
            settings = SidecarSettings(
                registry=(fleet.registry.address,),
                lookup_port=0,
                hooks_port=free_port(),
                linger=0.0,
                service="orders",
                ip=ip,
                ports=str(port),
                heartbeat_interval=0.5,
                configs=("app.yaml",),
                configs_dir=tmp_path / str(n),
            )
            await stack.enter_async_context(Sidecar(settings).running())
        async with asyncio.timeout(TIMEOUT):
            while [(c["health"], c["md5"], c["state"]) for c in await list_clients(fleet)] != [
                ("healthy", OLD_MD5, "delivered")
            ] * 3:
                await asyncio.sleep(0.01)

        def list_updated():
            with contextlib.suppress(FileNotFoundError):  # The files are being replaced.
                return [n for n in range(3) if (tmp_path / f"{n}/app.yaml").read_text() == NEW]

        rollout = asyncio.create_task(fleet.roll_out("--pause 1m", fails="its instance turned unhealthy"))
        await until(list_updated)
        await fleet.wait_for_client("127.0.0.1", md5=NEW_MD5, state="delivered")
        (victim,) = list_updated()
        servers[victim].close()
        assert count_clients(await rollout) == [1]


@pytest.mark.parametrize(
    ("reports", "reason"),
    [
        ([{"restarts": 1}], "a container in its pod restarted"),
        ([{"ready": False}], "its pod became unready"),
        ([{"ready": False}, {"ready": True}], "its pod became unready"),
        ([{"restarts": 1}, {"restarts": 1, "terminating": True}], "a container in its pod restarted"),
    ],
)
async def test_a_pod_without_instances_is_judged_by_its_containers(fleet, reports, reason):
    async def react(pod):
        for report in reports:
            await pod.report(**report)

    await add_consumers(fleet, 3, react=react)
    await fleet.roll_out(fails=reason)
    assert (fleet.list_reached(), await fleet.read_state()) == (["pod-0"], (OLD,))


async def test_a_deleted_pod_without_instances_is_replaced(fleet):
    async def react(pod):
        await pod.report(ready=False, terminating=True)
        await fleet.operator.say(protocol.PodStatus(id=7, gone=[pod.name]))
        await pod.disconnect()

    await add_consumers(fleet, react=react)
    await add_consumers(fleet)
    result = await fleet.roll_out("--steps 5,100")
    assert [step["ids"] for step in result["steps"]] == [["pod:pod-0"], ["pod:pod-1"], ["pod:pod-1"]]


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_step_does_not_pass_after_the_operator_stops_reporting(fleet, monkeypatch, hangs):
    async def react(_):
        if hangs:
            monkeypatch.setattr(pod_health, "MAX_SILENCE", 0)
        else:
            await fleet.operator.ws.close()

    await add_consumers(fleet, react=react)
    await fleet.roll_out(f"{SHORT_TIMEOUT} --pause 1m", fails="its health is no longer reported")


async def test_the_pause_is_extended_until_the_health_check_could_have_failed(fleet):
    await fleet.add(announces={"check_time": "600"})
    rollout = asyncio.create_task(fleet.roll_out("--steps 100 --pause 0s", fails="turned unhealthy"))
    await fleet.wait_for_client("pod-0", md5=NEW_MD5, state="delivered", check_time=600)
    await fleet.pods[0].crash()
    assert count_clients(await rollout) == [1]


@pytest.mark.parametrize("ip", ["127.0.9.9", "127.0.8.8"])
async def test_foreign_instances_can_fail_a_sidecar_but_never_count_as_its_health(fleet, ip):
    entry = an_entry(ip=ip, service="other")
    neighbor = await fleet.registry.open_raw_session()
    term = (await neighbor.attach("neighbor")).term

    async def react(_):
        await neighbor.say(protocol.Beat(term=term, down=[entry.ref]))

    await neighbor.register(entry)
    announces = {"ip": ip} if ip == "127.0.8.8" else {}
    await fleet.add(source="127.0.9.9", registers=False, announces=announces, react=react)
    await fleet.roll_out("--require-evidence address", fails="only weaker evidence")
    await fleet.roll_out(fails="an instance at its address turned unhealthy")


@pytest.mark.parametrize(("described", "is_unread"), [({"reloads": "true"}, True), ({}, False)])
async def test_content_that_a_sidecar_only_caches_may_be_unread(fleet, described, is_unread):
    session = await fleet.open_session("127.0.9.9", {"process": "secret"} | described)
    await session.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    assert [client["may_be_unread"] for client in await list_clients(fleet)] == [is_unread]


async def test_the_cli_warns_of_a_leftover_release_and_does_not_promote_it(fleet):
    await fleet.write("PUT", "/gray/beta?ips=127.0.0.1", NEW)
    await fleet.write("PUT", "", "pool: 3")
    assert "content of gray release beta" in (await fleet.run_cli("config get app.yaml")).stderr
    assert "would undo those changes" in (await fleet.run_cli("config gray promote app.yaml")).stderr


async def test_clients_with_better_evidence_are_selected_first(fleet):
    await fleet.add(registers=False, announces={"reloads": "true"})
    await fleet.add(announces={"checks": "false"})
    await add_consumers(fleet)
    await fleet.add(announces={"reloads": "true"})
    result = await fleet.roll_out(
        "--require-evidence address", fails="only weaker evidence is available for 2 clients"
    )
    assert (result["steps"], fleet.list_reached()) == ([], [])
    result = await fleet.roll_out("--steps 25,50,100")
    assert result["steps"][2]["ids"] == ["pod:pod-3", "pod:pod-2", "pod:pod-0", "pod:pod-1"]
    assert result["evidence"] == "connection"
    assert result["steps"][2]["seen"] == {
        "evidence": {"health": 2, "address": 0, "connection": 2},
        "may_be_unread": 2,
        "unverified": 0,
        "disconnects": 0,
    }
    assert result["progress"].count("the application may not have read the content") == 2


@pytest.mark.parametrize("deaths", [1, 2])
@pytest.mark.parametrize("kind", ["http", "grpc"])
async def test_a_nacos_client_that_restarts_between_two_polls_is_noticed(fleet, monkeypatch, kind, deaths):
    async def run_client(md5):
        if kind == "http":
            url = f"{fleet.registry.url}/nacos/v1/cs/configs/listener"
            form = {"Listening-Configs": f"app.yaml\x02DEFAULT_GROUP\x02{md5}\x01"}
            await fleet.http.post(url, data=form, headers={"Long-Pulling-Timeout": "30000"})
            return
        client = RawGrpcClient(fleet.registry.server.grpc_port)
        try:
            await client.set_up(client_ip="127.0.0.1")
            contexts = [{"dataId": "app.yaml", "group": "DEFAULT_GROUP", "md5": md5}]
            await client.ask("ConfigBatchListenRequest", listen=True, configListenContexts=contexts)
            await asyncio.Event().wait()
        finally:
            await client.close()

    async def start_client(md5):
        fleet.tasks.append(asyncio.create_task(run_client(md5)))
        await fleet.wait_for_client("127.0.0.1", md5=md5)

    async def restart_client():
        fleet.tasks[-1].cancel()
        await asyncio.gather(fleet.tasks[-1], return_exceptions=True)
        await until(lambda: not fleet.registry.server.configs.subscriptions.count)
        await start_client(NEW_MD5)

    async def fetch_after_restarts(release, delay):
        nonlocal deaths_left
        while release.beta is not None and deaths_left:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(restart_client(), loop))
            deaths_left -= 1
        return await fetch(release, delay)

    fetch, loop, deaths_left = (
        rollout_release.RolloutRelease.poll_clients,
        asyncio.get_running_loop(),
        deaths,
    )
    monkeypatch.setattr(rollout_release.RolloutRelease, "poll_clients", fetch_after_restarts)
    await fleet.write("PUT", "/gray/beta?ips=127.0.0.1", NEW)
    await start_client(NEW_MD5)
    result = await fleet.roll_out("--steps 100", fails="disconnected 2 times" if deaths == 2 else None)
    assert ("has seen 1 disconnect" in result["progress"]) == (deaths == 1)


@pytest.mark.parametrize("kind", ["session", "grpc"])
async def test_a_bridge_is_not_a_client(fleet, kind):
    await fleet.add()
    subscriptions = fleet.registry.server.configs.subscriptions
    async with contextlib.AsyncExitStack() as stack:
        if kind == "session":
            app = BridgeApp(
                BridgeSettings(name="old", registry=(fleet.registry.address,), remote=("127.0.0.1:1",))
            )
            client = await stack.enter_async_context(app._make_client())
            await stack.enter_async_context(client.config("app.yaml"))
        else:
            client = RawGrpcClient(fleet.registry.server.grpc_port)
            stack.push_async_callback(client.close)
            await client.set_up(client_ip="127.0.0.1", clientVersion="Rollbook-Bridge:v1")
            contexts = [{"dataId": "app.yaml", "group": "DEFAULT_GROUP", "md5": OLD_MD5}]
            await client.ask("ConfigBatchListenRequest", listen=True, configListenContexts=contexts)
        assert ((await fleet.write("GET", "/clients"))["total"], subscriptions.count) == (1, 1)
        listeners = await fleet.registry.text(
            "/nacos/v1/cs/configs/listener?dataId=app.yaml&group=DEFAULT_GROUP"
        )
        assert list(json.loads(listeners)["lisentersGroupkeyStatus"]) == ["127.0.1.1"]
        assert count_clients(await fleet.roll_out()) == [1, 1, 1]
        if kind == "session":
            await until(lambda: next(iter(client.session.configs.values())).md5 == NEW_MD5)
        else:
            await client.hear("ConfigChangeNotifyRequest")


async def test_the_first_line_contains_a_command_that_ends_the_rollout(fleet, tmp_path):
    await fleet.add()
    await fleet.write("PUT", "/gray/tag_blue", "pool: 9")
    (tmp_path / "new").write_text("pool: [")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "rollbook_cli", "--at", fleet.registry.url, "config", "rollout", "app.yaml"),
        *(str(tmp_path / "new"), "--force"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    command = (await process.stdout.readline()).decode().split("`")[1]
    assert (await fleet.run_cli(command.removeprefix("rollbook "))).exit_code == 0
    output, _ = await process.communicate()
    assert (process.returncode, await fleet.read_state()) == (1, (OLD,))
    assert b"someone stopped the gray release" in output


@pytest.mark.parametrize("is_proposal", [False, True])
async def test_a_stop_just_before_the_promotion_is_final(fleet, monkeypatch, is_proposal):
    promote, loop = rollout_release.RolloutRelease.promote, asyncio.get_running_loop()

    async def stop_and_promote(release, evidence):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(fleet.write("DELETE", "/gray/beta"), loop))
        return await promote(release, evidence)

    monkeypatch.setattr(rollout_release.RolloutRelease, "promote", stop_and_promote)
    await fleet.add()
    await fleet.write("PUT", "/proposal", NEW)
    options = f"--proposal --etag {(await fleet.write('GET', '/proposal'))['etag']}" if is_proposal else ""
    await fleet.roll_out(f"--steps 100 {options}", fails="someone stopped the gray release")
    assert await fleet.read_state() == (OLD,)


@pytest.mark.parametrize(
    "command",
    [
        "config put app.yaml",
        "config rollback app.yaml 1",
        "config proposal publish app.yaml --etag {etag}",
        "config gray promote app.yaml tag_blue",
        "config import {directory}/configs --yes",
        "apply -f {directory}/manifest.yaml",
        "config clients app.yaml",
    ],
)
async def test_a_publish_names_the_gray_release_that_keeps_clients_from_it(fleet, tmp_path, command):
    await fleet.add(2, announces={})
    await fleet.write("PUT", "", "pool: 4")
    await fleet.write("PUT", "/gray/beta?clients=pod:pod-0", NEW)
    await fleet.write("PUT", "/gray/tag_blue", "pool: 9")
    await fleet.write("PUT", "/proposal", "pool: 3")
    await fleet.wait_for_client("pod-0", state="delivered", md5=NEW_MD5)
    (tmp_path / "configs").mkdir()
    (tmp_path / "configs/app.yaml").write_text("pool: 3")
    (tmp_path / "manifest.yaml").write_text(
        (await fleet.run_cli("export --configs")).stdout.replace("pool: 4", "pool: 3")
    )
    etag = (await fleet.write("GET", "/proposal"))["etag"]
    result = await fleet.run_cli(command.format(etag=etag, directory=tmp_path), "pool: 3")
    assert result.exit_code == 0, result.output
    assert "beta overrides the regular version of app.yaml for 1 connected client" in result.output
    assert (await fleet.read_state())[1] == (NEW, ["pod:pod-0"])


@pytest.mark.parametrize("query", ["beta?clients=pod-0", "beta?clients=pod:", "tag_blue?clients=pod:a"])
async def test_invalid_client_ids_are_rejected(fleet, query):
    status, body, _ = await fleet.registry.request("PUT", f"{APP}/gray/{query}", data=NEW.encode())
    assert (status, body["field"]) == (400, "clients")


@pytest.mark.parametrize(
    ("identity", "selected"),
    [
        (ClientIdentity(Role.POD, "shop/default (own)", "own"), ["pod:own"]),
        (ClientIdentity(Role.USER, "alice"), []),
    ],
)
async def test_an_authenticated_client_cannot_claim_another_identity(fleet, monkeypatch, identity, selected):
    async def authenticate(_):
        return identity

    await fleet.add(announces={"pod": "", "process": "secret"})
    (victim,) = (client["id"] for client in await list_clients(fleet))
    await fleet.write("PUT", f"/gray/beta?clients=pod:other,pod:own,{victim}", NEW)
    with monkeypatch.context() as patch:
        patch.setattr(HttpApiRequest, "authenticate", authenticate)
        session = await fleet.open_session("127.0.9.9", {"pod": "other", "process": victim.partition(":")[2]})
    await session.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    claims = [client for client in await list_clients(fleet) if client["ip"] == "127.0.9.9"]
    assert [client["id"] for client in claims if client["gray"] == "beta"] == selected
    refusal = await session.ask(
        protocol.PodStatus(id=2, pods=[protocol.PodHealth(uid="other")]), protocol.Refused
    )
    assert refusal.problem.code == "forbidden"


async def test_the_console_warns_about_kept_clients_and_can_edit_a_release_by_id(fleet):
    await fleet.add(2, announces={})
    await fleet.write("PUT", "/gray/beta?clients=pod:pod-0", NEW)
    page = "/console/configs/public/DEFAULT_GROUP/app.yaml"
    assert "Gray release beta overrides the regular version for 1 client." in await fleet.registry.text(page)
    assert 'name="clients" value="pod:pod-0"' in await fleet.registry.text(f"{page}/edit?to=beta")


async def test_every_replica_reports_what_the_operator_told_one_of_them(tmp_path):
    with structlog.testing.capture_logs():
        async with replicas(tmp_path, 2) as cluster, running_application() as application:
            first, second = await cluster.ready()
            async with (
                Client(first.address, kind="operator") as operator,
                running_sidecar(second.address, tmp_path / "files", application),
            ):
                for restarts in (0, 1):
                    operator.report_pod_health(
                        {"pod-1": protocol.PodHealth(uid="pod-1", ready=True, restarts=restarts)}
                    )
                    for replica in (first, second):
                        await Fleet(replica, None).wait_for_client(
                            "pod:pod-1", evidence="health", restarts=restarts
                        )

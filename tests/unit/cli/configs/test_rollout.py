"""``rollbook config rollout`` with a real registry, and clients that react to the new content."""

import asyncio
import contextlib
import itertools
import json
import shlex
import signal
import sys
import time

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.nacos.grpc_client import RawGrpcClient
from tests.support.registry.catalog import an_entry
from tests.support.registry.replicas import replicas
from tests.support.sidecar.config_delivery import running_application, running_sidecar, wait_for_states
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
from tests.support.timeouts import until

from rollbook import Client
from rollbook.model.configs import ENCRYPTED_DATA_KEY_HEADER, SOURCE_HEADER, STAGED_FIX, STAGED_HEADER
from rollbook_cli.commands import main
from rollbook_cli.configs import rollout_release
from rollbook_cli.connection import api_client
from rollbook_cli.connection.api_client import ApiClient, UnreachableError
from rollbook_common.rollouts import judge
from rollbook_registry.api.http.configs import clients as clients_api

pytestmark = pytest.mark.slow


@pytest.fixture
async def fleet(start, monkeypatch):
    async with running_fleet(start, monkeypatch) as fleet:
        yield fleet


async def test_good_content_reaches_all_clients_in_steps(fleet):
    await fleet.add(10)
    result = await fleet.roll_out("--note 'A larger pool'")
    assert (result["status"], result["version"], count_clients(result)) == ("promoted", 2, [1, 2, 10])
    assert all(step["passed"] for step in result["steps"])
    assert "Step 25%: releasing to 2 of 10 clients" in result["progress"]
    assert await fleet.read_state() == (NEW,)
    assert [pod.seen for pod in fleet.pods] == [[OLD_MD5, NEW_MD5]] * 10
    assert (await fleet.write("GET", "/history"))["versions"][0]["note"] == "A larger pool"
    assert (await fleet.invoke("")).output == "app.yaml unchanged (version 2)\n"


@pytest.mark.parametrize(
    ("react", "reason"),
    [
        (Pod.crash, "turned unhealthy"),
        (Pod.flap, "turned unhealthy"),
        (Pod.flap_readiness, "turned unhealthy"),
        (Pod.fail_to_write, "write failed: no luck"),
        (Pod.fail_to_reload, "reload failed: no luck"),
        (Pod.hang, "has not applied the content (out of date)"),
        (Pod.deregister, "its instance disappeared"),
        (Pod.disconnect, "disconnected and has not returned"),
        (Pod.exit_for_good, "disconnected and has not returned"),
    ],
)
async def test_a_failure_stops_the_rollout_at_one_pod(fleet, react, reason):
    await fleet.add(3, react=react)
    result = await fleet.roll_out(SHORT_TIMEOUT, fails=reason)
    assert (result["failure"]["client"], result["failure"]["ip"]) == ("pod-0", "127.0.1.1")
    assert "pod-0 at 127.0.1.1: " in result["progress"]
    assert (fleet.list_reached(), await fleet.read_state()) == (["pod-0"], (OLD,))


@pytest.mark.parametrize("victim", [0, 2])
async def test_the_last_step_watches_all_selected_clients(fleet, victim):
    await fleet.add(2)
    await fleet.add(react=lambda _: fleet.pods[victim].crash())
    result = await fleet.roll_out(fails="turned unhealthy")
    assert result["failure"]["client"] == f"pod-{victim}"
    assert [step["passed"] for step in result["steps"]] == [True, True, False]
    assert await fleet.read_state() == (OLD,)


async def test_clients_can_reconnect_and_appear(fleet):
    async def react(pod):
        await fleet.add(2)
        await pod.reconnect()

    await fleet.add(react=react)
    result = await fleet.roll_out("--steps 5,100 --pause 1s")
    assert count_clients(result) == [1, 3]


async def test_a_terminated_pod_is_replaced_because_it_verified_nothing(fleet, monkeypatch):
    monkeypatch.setattr(judge, "TERMINATION_GRACE", 30)
    await fleet.add(react=Pod.terminate)
    await fleet.add(2)
    result = await fleet.roll_out("--steps 5,100")
    assert [step["ips"] for step in result["steps"]][:2] == [["127.0.1.1"], ["127.0.1.2"]]


async def test_termination_at_a_shared_address_is_not_a_failure(fleet):
    await fleet.add(react=Pod.terminate, ip="127.0.1.9")
    await fleet.add(ip="127.0.1.9")
    assert count_clients(await fleet.roll_out("--steps 100")) == [2, 1]


async def test_nothing_is_verified_without_a_working_client(fleet):
    await fleet.roll_out(fails="no connected client")
    await fleet.add(react=Pod.terminate)
    await fleet.roll_out(fails="nothing can be verified")
    await fleet.add(state="reload_failed")
    await fleet.roll_out(SHORT_TIMEOUT, fails="has not become healthy")
    assert await fleet.read_state() == (OLD,)


async def test_earlier_trouble_is_not_a_failure_but_is_selected_last(fleet):
    await (await fleet.add()).crash()
    await fleet.add(state="write_failed")
    await (await fleet.add()).flap()
    await fleet.wait_for_client("pod-0", health="unhealthy", healthy_instances=0)
    await fleet.add()
    result = await fleet.roll_out("--steps 25,50,100")
    assert result["steps"][1]["ips"] == ["127.0.1.4", "127.0.1.3"]
    assert await fleet.read_state() == (NEW,)


@pytest.mark.parametrize(("react", "reason"), [(Pod.crash, "unhealthy"), (Pod.fail_to_reload, "reload")])
async def test_earlier_trouble_does_not_hide_a_failure_at_the_same_address(fleet, react, reason):
    await (await fleet.add(ip="127.0.1.9", state="reload_failed")).crash()
    await fleet.add(ip="127.0.1.9", react=react)
    await fleet.wait_for_client("pod-0", health="unhealthy", healthy_instances=0)
    await fleet.roll_out("--force", fails=reason)


async def test_a_step_that_a_shared_address_enlarges_needs_force(fleet):
    await fleet.add(4, ip="127.0.1.9")
    await fleet.roll_out("--steps 25,100", fails="step 25% reaches 4 clients instead of 1")
    assert (fleet.list_reached(), await fleet.read_state()) == ([], (OLD,))
    progress = (await fleet.roll_out("--steps 25,100 --force"))["progress"]
    assert progress.count("reaches 4 clients instead of 1") == 1


async def test_clients_of_a_tag_release_are_left_alone(fleet):
    await fleet.write("PUT", "/gray/tag_blue", "pool: 9")
    await fleet.add(tag="blue")
    await fleet.add()
    await fleet.roll_out()
    assert fleet.list_reached() == ["pod-1"]


@pytest.mark.parametrize("steps", ["5,100", "100"])
@pytest.mark.parametrize(
    ("change", "reason", "state"),
    [
        (("PUT", "", "pool: 9"), "someone else published", ("pool: 9",)),
        (("DELETE", "/gray/beta"), "someone stopped", (OLD,)),
        (("PATCH", "/gray/beta?ips=127.0.9.9"), "someone else changed", (OLD, (NEW, ["127.0.9.9"]))),
        (("PUT", "/gray/beta?ips=127.0.9.9", "a: 9"), "someone else changed", (OLD, ("a: 9", ["127.0.9.9"]))),
    ],
)
async def test_changes_by_others_end_the_rollout_and_are_kept(fleet, steps, change, reason, state):
    await fleet.add(react=lambda _: fleet.write(*change))
    await fleet.roll_out(f"--steps {steps}", fails=reason)
    assert await fleet.read_state() == state


@pytest.mark.parametrize(
    ("path", "state"), [("", ("a: 9",)), ("/gray/beta?ips=127.0.9.9", (OLD, ("a: 9", ["127.0.9.9"])))]
)
async def test_a_change_just_before_the_promotion_is_kept(fleet, monkeypatch, path, state):
    promote, loop = rollout_release.RolloutRelease.promote, asyncio.get_running_loop()

    async def change_and_promote(release, evidence):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(fleet.write("PUT", path, "a: 9"), loop))
        return await promote(release, evidence)

    monkeypatch.setattr(rollout_release.RolloutRelease, "promote", change_and_promote)
    await fleet.add()
    await fleet.roll_out("--steps 100", fails="has changed" if path else "")
    assert await fleet.read_state() == state


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
async def test_an_interrupted_rollout_stays_at_its_step_and_can_be_resumed(fleet, tmp_path, number):
    await fleet.add(4)
    (tmp_path / "new").write_text(NEW)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "rollbook_cli", "--at", fleet.registry.url, "config", "rollout", "app.yaml"),
        *(str(tmp_path / "new"), "--steps", "50,100", "-o", "json"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        # A test run in the background would pass on that it ignores these signals.
        preexec_fn=lambda: [signal.signal(n, signal.SIG_DFL) for n in (signal.SIGINT, signal.SIGHUP)],
    )
    await until(lambda: len(fleet.list_reached()) == 2)
    process.send_signal(number)
    stdout, stderr = await process.communicate()
    if number != signal.SIGKILL:
        assert (process.returncode, json.loads(stdout)["status"]) == (130, "interrupted")
        assert b"Repeat the command to resume it" in stderr
    assert await fleet.read_state() == (OLD, (NEW, ["127.0.1.1", "127.0.1.2"]))
    result = await fleet.roll_out("--steps 25,50,100")
    assert [step["percent"] for step in result["steps"]] == [50, 100]
    assert "has restarted" not in result["progress"]
    assert [pod.seen for pod in fleet.pods] == [[OLD_MD5, NEW_MD5]] * 4


@pytest.mark.parametrize("react", [Pod.crash, Pod.flap, Pod.fail_to_reload, Pod.exit_for_good])
async def test_a_failure_while_the_command_was_not_running_is_not_forgiven(fleet, react, monkeypatch):
    # A slow first response must not make the release look younger than the failure.
    delays, poll = iter([0.3]), rollout_release.RolloutRelease.poll_clients
    monkeypatch.setattr(
        rollout_release.RolloutRelease, "poll_clients", lambda self, delay: poll(self, next(delays, delay))
    )
    reacted = asyncio.Event()

    async def react_and_tell(pod):
        await react(pod)
        reacted.set()

    await fleet.add(2, react=react_and_tell)
    await fleet.write("PUT", "/gray/beta?ips=127.0.1.1", NEW)
    await reacted.wait()
    assert (await fleet.roll_out(SHORT_TIMEOUT, fails=""))["failure"]["ip"] == "127.0.1.1"
    assert (fleet.list_reached(), await fleet.read_state()) == (["pod-0"], (OLD,))


async def test_a_foreign_or_outdated_release_is_not_resumed(fleet):
    await fleet.add()
    await fleet.write("PUT", "/gray/beta?ips=127.0.1.1", NEW)
    await fleet.roll_out(content="pool: 3", fails="already exists with different content")
    await fleet.write("PUT", "", "pool: 9")
    await fleet.write("PATCH", "/gray/beta?ips=127.0.1.1,127.0.1.2")
    await fleet.roll_out(fails="version 2 was published after this rollout began")
    assert await fleet.read_state() == ("pool: 9", (NEW, ["127.0.1.1", "127.0.1.2"]))


@pytest.mark.parametrize(("options", "content"), [("--base-version 2", NEW), ("", "pool: 10")])
async def test_repeating_an_interrupted_rollout_does_not_undo_a_later_version(fleet, options, content):
    await fleet.add()
    step = f"{APP}/gray/beta?ips=127.0.1.1"
    await fleet.registry.request("PUT", step, data=NEW.encode(), headers={STAGED_HEADER: "true"})
    await fleet.write("PUT", "", "pool: 9")
    for repeated in ("", "", "--base-version 1"):
        await fleet.roll_out(
            repeated, fails="Merge version 2 into the content, or overwrite it with base_version=2"
        )
        assert await fleet.read_state() == ("pool: 9",)
    await fleet.roll_out(options, content)
    assert await fleet.read_state() == (content,)


async def test_a_finished_rollout_can_be_repeated_after_a_rollback(fleet):
    await fleet.add()
    await fleet.roll_out()
    await fleet.write("PUT", "", OLD)
    await fleet.write("PUT", "", "pool: 9")
    await fleet.roll_out()
    assert await fleet.read_state() == (NEW,)


async def test_reverted_content_is_not_unchanged_while_an_interrupted_rollout_remains(fleet):
    await fleet.add()
    await fleet.write("PUT", "/gray/beta?ips=127.0.1.1", NEW)
    await fleet.roll_out(content=OLD, fails="already exists with different content")
    assert await fleet.read_state() == (OLD, (NEW, ["127.0.1.1"]))


@pytest.mark.parametrize(("react", "content"), [(None, NEW), (Pod.crash, OLD)])
async def test_lost_responses_are_retried(fleet, monkeypatch, react, content):
    send, losses = ApiClient.send_json, itertools.cycle([True, False])

    async def lose_every_other_response(api, method, *args, **options):
        is_lost = (method != "GET" or fleet.list_reached()) and next(losses)
        response = await send(api, method, *args, **options)
        if is_lost:
            raise UnreachableError("connection reset")
        return response

    await fleet.add(2, react=react)
    monkeypatch.setattr(ApiClient, "send_json", lose_every_other_response)
    await fleet.roll_out(fails=react and "unhealthy")
    assert await fleet.read_state() == (content,)


async def test_a_lasting_outage_reports_that_the_release_remains(fleet, monkeypatch):
    send = ApiClient.send_json

    async def fail_after_the_first_step(*args, **options):
        if fleet.list_reached():
            raise UnreachableError("connection refused")
        return await send(*args, **options)

    await fleet.add()
    monkeypatch.setattr(ApiClient, "send_json", fail_after_the_first_step)
    result = await fleet.roll_out(SHORT_TIMEOUT, fails="connection refused")
    assert result["gray_release_left"]
    assert "resume" not in result["progress"]
    assert "may still be active" in result["progress"]


@pytest.mark.parametrize("polls", [range(3, 6), range(10**6)], ids=["briefly", "throughout"])
async def test_a_silent_replica_only_delays_the_rollout(fleet, monkeypatch, polls):
    collect, numbers = clients_api.collect_reports, itertools.count()

    async def lose_reports(*args):
        return await collect(*args) | ({1: None} if next(numbers) in polls else {})

    await fleet.add()
    monkeypatch.setattr(judge, "RECONNECT_TIME", 0.5)
    monkeypatch.setattr(clients_api, "collect_reports", lose_reports)
    assert "A replica is not responding" in (await fleet.roll_out())["progress"]
    assert await fleet.read_state() == (NEW,)


@pytest.mark.parametrize("is_proposal", [False, True])
async def test_a_rollback_is_immediate_even_if_all_clients_are_unhealthy(fleet, is_proposal):
    await (await fleet.add()).crash()
    await fleet.write("PUT", "", NEW)
    await fleet.write("PUT", "/gray/beta?ips=127.0.9.9", "pool: 9")
    await fleet.write("PUT", "/proposal", OLD)
    options = f"--proposal --etag {(await fleet.write('GET', '/proposal'))['etag']}" if is_proposal else ""
    result = await fleet.roll_out(options, content=OLD)
    assert (result["status"], result["steps"], result["evidence"]) == ("promoted", [], None)
    assert (await fleet.read_state())[0] == OLD


async def test_content_that_a_fix_replaced_is_staged_unless_the_clients_are_failing(fleet):
    pod = await fleet.add(react=Pod.flap)
    await pod.crash()
    await fleet.wait_for_client("pod-0", health="unhealthy")
    assert "recover" in (await fleet.roll_out())["progress"]
    assert (await fleet.roll_out(content=OLD))["steps"]
    await pod.crash()
    await fleet.wait_for_client("pod-0", health="unhealthy")
    assert (await fleet.roll_out())["steps"] == []


async def test_earlier_content_with_a_syntax_error_does_not_bypass_the_check(fleet):
    await fleet.add()
    await fleet.write("PUT", "", "pool: [")
    await fleet.write("PUT", "", NEW)
    await fleet.roll_out(content="pool: [", fails="--force")


async def test_an_unhealthy_instance_that_disappears_has_not_recovered(fleet):
    await (await fleet.add(react=Pod.deregister)).crash()
    await fleet.wait_for_client("pod-0", health="unhealthy")
    await fleet.roll_out(SHORT_TIMEOUT, fails="has not become healthy")


async def test_a_resumed_fix_keeps_waiting_for_its_clients_to_recover(fleet):
    pod = await fleet.add()
    await pod.crash()
    headers = {STAGED_HEADER: STAGED_FIX}
    await fleet.registry.request("PUT", f"{APP}/gray/beta?ips={pod.ip}", data=NEW.encode(), headers=headers)
    await fleet.wait_for_client("pod-0", health="unhealthy", md5=NEW_MD5)
    await fleet.roll_out(SHORT_TIMEOUT, fails="has not become healthy")


@pytest.mark.parametrize("command", ["rollout app.yaml", "put app.yaml", "rollback app.yaml 1"])
async def test_a_new_regular_version_ends_an_interrupted_rollout(fleet, command):
    await fleet.write("PUT", "", NEW)
    headers = {STAGED_HEADER: "true"}
    await fleet.registry.request("PUT", f"{APP}/gray/beta?ips=127.0.0.1", data=b"pool: 0", headers=headers)
    assert (await fleet.run_cli(f"config {command}", OLD)).exit_code == 0
    assert await fleet.read_state() == (OLD,)


@pytest.mark.parametrize("has_started", [False, True])
async def test_the_release_is_stopped_before_the_login_expires(fleet, monkeypatch, has_started):
    async def approach_expiry(_):
        monkeypatch.setattr(rollout_release, "STOP_TIME", 3600)

    monkeypatch.setattr(api_client, "read_token_expiry", lambda _: time.time() + 3600)
    await fleet.add(react=approach_expiry)
    result = await fleet.roll_out("--pause 1m" if has_started else "--pause 30m", fails="your login expires")
    assert (bool(fleet.list_reached()), await fleet.read_state()) == (has_started, (OLD,))
    assert "resume" not in result["progress"]


async def test_an_sdk_client_that_cannot_parse_the_content_fails_the_rollout(fleet):
    async with Client(fleet.registry.address) as client, client.config("app.yaml") as config:
        assert config.value == {"pool": 1}
        await fleet.roll_out("--force", "pool: [", fails="the SDK cannot parse the content as yaml")
        await fleet.wait_for_client("127.0.0.1", state="delivered", md5=OLD_MD5)
        await fleet.roll_out()


@pytest.mark.parametrize("option", ["", "--new-pods"])
async def test_new_pods_receive_the_content_only_on_request(fleet, option):
    async def start_pods(_):
        await fleet.add(announces={"uptime": "0"})
        await fleet.add(announces={"uptime": "0"}, tag="blue")

    await fleet.write("PUT", "/gray/tag_blue", "pool: 9")
    await fleet.add(react=start_pods)
    await fleet.roll_out(option)
    assert fleet.pods[1].seen[0] == (NEW_MD5 if option else OLD_MD5)
    assert NEW_MD5 not in fleet.pods[2].seen


async def test_an_incomplete_client_list_is_rejected(fleet, monkeypatch):
    await fleet.add(3)
    monkeypatch.setattr(rollout_release, "MAX_GRAY_IPS", 2)
    await fleet.roll_out(fails="clients, not 3")
    assert fleet.list_reached() == []


async def test_syntax_errors_need_force(fleet):
    await fleet.add()
    assert (await fleet.roll_out(content="pool: [", fails="--force"))["steps"] == []
    assert "Warning: app.yaml is not valid yaml" in (await fleet.roll_out("--force", "pool: ["))["progress"]
    assert await fleet.read_state() == ("pool: [",)


async def test_the_health_of_a_client_that_ignores_invalid_content_is_not_evidence(fleet):
    await fleet.add()
    assert (await fleet.roll_out("--force --require-evidence health"))["evidence"] == "health"
    for option in ("--require-evidence health", "--require-evidence address"):
        assert (await fleet.roll_out(f"--force {option}", "pool: [", fails="ignores invalid"))["steps"] == []
    forced = await fleet.roll_out("--force", "pool: [")
    assert forced["evidence"] == "connection"
    assert "stayed healthy" not in forced["progress"]


async def test_an_sdk_client_that_starts_with_unparsable_content_fails_the_step(fleet):
    pod, client = await fleet.add(ip="127.0.0.1"), Client(fleet.registry.address)
    rollout = asyncio.create_task(
        fleet.roll_out("--steps 100% --pause 3s", "a: {{ x }}", fails="cannot parse")
    )
    await until(lambda: len(pod.seen) > 1)
    async with client, client.config("app.yaml") as config:
        assert config.value_problem
        await rollout
        await fleet.wait_for_client("127.0.0.1", state="delivered", md5=OLD_MD5)


async def test_missing_and_managed_configurations_are_rejected(fleet):
    await fleet.roll_out("--group OTHER", fails="does not exist")
    await fleet.write("DELETE", "")
    await fleet.roll_out(fails="does not exist")
    await fleet.registry.request("PUT", APP, data=b"a: 1", headers={SOURCE_HEADER: "configmap shop/app"})
    await fleet.roll_out(fails="managed by configmap shop/app")


@pytest.mark.parametrize(
    "options",
    [
        *(
            f"--steps '{s}'"
            for s in ("", "0,100", "50", "50,25,100", "5,5,100", "5,200", "nan,100", "5,,100")
        ),
        *("--pause -1s", "--pause soon", "--timeout 0", "-o name", "--etag abc", "--proposal file"),
        "--proposal",
    ],
)
def test_invalid_options_are_rejected(options):
    arguments = ["--at", "127.0.0.1:1", "config", "rollout", "app.yaml", *shlex.split(options)]
    result = CliRunner().invoke(main, arguments, NEW)
    assert result.exit_code == 2
    assert options.split()[0].replace("--proposal", "--") in result.stderr


async def test_a_proposal_is_published_after_its_rollout(fleet):
    await fleet.add(2)
    await fleet.write("PUT", "/proposal?note=Bigger", NEW)
    etag = (await fleet.write("GET", "/proposal"))["etag"]
    await fleet.roll_out("--proposal --etag stale", fails="since you reviewed it")
    assert fleet.list_reached() == []
    await fleet.roll_out(f"--proposal --etag {etag}")
    assert await fleet.read_state() == (NEW,)
    assert (await fleet.write("GET", "/history"))["versions"][0]["note"] == "Bigger"
    assert (await fleet.registry.request("GET", f"{APP}/proposal"))[0] == 404


async def test_the_steps_of_a_proposal_include_its_data_key(fleet):
    keys = []

    async def read_key(_):
        async with fleet.http.get(f"{fleet.registry.url}{APP}/gray/beta") as response:
            keys.append(response.headers.get(ENCRYPTED_DATA_KEY_HEADER))

    await fleet.add(react=read_key)
    headers = {ENCRYPTED_DATA_KEY_HEADER: "c2VjcmV0"}
    await fleet.registry.request("PUT", f"{APP}/proposal", data=NEW.encode(), headers=headers)
    await fleet.roll_out(f"--proposal --etag {(await fleet.write('GET', '/proposal'))['etag']}")
    assert keys == ["c2VjcmV0"]


@pytest.mark.parametrize("steps", ["5,100", "100"])
@pytest.mark.parametrize("change", [("PUT", "/proposal", "pool: 9"), ("DELETE", "/proposal")])
async def test_a_proposal_that_changes_during_its_rollout_is_not_published(fleet, steps, change):
    await fleet.add(react=lambda _: fleet.write(*change))
    await fleet.write("PUT", "/proposal", NEW)
    etag = (await fleet.write("GET", "/proposal"))["etag"]
    await fleet.roll_out(f"--proposal --etag {etag} --steps {steps}", fails="proposal")
    assert await fleet.read_state() == (OLD,)


async def test_a_real_sidecar_reports_a_failed_reload(fleet, tmp_path):
    async with (
        running_application() as application,
        running_sidecar(fleet.registry.address, tmp_path / "files", application),
    ):
        await wait_for_states(fleet.registry, "delivered")
        await fleet.roll_out()
        application.status = 500
        await fleet.roll_out(content="pool: 3", fails="returned status 500")
        await until(lambda: (tmp_path / "files/app.yaml").read_text() == NEW)


@pytest.mark.parametrize("applies", [True, False])
@pytest.mark.parametrize("kind", ["http", "grpc"])
async def test_nacos_clients_are_verified(fleet, kind, applies):
    async def poll(md5):
        url = f"{fleet.registry.url}/nacos/v1/cs/configs/listener"
        form = {"Listening-Configs": f"app.yaml\x02DEFAULT_GROUP\x02{md5}\x01"}
        async with fleet.http.post(url, data=form, headers={"Long-Pulling-Timeout": "30000"}) as response:
            await response.read()

    async def listen(md5):
        contexts = [{"dataId": "app.yaml", "group": "DEFAULT_GROUP", "md5": md5}]
        await client.ask("ConfigBatchListenRequest", listen=True, configListenContexts=contexts)
        await client.hear("ConfigChangeNotifyRequest")

    async def run_client():
        for md5 in (OLD_MD5, NEW_MD5)[: 1 + applies]:
            await (poll if kind == "http" else listen)(md5)

    client = RawGrpcClient(fleet.registry.server.grpc_port)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        await client.set_up(client_ip="127.0.0.1")
        fleet.tasks.append(asyncio.create_task(run_client()))
        await fleet.wait_for_client("127.0.0.1", state="delivered", protocol=kind, health="")
        result = await fleet.roll_out(
            "" if applies else SHORT_TIMEOUT, fails=None if applies else "has not applied"
        )
        assert result["evidence"] == ("connection" if applies else None)
        assert result["progress"].count("nothing shows that the application works") == (3 if applies else 0)
        assert await fleet.read_state() == (NEW if applies else OLD,)


@pytest.mark.parametrize("restarted", ["registry", "operator"])
async def test_a_step_whose_history_is_lost_is_delivered_again(fleet, restarted):
    """The content crashes an application once, when it arrives, so a longer pause would reveal nothing."""
    for _ in range(2):
        await (await fleet.add(announces={}, registers=False)).report(restarts=int(restarted == "operator"))
    await fleet.write("PUT", "/gray/beta?clients=pod:pod-0", NEW)
    await fleet.wait_for_client("pod:pod-0", md5=NEW_MD5, state="delivered")
    if restarted == "registry":
        fleet.registry.server.configs.subscriptions.disconnects.recorded_since = time.time()
    fleet.pods[0].react = lambda pod: pod.report(restarts=2)
    result = await fleet.roll_out("--require-evidence address", fails="a container in its pod restarted")
    assert "Repeating all steps" in result["progress"]
    assert (fleet.pods[0].seen[:4], await fleet.read_state()) == ([OLD_MD5, NEW_MD5] * 2, (OLD,))


async def test_a_rollout_survives_a_restart_of_the_registry(tmp_path, monkeypatch):
    with structlog.testing.capture_logs():
        monkeypatch.setattr(judge, "RECONNECT_TIME", 1)
        async with replicas(tmp_path, 1) as cluster, running_application() as application:
            (registry,) = await cluster.ready()
            fleet = Fleet(registry, None)
            await fleet.write("PUT", "", OLD)
            async with (
                running_sidecar(registry.address, tmp_path / "files", application),
                Client(registry.address) as client,
                client.register(an_entry(ip="127.0.0.1")),
            ):
                await fleet.wait_for_client("127.0.0.1", state="delivered", health="healthy")
                rollout = asyncio.create_task(fleet.roll_out("--steps 100 --pause 3s"))
                await fleet.wait_for_client("127.0.0.1", md5=NEW_MD5)
                await registry.stop()
                assert not rollout.done()
                await cluster.ready(http_port=registry.server.http_port)
                assert (await rollout)["status"] == "promoted"


async def test_a_publish_between_two_requests_is_not_reported_as_a_stop(fleet, monkeypatch):
    async def publish_first(release):
        if release.beta is not None:
            await release._send("PUT", "", dict, b"pool: 9")
        return await fetch_beta(release)

    fetch_beta = rollout_release.RolloutRelease._fetch_beta
    monkeypatch.setattr(rollout_release.RolloutRelease, "_fetch_beta", publish_first)
    await fleet.add()
    await fleet.roll_out(fails="someone else published")

"""Staged rollouts of ConfigMaps, with a real registry and clients that react to the new content."""

import asyncio
import json
import shutil
import time

import click
import msgspec
import pytest
from tests.support.registry.catalog import an_entry
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import starter
from tests.support.sidecar.config_delivery import running_application, running_sidecar
from tests.support.sidecar.rollout_fleet import APP, NEW, NEW_MD5, OLD, OLD_MD5, Fleet, Pod, running_fleet
from tests.support.timeouts import until

from rollbook import Client, events, protocol
from rollbook.errors import Problem
from rollbook.model.configs import SOURCE_HEADER, ConfigKey
from rollbook_cli.manifests import config_map_wait
from rollbook_common.api.rollout_updates import RolloutUpdate
from rollbook_common.rollouts import driver, judge
from rollbook_common.rollouts.change import Precedent
from rollbook_operator.configs import config_map_sync, map_rollout
from rollbook_operator.configs.config_map_sync import ConfigPublisher
from rollbook_operator.configs.core import config_map_parser
from rollbook_operator.configs.core.config_map_parser import (
    OVERWRITE,
    PUBLISH_LABEL,
    ROLLOUT_EVIDENCE,
    ROLLOUT_PAUSE,
    ROLLOUT_STEPS,
    parse_config_map,
)
from rollbook_operator.core.resource_kinds import ResourceName
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.registry_client import RegistryClient
from rollbook_registry.auth import audit

pytestmark = pytest.mark.slow

STAGED = {ROLLOUT_STEPS: "5%,50%,100%", ROLLOUT_PAUSE: "200ms"}
SLOW = STAGED | {ROLLOUT_PAUSE: "1h"}
SOURCE = "configmap shop/app"
KEY = ConfigKey("public", "DEFAULT_GROUP", "app.yaml")


class Operator:
    """The operator's publisher for one ConfigMap. It can be stopped and started again."""

    def __init__(self, fleet):
        self.fleet, self.events, self.manifest, self.task = fleet, [], None, None
        self.starting, self.generations = set(), {}

    async def start(self):
        registry, listed = self.fleet.registry, asyncio.Event()
        listed.set()
        self.client = RegistryClient(
            lambda: f"ws://{registry.address}/session",
            port=registry.server.http_port,
            epoch=None,
            token=lambda: None,
            ssl_context=None,
        )
        await self.client.__aenter__()
        self.publisher = ConfigPublisher(
            self.client,
            self,
            OperatorMetrics(),
            fetch_map=self._fetch,
            admin_namespace="rollbook",
            interval=0.3,
            max_removal_share=1,
            pods=map_rollout.PodKnowledge(listed, lambda namespace: namespace in self.starting),
        )
        found = self.manifest and parse_config_map(self.manifest)
        maps = {name: parse_config_map(each).summary for name, each in self.generations.items()}
        self.publisher.replace_maps(maps | ({found.summary.name: found.summary} if found else {}))
        self.task = asyncio.create_task(self.publisher.publish_changes())

    async def stop(self):
        assert not self.task.done()
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)
        await self.client.__aexit__()

    async def _fetch(self, name):
        manifest = self.generations.get(name, self.manifest)
        return manifest and parse_config_map(manifest)

    def record_event(self, _, *, reason, note, is_warning):
        self.events.append(f"{'Warning' if is_warning else 'Normal'} {reason}: {note}")

    def apply(self, content, annotations=STAGED, **more):
        metadata = {
            "name": "app",
            "namespace": "shop",
            "uid": "u",
            "creationTimestamp": "2026-01-01T00:00:00Z",
        }
        metadata |= {"labels": {PUBLISH_LABEL: "true"}, "annotations": annotations}
        self.manifest = {"kind": "ConfigMap", "metadata": metadata, "data": {"app.yaml": content, **more}}
        self.publisher.observe_map(ResourceName("shop", "app"), parse_config_map(self.manifest).summary)

    def generate(self, suffix, annotations, data):
        """Create a generation as Kustomize does, and leave the earlier ones in place."""
        name = ResourceName("shop", f"app-{suffix * 10}")
        created = f"2026-01-01T00:01:0{len(self.generations)}Z"
        metadata = {**name._asdict(), "uid": name.name, "creationTimestamp": created}
        metadata |= {"labels": {PUBLISH_LABEL: "true"}, "annotations": annotations}
        self.manifest = self.generations[name] = {"kind": "ConfigMap", "metadata": metadata, "data": data}
        self.publisher.observe_map(name, parse_config_map(self.manifest).summary)
        return name

    async def wait(self, *, fails=None):
        """Run the command that a pipeline would run."""
        result = await self.fleet.run_cli("config wait -f - --timeout 20s", json.dumps(self.manifest))
        assert result.exit_code == (0 if fails is None else 1), (result.output, self.events)
        assert (fails or "published") in result.output
        return result.output

    async def shows(self, text):
        await until(lambda: any(text in event for event in self.events))

    async def reconcile(self):
        """Wait until the operator has compared everything twice."""
        for _ in range(3):
            self.publisher.handle_session_event(events.Connected("ws://registry"))
            await until(lambda: not self.publisher._is_stale)


@pytest.fixture
async def fleet(monkeypatch, tmp_path):
    async with starter(tmp_path) as start, running_fleet(start, monkeypatch) as fleet:
        yield fleet


@pytest.fixture
async def operator(fleet, monkeypatch):
    monkeypatch.setattr(config_map_sync, "ROUND_PAUSE", 0.01)
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.01)
    monkeypatch.setattr(config_map_wait, "POLL_INTERVAL", 0.1)
    monkeypatch.setattr(driver, "RETURN_TIME", 30)
    monkeypatch.setattr(driver, "CREATION_TIME", 0)
    monkeypatch.setattr(map_rollout, "RETRY_INTERVAL", 0.1)
    operator = Operator(fleet)
    await operator.start()
    operator.apply(OLD)
    await operator.wait()
    yield operator
    await operator.stop()


async def read_rollouts(fleet):
    configs = (await fleet.registry.request("GET", "/config-rollouts"))[1]["configs"]
    return {
        config["data_id"]: (config["rollout"]["state"], config["rollout"]["percent"]) for config in configs
    }


async def start_slowly(fleet, operator, **more):
    await fleet.add(4, announces={})
    operator.apply(NEW, SLOW, **more)
    await until(fleet.list_reached)


async def test_a_good_change_reaches_all_pods_in_steps(fleet, operator):
    await fleet.add(4, announces={})
    operator.apply(NEW)
    await operator.wait()
    await operator.shows("published app.yaml to public/DEFAULT_GROUP; 4 clients stayed healthy")
    steps = [event.partition("releasing to ")[2] for event in operator.events if "Step" in event]
    assert steps == [f"{count} of 4 clients" for count in (1, 2, 4)]
    assert (await fleet.read_state(), await read_rollouts(fleet)) == ((NEW,), {})
    assert [pod.seen for pod in fleet.pods] == [[OLD_MD5, NEW_MD5]] * 4
    assert [version["md5"] for version in (await fleet.write("GET", "/history"))["versions"]] == [
        NEW_MD5,
        OLD_MD5,
        OLD_MD5,
    ]


async def test_generations_are_staged_like_edits(fleet, operator):
    async def list_ids():
        return {each["data_id"] for each in (await fleet.registry.request("GET", "/configs"))[1]["configs"]}

    operator.publisher.observe_map(ResourceName("shop", "app"), None)
    operator.generate("b", STAGED, {"app.yaml": OLD, "removed": "1"})
    await operator.wait()
    first = operator.manifest
    await fleet.add(4, announces={})

    # Deleting the newest generation ends its rollout.
    second = operator.generate("c", SLOW, {"app.yaml": NEW})
    await until(fleet.list_reached)
    await operator.reconcile()
    assert await list_ids() == {"app.yaml", "removed"}
    del operator.generations[second]
    operator.manifest = first
    operator.publisher.observe_map(second, None)
    await operator.wait()
    assert (await fleet.read_state(), await read_rollouts(fleet)) == ((OLD,), {})

    # A newer generation replaces a running rollout, even after a restart.
    operator.events.clear()
    operator.generate("d", SLOW, {"app.yaml": "a: 3"})
    await operator.shows("releasing to 1 of 4")
    await operator.stop()
    operator.generate("f", STAGED, {"app.yaml": NEW})
    await operator.start()
    assert "4 clients stayed healthy" in await operator.wait()
    assert (await fleet.read_state(), await read_rollouts(fleet)) == ((NEW,), {})
    await until(lambda: len(operator.publisher._owners.published) == 1)
    assert await list_ids() == {"app.yaml"}


async def test_a_failure_is_shown_everywhere_and_lasts_until_the_change_is_reverted(
    fleet, operator, monkeypatch
):
    audited = []
    monkeypatch.setattr(audit, "audit", lambda action, **fields: audited.append((action, fields)))
    await fleet.add(3, announces={}, react=Pod.crash)
    operator.apply(NEW)
    reason = "pod-0 at 127.0.1.1: its instance turned unhealthy"
    await operator.wait(fails=f"failed at step 5%: {reason}")
    await operator.shows(f"Warning ConfigRolloutFailed: the rollout stopped at step 5%: {reason}")
    for command, text in {
        "config list": "rollout failed",
        "config describe app.yaml": reason,
        "doctor": reason,
    }.items():
        assert text in (await fleet.run_cli(command)).output
    for page in ("/console", "/console/configs", "/console/configs/public/DEFAULT_GROUP/app.yaml"):
        assert "rollout failed" in await fleet.registry.text(page)
    assert 'rollbook_config_rollouts{state="failed"} 1' in await fleet.registry.text("/metrics")
    (halt,) = (
        fields for action, fields in audited if action == "config.halt" and fields["result"] == "success"
    )
    assert (halt["target"], reason in halt["detail"]) == (SOURCE, True)

    await operator.stop()
    operator.events.clear()
    await operator.start()
    await operator.shows("the rollout stopped at step 5%")
    await operator.reconcile()
    assert (fleet.list_reached(), await fleet.read_state()) == (["pod-0"], (OLD,))
    assert fleet.pods[0].seen == [OLD_MD5, NEW_MD5, OLD_MD5]

    operator.apply(OLD)
    await operator.wait()
    assert await read_rollouts(fleet) == {}
    await operator.shows("ConfigRolloutCanceled")


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("content", "annotations"),
    [(NEW, {ROLLOUT_PAUSE: "1h"}), ("pool: 3", {}), (OLD, SLOW), ("pool: 3", STAGED)],
)
async def test_a_newer_change_replaces_a_running_rollout(fleet, operator, content, annotations, restarts):
    await start_slowly(fleet, operator)
    if restarts:
        await operator.stop()
    operator.events.clear()
    operator.apply(content, annotations)
    if restarts:
        await operator.start()
    await operator.wait()
    assert (await fleet.read_state(), await read_rollouts(fleet)) == ((content,), {})
    assert any("Step 5%" in event for event in operator.events) == (annotations == STAGED)


async def test_another_operator_repeats_the_current_step_and_continues(fleet, operator):
    stopped = asyncio.Event()

    async def stop_operator(_):
        await operator.stop()
        stopped.set()

    await fleet.add(announces={})
    await fleet.add(announces={}, react=stop_operator)
    await fleet.add(2, announces={})
    operator.apply(NEW)
    await stopped.wait()
    assert await read_rollouts(fleet) == {"app.yaml": ("running", 50)}
    operator.events.clear()
    await operator.start()
    await operator.wait()
    assert [event.split()[3] for event in operator.events if "Step" in event] == ["50%:", "100%:"]
    assert [pod.seen for pod in fleet.pods] == [[OLD_MD5, NEW_MD5]] * 4


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("trouble", ["crash", "stop"])
async def test_a_crash_or_a_manual_stop_is_final_even_if_no_operator_was_running(
    fleet, operator, trouble, restarts
):
    await start_slowly(fleet, operator)
    if restarts:
        await operator.stop()
    await (fleet.pods[0].flap() if trouble == "crash" else fleet.write("DELETE", "/gray/beta"))
    if restarts:
        await operator.start()
    await operator.wait(fails="turned unhealthy" if trouble == "crash" else "someone stopped")
    assert (fleet.list_reached(), await fleet.read_state()) == (["pod-0"], (OLD,))


@pytest.mark.parametrize("count", [1, pytest.param(30, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("fails", [False, True])
async def test_keys_that_change_together_reach_the_same_pods_and_share_the_outcome(
    fleet, operator, fails, count
):
    names = [f"other-{number}" for number in range(count)]
    operator.apply(OLD, removed="1", **dict.fromkeys(names, "1"))
    await operator.wait()
    rules = []

    async def react(pod):
        for name in ("app.yaml", names[0]):
            _, found, _ = await fleet.registry.request("GET", f"/configs/{name}/gray")
            rules.extend(release["clients"] for release in found["gray"])
        if fails:
            await pod.crash()

    await fleet.add(announces={}, react=react)
    await fleet.add(announces={})
    operator.apply(NEW, **dict.fromkeys(names, "2"))
    await operator.wait(fails="unhealthy" if fails else None)
    await operator.reconcile()
    assert rules == [["pod:new", "pod:pod-0"]] * 2
    assert {await fleet.registry.text(f"/configs/{name}") for name in names} == {"1" if fails else "2"}
    assert len(await read_rollouts(fleet)) == (count + 1 if fails else 0)
    await until(
        lambda: fleet.registry.server.configs.catalog.exists(KEY._replace(data_id="removed")) == fails
    )


async def test_each_key_is_verified_by_its_own_clients_from_the_first_step(fleet, operator, monkeypatch):
    monkeypatch.setattr(config_map_parser, "DEFAULT_TIMEOUT", 1)
    operator.apply(OLD, other="1")
    await operator.wait()
    await fleet.add(2, announces={})
    session = await fleet.open_session("127.0.9.9", {"pod": "stuck"})
    config = await session.ask(protocol.SubscribeConfig(id=1, data_id="other"), protocol.Config)
    await session.say(protocol.AckConfig(data_id="other", md5=config.md5))
    await session.ask(protocol.Ping(), protocol.Pong)
    operator.apply(NEW, other="2")
    await operator.wait(fails="failed at step 5%: pod:stuck at 127.0.9.9: it has not applied the content")
    assert fleet.list_reached() == ["pod-0"]


async def test_new_and_unused_keys_are_published_directly(fleet, operator):
    operator.apply(NEW, SLOW, added="1")
    await operator.wait()
    await operator.shows(
        "published app.yaml, added to public/DEFAULT_GROUP; nothing was verified, because no"
    )
    operator.apply(NEW, SLOW, added="1", alone="1")
    assert "published; nothing was verified" in await operator.wait()
    assert (await fleet.registry.request("GET", "/configs/alone/history"))[1]["versions"][0]["version"] == 1


async def test_clients_that_have_not_reconnected_yet_are_not_mistaken_for_none(fleet, operator, monkeypatch):
    monkeypatch.setattr(judge, "RECONNECT_TIME", 3600)
    operator.apply(NEW)
    await until(lambda: fleet.registry.server.configs.catalog.rollouts)
    await operator.reconcile()
    assert await fleet.read_state() == (OLD, (NEW, ["pod:new"]))
    assert await read_rollouts(fleet) == {"app.yaml": ("running", 0)}


@pytest.mark.parametrize(
    ("annotations", "named"),
    [
        ({ROLLOUT_STEPS: "5%,25%"}, "end with 100%"),
        ({ROLLOUT_STEPS: ""}, ROLLOUT_STEPS),
        (STAGED | {ROLLOUT_PAUSE: "soon"}, "a duration"),
        (STAGED | {ROLLOUT_PAUSE: "25h"}, "24h"),
        (STAGED | {ROLLOUT_EVIDENCE: "true"}, "health or address"),
        ({"rollbook.io/rollout-step": "5,100"}, "unknown annotation"),
        ({"rollbook.io/rolout-steps": "5,100"}, "unknown annotation"),
    ],
)
async def test_an_invalid_annotation_holds_back_the_change(fleet, operator, annotations, named):
    operator.apply(NEW, annotations, added="1")
    await operator.wait(fails=named)
    assert await fleet.read_state() == (OLD,)
    assert (await fleet.registry.request("GET", "/configs/added"))[0] == 404
    operator.apply(NEW)
    await operator.wait()


@pytest.mark.parametrize("is_selected", [False, True])
async def test_a_rollout_waits_for_pods_that_are_being_recreated(fleet, operator, is_selected):
    pod = await fleet.add(announces={}, react=Pod.terminate)
    if not is_selected:
        await pod.terminate()
    operator.apply(NEW)
    await until(lambda: fleet.registry.server.configs.catalog.rollouts and pod.session.ws.closed)
    await operator.reconcile()
    assert (await read_rollouts(fleet))["app.yaml"][0] == "running"
    await fleet.add(announces={})
    await operator.wait()
    await operator.shows("1 client stayed healthy")


async def test_a_recreated_config_map_is_staged_if_pods_have_kept_the_file(fleet, operator, tmp_path):
    async with (
        running_application() as application,
        running_sidecar(fleet.registry.address, tmp_path / "files", application),
    ):
        await fleet.wait_for_client("pod:pod-1", state="delivered", md5=OLD_MD5)
        operator.manifest = None
        operator.publisher.observe_map(ResourceName("shop", "app"), None)
        await fleet.wait_for_client("pod:pod-1", state="file_kept")
        operator.apply(NEW, SLOW)
        await operator.shows("Step 5%")
        assert await fleet.read_state() == (OLD, (NEW, ["pod:new", "pod:pod-1"]))


async def test_waiting_ends_when_a_newer_change_replaces_the_rollout(fleet, operator):
    await start_slowly(fleet, operator)
    wait = config_map_wait._Wait(msgspec.convert(operator.manifest, config_map_wait._ConfigMap))
    assert wait.find_delay(await operator.client.list_configs({})) == "rollout running at step 5%"
    operator.events.clear()
    operator.apply("pool: 3", SLOW)
    await operator.shows("Step 5%")
    with pytest.raises(click.ClickException, match="a newer change"):
        wait.find_delay(await operator.client.list_configs({}))


async def test_a_change_during_the_last_step_waits_for_the_pods_to_return(fleet, operator):
    await fleet.add(2, announces={})
    operator.apply(NEW, SLOW | {ROLLOUT_STEPS: "100"})
    await until(lambda: len(fleet.list_reached()) == 2)
    operator.apply("pool: 3")
    await operator.wait()
    assert not [event for event in operator.events if event.startswith("Warning")]


async def test_a_new_syntax_error_is_held_back_without_quoting_the_content(fleet, operator):
    operator.apply("secret: [")
    await operator.wait(fails="app.yaml is not valid yaml: line 1")
    assert (await fleet.read_state(), "secret" in str(operator.events)) == ((OLD,), False)
    for notes, content in [({}, "secret: ["), (STAGED, "still: [")]:
        operator.apply(content, notes)
        await operator.wait()


async def test_the_registrys_rejection_of_broken_content_is_reported(fleet, operator, monkeypatch):
    operator.apply("secret: [", {})
    await operator.wait()
    center = fleet.registry.server.configs
    monkeypatch.setattr(center.writer, "_check_content", center.broken.check_write)
    for notes, content, line in [(STAGED, "secret: {", 1), ({}, "\nsecret: {", 2)]:
        operator.apply(content, notes)
        await operator.shows(f"does not parse (--reject-broken-configs): line {line}")
    assert "secret" not in str(operator.events)


async def test_an_invalid_value_holds_back_the_other_keys(fleet, operator):
    operator.apply(OLD, other="1")
    await operator.wait()
    operator.apply(NEW, other=" ")
    await operator.wait(fails="other must not be blank")
    await operator.shows("the new value of other is invalid")
    assert await fleet.read_state() == (OLD,)


async def test_a_manual_gray_release_is_kept_and_only_delays_the_rollout(fleet, operator):
    await fleet.add(announces={})
    await fleet.write("PUT", "/gray/beta?ips=127.0.9.9", "pool: 9")
    operator.apply(NEW)
    await operator.wait(fails="already has a gray release")
    await operator.reconcile()
    assert await fleet.read_state() == (OLD, ("pool: 9", ["127.0.9.9"]))
    assert sum("cannot begin" in event for event in operator.events) == 1
    await fleet.write("DELETE", "/gray/beta")
    await operator.shows("1 client stayed healthy")


async def test_content_that_replaces_a_manual_configuration_is_staged_too(fleet, operator):
    await fleet.registry.request("PUT", "/configs/manual", data=b"1")
    await start_slowly(fleet, operator)
    operator.apply(NEW, SLOW | {OVERWRITE: "true"}, manual="2")
    await until(lambda: len(fleet.registry.server.configs.catalog.rollouts) == 2)
    assert await fleet.registry.text("/configs/manual/gray/formal") == "1"


@pytest.mark.parametrize("has_failed", [False, True])
async def test_the_previous_content_is_restored_if_the_registry_loses_it(fleet, operator, has_failed):
    await start_slowly(fleet, operator)
    if has_failed:
        await fleet.pods[0].flap()
        await operator.wait(fails="unhealthy")
    operator.events.clear()
    await fleet.write("DELETE", "?force=true")
    await operator.shows("the rollout stopped" if has_failed else "Step 5%")
    assert (await fleet.read_state())[0] == OLD
    assert await read_rollouts(fleet) == {"app.yaml": ("failed" if has_failed else "running", 5)}


@pytest.mark.parametrize("has_volume", [pytest.param(True, marks=pytest.mark.thorough), False])
async def test_a_restart_of_the_registry_does_not_skip_the_verification(tmp_path, monkeypatch, has_volume):
    monkeypatch.setattr(judge, "RECONNECT_TIME", 3)
    async with replicas(tmp_path, 1) as cluster, running_application() as application:
        (registry,) = await cluster.ready()
        operator = Operator(fleet := Fleet(registry, None))
        await operator.start()
        operator.apply(OLD)
        await operator.wait()
        async with running_sidecar(registry.address, tmp_path / "files", application):
            await fleet.wait_for_client("pod:pod-1", state="delivered", md5=OLD_MD5)
            operator.apply(NEW, {ROLLOUT_STEPS: "100", ROLLOUT_PAUSE: "3s"})
            await fleet.wait_for_client("pod:pod-1", state="delivered", md5=NEW_MD5)
            await registry.stop()
            if not has_volume:
                shutil.rmtree(registry.server.settings.data_dir)
            restarted_at = time.time()
            (fleet.registry,) = await cluster.ready(http_port=registry.server.http_port)
            await operator.wait()
            await operator.shows("1 client stayed connected")
            promoted, previous, *_ = (await fleet.write("GET", "/history"))["versions"]
            assert (promoted["md5"], previous["md5"]) == (NEW_MD5, OLD_MD5)
            assert promoted["changed_at"] >= restarted_at + 3
            assert await fleet.read_state() == (NEW,)
        await operator.stop()


async def test_deleting_the_config_map_leaves_no_gray_release(fleet, operator):
    await start_slowly(fleet, operator)
    operator.manifest = None
    operator.publisher.observe_map(ResourceName("shop", "app"), None)
    await until(lambda: not fleet.registry.server.configs.catalog.exists(KEY))
    assert await read_rollouts(fleet) == {}


async def test_only_the_current_rollout_can_promote(fleet, operator):
    await start_slowly(fleet, operator)
    revision = fleet.registry.server.configs.catalog.rollouts[KEY].rollout.revision
    await operator.stop()

    async def promote(revision, source=SOURCE):
        async with operator.client as client:
            with pytest.raises(Problem) as caught:
                await client.update_rollout(
                    source,
                    RolloutUpdate(state="promoted", configs=[], revision=revision),
                    [(KEY, NEW.encode())],
                )
        return caught.value.detail

    assert "has ended" in await promote("earlier")
    assert "is not managed by" in await promote(revision, "configmap shop/other")
    for path in ("/gray/beta/promote", "/rollback"):
        assert (await fleet.registry.request("POST", APP + path))[0] == 403
    await fleet.write("DELETE", "/gray/beta")
    assert "someone stopped" in await promote(revision)
    await operator.start()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda manifest: manifest["metadata"].pop("namespace"), "metadata.namespace"),
        (lambda manifest: manifest["metadata"].pop("labels"), "contains no ConfigMap"),
        (lambda manifest: manifest.pop("data"), "has no data"),
        (lambda manifest: manifest.update(binaryData={"a": ""}), "binaryData"),
        (lambda manifest: manifest["data"].update(port=1), "Expected `str`"),
    ],
)
async def test_waiting_rejects_a_manifest_that_it_cannot_check(fleet, operator, change, message):
    manifest = json.loads(json.dumps(operator.manifest))
    change(manifest)
    result = await fleet.run_cli("config wait -f -", json.dumps(manifest))
    assert (result.exit_code, message in result.output) == (2, True)


async def test_waiting_does_not_succeed_before_the_operator_has_seen_the_change(fleet, operator):
    result = await fleet.run_cli(
        "config wait -f - --timeout 0", json.dumps(operator.manifest | {"data": {"app.yaml": NEW}})
    )
    assert (result.exit_code, "timed out" in result.output) == (1, True)


@pytest.mark.parametrize("name", ["group", "namespace", "config-type", "config-tags"])
async def test_waiting_does_not_succeed_before_a_changed_annotation_has_been_applied(fleet, operator, name):
    manifest = json.loads(json.dumps(operator.manifest))
    manifest["metadata"]["annotations"][f"rollbook.io/{name}"] = "text"
    result = await fleet.run_cli("config wait -f - --timeout 0", json.dumps(manifest))
    assert (result.exit_code, "timed out" in result.output) == (1, True)
    operator.apply(OLD, manifest["metadata"]["annotations"])
    await operator.wait()


async def test_waiting_does_not_succeed_before_a_return_to_the_default_namespace(fleet, operator):
    manifest = json.dumps(operator.manifest)
    operator.apply(OLD, STAGED | {"rollbook.io/namespace": "test"})
    await operator.wait()
    result = await fleet.run_cli("config wait -f - --timeout 0", manifest)
    assert (result.exit_code, "timed out" in result.output) == (1, True)
    operator.apply(OLD)
    await operator.wait()


async def test_the_default_namespace_follows_the_namespace_rules(tmp_path):
    async with starter(tmp_path) as start:
        registry = await start(kubernetes_namespaces=("shop=retail/*", "*=./*"))
        for name, expected in {"shop": "retail", "bank": "bank", "Not valid": ""}.items():
            headers = {"Rollbook-Kubernetes-Namespace": name}
            page = (await registry.request("GET", "/config-rollouts", headers=headers))[1]
            assert page["default_namespace"] == expected


async def test_a_rollback_is_immediate_but_the_reverted_content_is_staged_again(fleet, operator):
    await fleet.add(2, announces={})
    operator.apply(NEW, removed_again="1")
    await operator.wait()
    for pod in fleet.pods:
        await pod.crash()
    operator.apply(OLD, SLOW)
    assert "reverts to previously served content" in await operator.wait()
    assert await fleet.read_state() == (OLD,)
    for pod in fleet.pods:
        await pod.flap()
        await fleet.wait_for_client(pod.name, health="healthy")
    operator.events.clear()
    operator.apply(NEW, SLOW)
    await operator.shows("Step 5%")
    assert (await fleet.read_state())[0] == OLD


@pytest.mark.parametrize("response_arrives", [True, False])
async def test_a_revert_at_the_moment_of_promotion_is_a_rollback(
    fleet, operator, monkeypatch, response_arrives
):
    update_rollout, reverted = operator.client.update_rollout, asyncio.Event()

    async def revert_after_promotion(source, update, *arguments, **options):
        await update_rollout(source, update, *arguments, **options)
        if update.state == "promoted" and not reverted.is_set():
            operator.apply(OLD)
            reverted.set()
            if not response_arrives:
                await asyncio.Event().wait()

    monkeypatch.setattr(operator.client, "update_rollout", revert_after_promotion)
    monkeypatch.setattr(operator.publisher, "_interval", 3600)
    await fleet.add(2, announces={})
    operator.apply(NEW)
    await reverted.wait()
    assert driver.ROLLBACK in await operator.wait()
    assert await fleet.read_state() == (OLD,)


@pytest.mark.parametrize("recovers", [True, False])
async def test_a_fix_reaches_unhealthy_clients_and_passes_only_if_they_recover(
    fleet, operator, monkeypatch, recovers
):
    async def restart(pod):
        await pod.report(ready=False, restarts=1)
        await pod.report(ready=recovers, restarts=1)

    monkeypatch.setattr(config_map_parser, "DEFAULT_TIMEOUT", 60 if recovers else 0.5)
    for _ in range(3):
        await (await fleet.add(announces={}, registers=False, react=restart)).report(ready=False)
    operator.apply(NEW)
    await operator.wait(fails=None if recovers else "it has not become healthy with the new content")
    assert len(fleet.list_reached()) == (3 if recovers else 1)
    assert (await fleet.write("GET", "/history"))["versions"][0]["is_fix"] is recovers


@pytest.mark.parametrize(
    ("reports", "reason"),
    [
        ([{"ready": True}], None),
        ([{"ready": False, "terminating": True}], None),
        ([{"ready": False, "restarts": 1}], "a container in its pod restarted"),
        ([], "has not become healthy"),
    ],
)
async def test_a_pod_that_starts_during_the_rollout_gets_the_content_and_must_become_ready(
    fleet, operator, monkeypatch, reports, reason
):
    monkeypatch.setattr(config_map_parser, "DEFAULT_TIMEOUT", 60 if reports else 0.5)
    for _ in range(4):
        old = await fleet.add(announces={"reloads": "false", "uptime": "3600"}, registers=False)
        await old.report()
    operator.apply(NEW, STAGED | {ROLLOUT_PAUSE: "1s"})
    await until(fleet.list_reached)
    starting = {"announces": {"reloads": "false", "uptime": "0"}, "registers": False}
    await fleet.operator.say(protocol.PodStatus(id=6, pods=[protocol.PodHealth(uid="pod-4")]))
    new = await fleet.add(**starting)
    assert new.seen == [NEW_MD5]
    catalog = fleet.registry.server.configs.catalog
    await until(lambda: "pod:pod-4" in catalog.gray_versions(KEY)[0].record.rule.clients)
    for report in reports:
        await new.report(**report)
    output = await operator.wait(fails=reason)
    if reason is None:
        has_left = "terminating" in reports[0]
        assert ("no evidence that any application has read the content" in output) == has_left
        assert ("no pod started with the content" in output) == has_left


@pytest.mark.parametrize("has_clients", [True, False])
@pytest.mark.parametrize("crashes", [True, False])
async def test_the_promotion_waits_for_a_pod_that_has_not_read_the_content_yet(
    fleet, operator, has_clients, crashes
):
    if has_clients:
        await fleet.add(announces={})
    operator.starting.add("shop")
    operator.apply(NEW, STAGED | {ROLLOUT_STEPS: "100", ROLLOUT_PAUSE: "0s"})
    await until(lambda: fleet.registry.server.configs.catalog.gray_versions(KEY))
    await operator.reconcile()
    await fleet.operator.say(
        protocol.PodStatus(id=6, pods=[protocol.PodHealth(uid=f"pod-{len(fleet.pods)}")])
    )
    new = await fleet.add(announces={"uptime": "0"}, registers=False)
    await operator.reconcile()
    assert (new.seen, (await fleet.read_state())[0]) == ([NEW_MD5], OLD)
    await new.report(ready=not crashes, restarts=int(crashes))
    operator.starting.clear()
    assert "no pod started" not in await operator.wait(fails="restarted" if crashes else None)


async def test_a_config_map_can_require_the_health_of_the_pods_themselves(fleet, operator):
    await fleet.operator.register(an_entry(ip="127.0.9.9"))
    session = await fleet.open_session("127.0.9.9")
    config = await session.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    await session.say(protocol.AckConfig(data_id="app.yaml", md5=config.md5))
    await fleet.wait_for_client("127.0.9.9", evidence="address", state="delivered")
    operator.apply(NEW, STAGED | {ROLLOUT_EVIDENCE: "health"})
    await operator.wait(fails="health evidence is required")
    assert await fleet.read_state() == (OLD,)
    await fleet.add(announces={})
    await session.ws.close()
    await operator.shows("1 client stayed healthy")


async def test_required_evidence_is_not_satisfied_by_the_absence_of_clients(operator):
    operator.apply(NEW, STAGED | {ROLLOUT_EVIDENCE: "health"})
    await operator.wait(fails="no connected client")


@pytest.mark.parametrize("fails", [False, True])
async def test_a_new_key_reaches_only_the_selected_pods_and_shares_the_outcome(fleet, operator, fails):
    statuses = []

    async def react(pod):
        paths = ("/configs/added/gray/beta", "/configs/added/gray/formal")
        statuses.extend([(await fleet.registry.request("GET", path))[0] for path in paths])
        if fails:
            await pod.crash()

    await fleet.add(announces={}, react=react)
    operator.apply(NEW, added="1")
    await operator.wait(fails="unhealthy" if fails else None)
    await operator.reconcile()
    assert statuses == [200, 404]
    catalog, added = fleet.registry.server.configs.catalog, KEY._replace(data_id="added")
    assert (catalog.exists(added), catalog.gray_versions(added)) == (not fails, [])
    operator.apply(OLD)
    await operator.wait()
    assert await read_rollouts(fleet) == {}


async def test_a_new_key_is_checked_for_syntax_errors(fleet, operator):
    operator.apply(OLD, **{"added.json": "{"})
    await operator.wait(fails="added.json is not valid json")
    assert (await fleet.registry.request("GET", "/configs/added.json"))[0] == 404
    operator.apply(OLD, **{"added.json": "{}"})
    await operator.wait()


async def test_a_new_key_that_applications_are_already_watching_is_staged(fleet, operator):
    async with Client(fleet.registry.address) as client, client.config("added") as config:
        operator.apply(OLD, SLOW, added="1")
        await config.wait_for(lambda version: version.gray == "beta")
        await fleet.registry.request("DELETE", "/configs/added/gray/beta")
        await operator.wait(fails="someone stopped")
        await operator.stop()
        await operator.start()
        await operator.reconcile()
        assert (await read_rollouts(fleet), config.exists) == ({"added": ("failed", 5)}, False)


async def test_content_that_was_already_served_is_not_staged_again_after_a_restore(
    fleet, operator, monkeypatch
):
    monkeypatch.setattr(config_map_sync, "find_precedent", lambda *_: Precedent.NONE)
    await fleet.add(announces={})
    operator.apply(OLD, SLOW)
    await operator.reconcile()
    # A restore into an empty store brings older content, and a history that lacks the current content.
    await fleet.registry.request("PUT", APP, data=b"pool: 0", headers={SOURCE_HEADER: SOURCE})
    await operator.wait()
    assert not [event for event in operator.events if "Step" in event]


async def test_the_rollout_restarts_if_a_client_is_lost_with_its_replica(fleet, operator, monkeypatch):
    async def lose_replica(pod):
        fleet.registry.server.configs.subscriptions.disconnects.recorded_since += 0.001
        await pod.disconnect()

    monkeypatch.setattr(config_map_parser, "DEFAULT_TIMEOUT", 1)
    await fleet.add(announces={}, react=lose_replica)
    await fleet.add(announces={})
    operator.apply(NEW)
    await operator.wait()
    await operator.shows("Repeating all steps")

"""ConfigMaps that are published as configurations."""

import asyncio
import base64
import contextlib
import gc
import tracemalloc

import pytest
from tests.support.timeouts import until

from rollbook import events
from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey, compute_md5, make_config_key
from rollbook.model.identifiers import check_data_id
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_operator import retry
from rollbook_operator.configs import config_map_sync
from rollbook_operator.configs.config_map_sync import NOT_PUBLISHED, PUBLISHED, ConfigPublisher
from rollbook_operator.configs.core.config_map_parser import (
    MAX_REPORTED_PROBLEMS,
    OVERWRITE,
    PUBLISH_LABEL,
    TAGS,
    TRANSFER_TO,
    TYPE,
    parse_config_map,
)
from rollbook_operator.configs.map_rollout import PodKnowledge
from rollbook_operator.core.config_source_field import PublishedConfig
from rollbook_operator.core.resource_kinds import ResourceName, resource_name
from rollbook_operator.metrics import OperatorMetrics


def config_map(name="orders", *, where="shop", age=0, label="true", binary=None, notes=None, **data):
    """Return a ConfigMap; ``app_yaml`` stands for the key ``app.yaml``."""
    return {
        "metadata": {
            "name": name,
            "namespace": where,
            "uid": f"uid-{where}-{name}",
            "creationTimestamp": f"2026-01-01T00:00:{age:02}Z",
            "labels": {} if label is None else {PUBLISH_LABEL: label},
            "annotations": notes or {},
        },
        "data": {key.replace("_", "."): text for key, text in data.items()},
        **({"binaryData": {k: base64.b64encode(v).decode() for k, v in binary.items()}} if binary else {}),
    }


def key(data_id="app.yaml", *, namespace="public", group="DEFAULT_GROUP"):
    return ConfigKey(namespace, group, data_id)


# --- parsing ---------------------------------------------------------------------------------------------


def test_each_key_is_a_configuration():
    found = parse_config_map(config_map(app_yaml="a: 1\r\n", notes_txt="\ufeffhello 🙂"))
    assert found.summary.source == "configmap shop/orders"
    assert {key: (config.content, config.published.type) for key, config in found.configs.items()} == {
        key("app.yaml"): (b"a: 1\r\n", "yaml"),
        key("notes.txt"): ("\ufeffhello 🙂".encode(), "text"),
    }
    assert found.problems == ()


def test_annotations_choose_namespace_group_type_and_tags():
    notes = {
        "rollbook.io/namespace": "prod ",
        "rollbook.io/group": " g",
        TYPE: "YAML",
        TAGS: "team-a, blue",
        "kubectl.kubernetes.io/last-applied-configuration": "{}",
    }
    found = parse_config_map(config_map(app="a: 1", notes=notes))
    config = found.configs[key("app", namespace="prod", group="g")].published
    assert (config.type, config.tags, found.problems) == ("yaml", ("team-a", "blue"), ())


def test_default_namespace_follows_the_rules():
    rules = NamespaceRules.parse_rules(("shop=retail/*",), "--kubernetes-namespaces")
    assert list(parse_config_map(config_map(app="1"), rules).configs) == [key("app", namespace="retail")]


@pytest.mark.parametrize("label", [None, "false", "No"])
def test_config_map_that_does_not_opt_in_is_ignored(label):
    assert parse_config_map(config_map(app="1", label=label)) is None


@pytest.mark.parametrize("label", ["true", "True", "yes"])
def test_label_accepts_common_spellings_of_true(label):
    assert parse_config_map(config_map(app="1", label=label)).configs


def test_invalid_keys_are_reported_without_revealing_their_content():
    found = parse_config_map(
        config_map(
            good="1",
            blank=" \n",
            large="secret" * MAX_CONFIG_BYTES,
            binary={"utf16": "secret".encode("utf-16"), "logo": b"\x89PNG", "text": b"secret"},
        )
    )
    assert [each.data_id for each in found.configs] == ["good"]
    problems = dict(zip(("blank", "large", "utf16", "logo", "text"), found.problems, strict=True))
    assert all(problem.startswith(name) for name, problem in problems.items())
    accepted = {
        "blank": "must not be blank",
        "large": f"the limit of {MAX_CONFIG_BYTES}",
        "utf16": "save it as UTF-8",
        "logo": "save it as UTF-8",
        "text": "move it to data",
    }
    assert all(accepted[name] in problem for name, problem in problems.items())
    assert "UTF-16" in problems["utf16"]
    assert "binaryData" in problems["text"]
    assert "secret" not in f"{found!r}"


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"label": "ture"}, PUBLISH_LABEL),
        ({"notes": {"rollbook.io/namespace": "a b"}}, "rollbook.io/namespace"),
        ({"notes": {"rollbook.io/group": "a/b"}}, "rollbook.io/group"),
        ({"notes": {TYPE: "yml"}}, "properties"),
        ({"notes": {OVERWRITE: "maybe"}}, OVERWRITE),
        ({"notes": {TAGS: "a," * 1000}}, "at most 5 tags"),
        ({"notes": {TRANSFER_TO: "preview/orders"}}, "the name of a Kubernetes namespace"),
    ],
)
def test_invalid_label_or_annotation_is_reported(change, named):
    broken = parse_config_map(config_map(app_yaml="1", **change))
    assert named in broken.problems[0]
    assert (broken.configs, broken.summary.is_readable) == ({}, False)


def test_misspelled_annotation_is_reported():
    found = parse_config_map(config_map(app_yaml="1", notes={"rollbook.io/config-typ": "json"}))
    assert found.configs
    assert "unknown annotation rollbook.io/config-typ:" in found.problems[0]


# --- publishing ------------------------------------------------------------------------------------------


class InMemoryConfigRegistry:
    """Stores configurations in memory. ``write_errors`` maps data IDs to errors to raise on publish."""

    def __init__(self):
        self.configs = {}
        self.write_errors = {}
        self.writes = []
        self.reads = 0
        self.last_sources = {}

    async def read_published_configs(self):
        self.reads += 1
        return {key: config for key, (config, _) in self.configs.items() if config.source}

    async def read_rollouts(self):
        return {}

    async def read_last_source(self, key):
        return self.last_sources.get(key, "")

    async def publish_config(self, key, content, config, *, replaced_md5=None):
        await asyncio.sleep(0)
        if key.data_id in self.write_errors:
            raise self.write_errors[key.data_id]
        found = self.configs[key][0].md5 if key in self.configs else ""
        if replaced_md5 is not None and found != replaced_md5:
            raise Problem("precondition_failed", "another text")
        self.writes.append((key.data_id, content))
        self.configs[key] = config, content
        self.last_sources[key] = config.source

    async def delete_config(self, key, source):
        assert self.configs[key][0].source == source
        self.writes.append((key.data_id, None))
        del self.configs[key]

    def contents(self):
        return {key.data_id: content.decode() for key, (_, content) in self.configs.items()}

    def publish_by_hand(self, data_id, text):
        config = PublishedConfig("", compute_md5(text.encode()), "text")
        self.configs[key(data_id)] = config, text.encode()


class FakeEventRecorder:
    def __init__(self):
        self.events = []

    def record_event(self, regarding, *, reason, note, is_warning):
        assert regarding.kind == "ConfigMap"
        assert is_warning is (reason == NOT_PUBLISHED)
        self.events.append((regarding.name, reason, note))


class PublisherHarness:
    def __init__(self, registry, **options):
        self.recorder = FakeEventRecorder()
        self.metrics = OperatorMetrics()
        self.maps = {}
        self.fetched = []
        self.fetch_errors = []
        self._registry = registry
        self.publisher = ConfigPublisher(
            registry,
            self.recorder,
            self.metrics,
            fetch_map=self._fetch,
            admin_namespace="rollbook",
            pods=PodKnowledge(asyncio.Event(), lambda _: False),
            **{"interval": 60.0, "max_removal_share": 0.25, **options},
        )

    async def _fetch(self, name):
        self.fetched.append(name.name)
        if self.fetch_errors:
            raise self.fetch_errors.pop()
        return parse_config_map(self.maps[name]) if name in self.maps else None

    def replace(self, *maps):
        self.maps = {resource_name(each): each for each in maps}
        found = filter(None, map(parse_config_map, maps))
        self.publisher.replace_maps({each.summary.name: each.summary for each in found})

    def change(self, config_map):
        self.maps[resource_name(config_map)] = config_map
        found = parse_config_map(config_map)
        self.publisher.observe_map(resource_name(config_map), found and found.summary)

    def delete(self, name, where="shop"):
        del self.maps[ResourceName(where, name)]
        self.publisher.observe_map(ResourceName(where, name), None)

    async def reconcile(self):
        """Wait until at least one full reconciliation has started and finished."""
        for _ in range(2):
            reads = self._registry.reads
            self.publisher.handle_session_event(events.Connected("ws://registry"))
            await until(lambda reads=reads: self._registry.reads > reads)

    def warnings(self):
        return [(name, note) for name, reason, note in self.recorder.events if reason == NOT_PUBLISHED]


@pytest.fixture
def registry():
    return InMemoryConfigRegistry()


@pytest.fixture
def publishing(registry, monkeypatch):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    monkeypatch.setattr(config_map_sync, "ROUND_PAUSE", 0.001)
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.01)

    @contextlib.asynccontextmanager
    async def run(**options):
        harness = PublisherHarness(registry, **options)
        task = asyncio.create_task(harness.publisher.publish_changes())
        try:
            yield harness
            assert not task.done()
        finally:
            task.cancel()

    return run


async def test_config_map_changes_are_synced_to_the_registry(registry, publishing, eventually):
    async with publishing() as harness:
        harness.replace(config_map(app_yaml="1", b="2"))
        await eventually(lambda: registry.contents() == {"app.yaml": "1", "b": "2"})
        harness.change(config_map(app_yaml="1", b="3"))
        await eventually(lambda: registry.contents() == {"app.yaml": "1", "b": "3"})
        harness.change(config_map(app_yaml="1"))
        await eventually(lambda: registry.contents() == {"app.yaml": "1"})
        harness.change(config_map(app_yaml="1", label="false"))
        await eventually(lambda: registry.contents() == {})
    assert harness.recorder.events[0] == (
        "orders", PUBLISHED, "published app.yaml, b to public/DEFAULT_GROUP"
    )  # fmt: skip


async def test_a_restart_writes_nothing(registry, publishing, eventually):
    for _ in range(2):
        reads = registry.reads
        async with publishing() as harness:
            harness.replace(config_map(app_yaml="1", notes={TAGS: "a,b"}))
            await eventually(lambda reads=reads: registry.reads > reads and registry.configs)
            harness.change(config_map("last", last="1"))
            await eventually(lambda: "last" in registry.contents())
            harness.delete("last")
            await eventually(lambda: "last" not in registry.contents())
    assert registry.writes.count(("app.yaml", b"1")) == 1


async def test_nothing_is_deleted_before_the_list_is_complete(registry, publishing, eventually):
    registry.configs[key("old")] = PublishedConfig("configmap shop/gone", "0", "text"), b"0"
    async with publishing() as harness:
        harness.change(config_map(app_yaml="1"))
        await eventually(lambda: "app.yaml" in registry.contents())
        assert "old" in registry.contents()
        harness.replace(config_map(app_yaml="1"))
        await eventually(lambda: registry.contents() == {"app.yaml": "1"})


async def test_recreating_a_config_map_deletes_nothing(registry, publishing, eventually, monkeypatch):
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 60.0)
    async with publishing() as harness:
        harness.replace(config_map(app_yaml="1"))
        await eventually(lambda: registry.contents() == {"app.yaml": "1"})
        harness.delete("orders")
        harness.change(config_map("other", other="1"))
        await eventually(lambda: "other" in registry.contents())
        harness.change(config_map(app_yaml="2"))
        await eventually(lambda: registry.contents() == {"app.yaml": "2", "other": "1"})
    assert ("app.yaml", None) not in registry.writes


async def test_recreating_a_config_map_during_a_slow_publish_deletes_nothing(
    registry, publishing, eventually, monkeypatch
):
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 60.0)
    publish, is_publishing, resume = registry.publish_config, asyncio.Event(), asyncio.Event()

    async def publish_slowly(*arguments, **options):
        is_publishing.set()
        await resume.wait()
        await publish(*arguments, **options)

    async with publishing() as harness:
        harness.replace(config_map(a="1"))
        await eventually(lambda: registry.contents() == {"a": "1"})
        harness.delete("orders")
        await eventually(lambda: harness.publisher._surplus_since)
        registry.publish_config = publish_slowly
        harness.change(config_map("other", b="1"))
        await is_publishing.wait()
        harness.change(config_map(a="1"))
        monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.0)
        resume.set()
        await eventually(lambda: "b" in registry.contents() and not harness.publisher._surplus_since)
        assert ("a", None) not in registry.writes


async def test_deletions_without_a_watch_event_are_rate_limited(registry, publishing, eventually):
    maps = [config_map(f"m{n}", **{f"c{n}": "1"}) for n in range(30)]
    async with publishing() as harness:
        harness.replace(*maps)
        await eventually(lambda: len(registry.configs) == 30)
    async with publishing(max_removal_share=0.2) as harness:
        harness.replace()
        await eventually(lambda: len(registry.configs) == 24)
        harness.change(config_map("new", new="1"))
        await eventually(lambda: "new" in registry.contents())
        harness.delete("new")
        await eventually(lambda: "new" not in registry.contents())
        assert len(registry.configs) == 24
    async with publishing(interval=0.05) as harness:
        harness.replace()
        await eventually(lambda: not registry.configs)


async def test_manually_published_content_is_overwritten_only_with_the_annotation(
    registry, publishing, eventually
):
    for name in ("same", "other", "taken"):
        registry.publish_by_hand(name, "1")
    registry.publish_by_hand("stays", "1")
    async with publishing() as harness:
        harness.replace(
            config_map("a", same="1", other="2"), config_map("b", taken="2", notes={OVERWRITE: "true"})
        )
        await eventually(lambda: harness.warnings() and registry.contents()["taken"] == "2")
        ((name, note),) = harness.warnings()
        assert name == "a"
        assert OVERWRITE in note
        assert registry.contents() == {"same": "1", "other": "1", "taken": "2", "stays": "1"}
        harness.delete("a")
        harness.delete("b")
        await eventually(lambda: registry.contents() == {"other": "1", "stays": "1"})


async def test_conflicting_config_map_is_reported_once_and_takes_over_without_a_gap(
    registry, publishing, eventually
):
    async with publishing() as harness:
        harness.replace(config_map("a", app_yaml="1"), config_map("b", age=1, app_yaml="2"))
        await eventually(harness.warnings)
        harness.change(config_map("c", c="3"))
        await eventually(lambda: "c" in registry.contents())
        ((name, note),) = harness.warnings()
        assert (name, "configmap shop/a" in note) == ("b", True)
        harness.delete("a")
        await eventually(lambda: registry.contents()["app.yaml"] == "2")
    assert ("app.yaml", None) not in registry.writes


async def test_a_forbidden_config_map_does_not_block_others(registry, publishing, eventually):
    class ShopOnlyRegistry(InMemoryConfigRegistry):
        async def publish_config(self, key, content, config, **condition):
            if "configmap shop/" not in config.source:
                raise Problem("forbidden", f"Kubernetes namespace lab may not enter {key}", accepted="lab/*")
            await super().publish_config(key, content, config, **condition)

    registry.__class__ = ShopOnlyRegistry
    async with publishing() as harness:
        harness.replace(config_map(where="lab", app_yaml="1", b="1"), config_map(age=1, app_yaml="2"))
        await eventually(lambda: registry.contents() == {"app.yaml": "2"})
        await eventually(lambda: len(harness.warnings()) == 2)
    assert all("expected: lab/*" in note for _, note in harness.warnings())


async def test_outages_are_retried_and_rejections_are_reported(registry, publishing, eventually):
    registry.write_errors = {
        "a": Problem("store_unavailable", "no quorum"),
        "b": Problem("limit_reached", "there are too many"),
    }
    async with publishing() as harness:
        harness.replace(config_map(b="1", c="1"), config_map("other", age=1, a="1"))
        await eventually(lambda: "c" in registry.contents())
        del registry.write_errors["a"]
        await eventually(lambda: "a" in registry.contents() and harness.warnings())
        assert [note for name, note in harness.warnings() if name == "orders"] == ["there are too many"]
        registry.configs.clear()
        harness.publisher.handle_session_event(events.Connected("ws://another-registry"))
        await eventually(lambda: registry.contents() == {"a": "1", "c": "1"})


async def test_change_blocked_by_an_outage_is_reported_until_published(registry, publishing, eventually):
    async with publishing() as harness:

        def count_unpublished():
            return harness.metrics.collector.get_sample_value("rollbook_operator_configs", {"ready": "false"})

        harness.replace(config_map(a="1"), config_map("other", b="1"))
        await eventually(lambda: count_unpublished() == 0 and len(registry.contents()) == 2)
        registry.write_errors["a"] = Problem("store_unavailable", "no quorum")
        harness.change(config_map(a="2"))
        await eventually(lambda: count_unpublished() == 1)
        del registry.write_errors["a"]
        await eventually(lambda: count_unpublished() == 0 and registry.contents()["a"] == "2")
        ((name, note),) = harness.warnings()
        assert (name, "store_unavailable" in note) == ("orders", True)


# --- ownership -------------------------------------------------------------------------------------------

PRODUCTION = config_map(age=30, app_yaml="production")
PREVIEW = config_map(where="preview", age=1, app_yaml="preview", notes={OVERWRITE: "true"})
"""An older copy, which would win any contest that is decided by age."""


def transfer(*, where, to, name="handover", app_yaml=""):
    return config_map(name, where=where, notes={TRANSFER_TO: to}, app_yaml=app_yaml)


@pytest.fixture
def owned(registry):
    """Put a configuration in the registry that an earlier operator published from `PRODUCTION`."""
    config = parse_config_map(PRODUCTION).configs[key()]
    registry.configs[key()] = config.published, config.content
    registry.last_sources[key()] = config.published.source


async def test_the_oldest_config_map_wins_a_configuration_without_an_owner(registry, publishing):
    async with publishing() as harness:
        harness.replace(*(config_map(where=f"n{age}", age=age, app_yaml=str(age)) for age in range(9, 0, -1)))
        await harness.reconcile()
    assert registry.writes == [("app.yaml", b"1")]
    assert len(harness.warnings()) == 8


@pytest.mark.parametrize(
    "change", [{"app_yaml": ""}, {"binary": {"app.yaml": b"\xff"}}, {"app_yaml": "2", "label": "ture"}]
)
async def test_an_invalid_edit_keeps_the_published_version(registry, owned, publishing, monkeypatch, change):
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.0)
    async with publishing() as harness:
        harness.replace(config_map(age=30, **change), config_map("older", app_yaml="older"), PREVIEW)
        await harness.reconcile()
    assert registry.writes == []


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True], ids=["same operator", "new operator"])
@pytest.mark.parametrize("delay", [0.0, 60.0], ids=["after the deletion", "before the deletion"])
@pytest.mark.parametrize(
    "meanwhile",
    [[], [config_map(label=None, app_yaml="production")], [config_map()]],
    ids=["deleted", "label removed", "key removed"],
)
async def test_another_namespace_does_not_take_over_while_the_owner_is_missing(
    registry, owned, publishing, monkeypatch, meanwhile, delay, restart
):
    async def restore_owner(harness):
        await harness.reconcile()
        assert registry.contents() == ({"app.yaml": "production"} if delay else {})
        harness.change(config_map(age=59, app_yaml="recreated"))
        await harness.reconcile()
        (note,) = [note for _, note in harness.warnings()]
        assert "is owned by configmap shop/orders" in note
        assert f"{TRANSFER_TO}=preview" in note

    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", delay)
    async with publishing() as harness:
        harness.replace(PRODUCTION, PREVIEW)
        await harness.reconcile()
        harness.replace(*meanwhile, PREVIEW)
        await (harness.reconcile() if restart else restore_owner(harness))
    if restart:
        async with publishing() as harness:
            harness.replace(*meanwhile, PREVIEW)
            await restore_owner(harness)
    assert [content for _, content in registry.writes if content] == [b"recreated"]


async def test_a_running_operator_remembers_the_owner_when_the_registry_loses_its_data(
    registry, owned, publishing
):
    async with publishing() as harness:
        harness.replace(PRODUCTION, PREVIEW)
        await harness.reconcile()
        registry.configs.clear()
        registry.last_sources.clear()
        await harness.reconcile()
    assert registry.writes == [("app.yaml", b"production")]


async def test_ownership_expires_with_the_history(registry, owned, publishing, eventually):
    async with publishing() as harness:
        harness.replace()
        await eventually(lambda: not registry.configs)
        await harness.reconcile()
        registry.last_sources.clear()
        harness.change(PREVIEW)
        await eventually(lambda: registry.contents() == {"app.yaml": "preview"})


@pytest.mark.parametrize(
    "offer",
    [
        transfer(where="shop", to="preview", name="orders", app_yaml="production"),
        transfer(where="shop", to="preview"),
        transfer(where="rollbook", to="preview"),
    ],
    ids=["owner", "owner's namespace", "operator's namespace"],
)
async def test_a_transfer_has_no_gap_and_outlasts_its_annotation(
    registry, owned, publishing, eventually, offer
):
    async with publishing() as harness:
        harness.replace(PRODUCTION, PREVIEW)
        await harness.reconcile()
        harness.change(offer)
        await eventually(lambda: registry.contents() == {"app.yaml": "preview"})
        harness.replace(PRODUCTION, PREVIEW)
        await harness.reconcile()
    assert registry.writes == [("app.yaml", b"preview")]
    assert "handover" not in dict(harness.warnings())
    assert "is owned by configmap preview/orders" in harness.warnings()[-1][1]


@pytest.mark.parametrize("where", ["shop", "rollbook"])
async def test_a_deleted_configuration_can_be_transferred(registry, owned, publishing, eventually, where):
    registry.configs.clear()
    async with publishing() as harness:
        harness.replace(PREVIEW, config_map(where="lab", app_yaml="lab"))
        await harness.reconcile()
        harness.change(transfer(where=where, to="preview"))
        await eventually(lambda: registry.contents() == {"app.yaml": "preview"})
    assert registry.writes == [("app.yaml", b"preview")]


@pytest.mark.parametrize(
    "others",
    [
        [transfer(where="preview", to="preview")],
        [transfer(where="preview", to="preview", name="orders", app_yaml="preview")],
        [transfer(where="lab", to="preview")],
        [transfer(where="shop", to="lab")],
        [config_map("other-key", notes={TRANSFER_TO: "preview"}, other="")],
        [config_map("other-group", notes={TRANSFER_TO: "preview", "rollbook.io/group": "g"}, app_yaml="")],
        [transfer(where="shop", to="preview"), transfer(where="preview", to="shop")],
        [transfer(where="shop", to="preview"), transfer(where="rollbook", to="shop")],
    ],
)
async def test_unauthorized_or_mismatched_transfers_have_no_effect(registry, owned, publishing, others):
    async with publishing() as harness:
        harness.replace(PRODUCTION, PREVIEW, *others)
        await harness.reconcile()
    assert registry.writes == []


# --- content is read on demand ---------------------------------------------------------------------------


async def test_content_is_read_only_when_it_differs(registry, owned, publishing):
    partial = config_map("partial", where="lab", app_yaml="lab", own="1")
    async with publishing() as harness:
        harness.replace(PRODUCTION, PREVIEW, partial)
        await harness.reconcile()
        await harness.reconcile()
        assert harness.fetched == ["partial"]
        registry.configs[key("own")] = registry.configs[key("own")][0]._replace(md5="restored"), b"0"
        await harness.reconcile()
        assert registry.contents() == {"app.yaml": "production", "own": "1"}


async def test_a_failed_read_is_retried(registry, publishing, eventually):
    async with publishing() as harness:
        harness.fetch_errors = [KubeError(500, "InternalError", "etcd is down"), TimeoutError()]
        harness.replace(PRODUCTION)
        await eventually(lambda: registry.contents() == {"app.yaml": "production"})


async def test_content_that_is_newer_than_the_watch_is_published_once(registry, publishing):
    async with publishing() as harness:
        harness.replace(config_map(app_yaml="1"))
        harness.maps[ResourceName("shop", "orders")] = config_map(app_yaml="2")
        await harness.reconcile()
        harness.change(config_map(app_yaml="2"))
        await harness.reconcile()
    assert registry.writes == [("app.yaml", b"2")]


async def test_a_change_does_not_wait_for_a_long_pass(registry, publishing, eventually):
    publish, waiting = registry.publish_config, []

    async def publish_slowly(key, *arguments, **options):
        if key.data_id != "urgent":
            waiting.append(key)
            await asyncio.Event().wait()
        await publish(key, *arguments, **options)

    registry.publish_config = publish_slowly
    async with publishing() as harness:
        harness.replace(*(config_map(f"m{n}", **{f"c{n}": "1"}) for n in range(30)))
        await eventually(lambda: waiting)
        harness.change(config_map(urgent="1"))
        await eventually(lambda: registry.contents() == {"urgent": "1"})
        assert len(harness.fetched) == config_map_sync.MAX_CONCURRENT_MAPS + 1


async def test_config_maps_with_many_keys_are_published_one_at_a_time(
    registry, publishing, eventually, monkeypatch
):
    monkeypatch.setattr(config_map_sync, "MANY_KEYS", 10)
    async with publishing() as harness:
        harness.replace(*(config_map(name, **{f"{name}{n}": "1" for n in range(40)}) for name in "abc"))
        await eventually(lambda: len(registry.writes) == 120)
    assert "".join(data_id[0] for data_id, _ in registry.writes) == "a" * 40 + "b" * 40 + "c" * 40


async def test_many_problems_are_counted_but_cause_few_events(registry, publishing):
    async with publishing() as harness:
        harness.replace(config_map(**{f"k{n}": "" for n in range(500)}))
        await harness.reconcile()
    assert len(harness.warnings()) == MAX_REPORTED_PROBLEMS + 1
    assert harness.warnings()[-1][1].startswith("480 more")
    assert harness.metrics.collector.get_sample_value("rollbook_operator_configs", {"ready": "false"}) == 500


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        lambda n: {f"k{n}": "x" * 500_000},
        lambda n: {"binary": {f"k{n}": b"x" * 500_000}},
        lambda n: {
            f"k{n}": "1",
            "notes": {"kubectl.kubernetes.io/last-applied-configuration": "x" * 250_000},
        },
        lambda n: {f"k{n}-{i}": "1" for i in range(2000)},
        lambda n: {f"k{n}-{i}": "" for i in range(2000)},
    ],
    ids=["large values", "binary data", "annotation", "many keys", "many invalid keys"],
)
@pytest.mark.thorough
async def test_config_maps_that_cannot_be_published_take_little_memory(registry, publishing, fields):
    async def reject(*_, **__):
        raise Problem("limit_reached", "the registry is full")

    async def fetch(name):
        return parse_config_map(config_map(name.name, **fields(name.name)))

    def measure():
        make_config_key.cache_clear()
        check_data_id.cache_clear()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    registry.publish_config = reject
    async with publishing() as harness:
        harness.publisher._fetch_map = fetch
        tracemalloc.start()
        try:
            before = measure()
            for name in (ResourceName("shop", f"m{n}") for n in range(5)):
                harness.publisher.observe_map(name, (await fetch(name)).summary)
            await until(lambda: len(dict(harness.warnings())) == 5)
            assert measure() - before < 5 * 40_000
        finally:
            tracemalloc.stop()


# --- generations -----------------------------------------------------------------------------------------

FIRST, SECOND, THIRD = "orders-tm5h8k2g7c", "orders-4bd9fc6m2t", "orders-g6k7h85c9d"


async def test_the_newest_generation_takes_over_and_going_back_is_explained(registry, publishing, eventually):
    first, second = config_map(FIRST, app="1", old="1"), config_map(SECOND, age=2, app="2")
    waiting = config_map("other", age=1, app="unrelated")
    async with publishing() as harness:
        harness.replace(first, waiting)
        await eventually(lambda: registry.contents() == {"app": "1", "old": "1"})
        await harness.reconcile()  # A change during a round would cause additional Events.
        harness.change(second)
        await eventually(lambda: registry.contents() == {"app": "2"})
        await harness.reconcile()
        (note,) = (note for name, note in harness.warnings() if name == FIRST)
        assert f"shop/{SECOND}; to go back" in note
        assert f"`kubectl delete configmap {FIRST} --namespace shop` and apply it again" in note
    registry.writes.clear()
    async with publishing() as harness:
        harness.replace(first, waiting, second)
        await harness.reconcile()
        assert registry.writes == []
        harness.delete(FIRST)
        harness.change(config_map(FIRST, age=3, app="1", old="1"))
        await eventually(lambda: registry.contents() == {"app": "1", "old": "1"})
        harness.delete(FIRST)
        await eventually(lambda: registry.contents() == {"app": "2"})
    assert ("app", b"unrelated") not in registry.writes


async def test_the_event_of_a_superseded_generation_is_renewed(publishing, monkeypatch):
    monkeypatch.setattr(config_map_sync.map_rollout, "REPEAT_AFTER", 0)
    async with publishing() as harness:
        harness.replace(config_map(FIRST, app="1"), config_map(SECOND, age=1, app="2"))
        await harness.reconcile()
        await until(lambda: len(harness.warnings()) > 1)
        assert harness.publisher._reported == {}, "an old generation is no reason for an alert"


async def test_generations_from_the_same_second_are_ordered(registry, publishing, eventually):
    maps = [config_map(name, app=name) for name in (FIRST, SECOND, THIRD)]
    for each, version in zip(maps, ("99", "101", "100"), strict=True):
        each["metadata"]["resourceVersion"] = version
    async with publishing() as harness:
        harness.replace(*maps)
        await harness.reconcile()
    assert registry.writes == [("app", SECOND.encode())]


@pytest.mark.parametrize(
    "newer",
    [
        config_map("orders", age=1, app="2"),
        config_map("orders-production", age=1, app="2"),
        config_map("orders-eu-4bd9fc6m2t", age=1, app="2"),
        config_map(SECOND, age=1, where="preview", app="2"),
        config_map(SECOND, age=1, unrelated="2"),
        config_map(SECOND, age=1, app=" "),
        config_map(SECOND, age=1, app="2", notes={TYPE: "yml"}),
    ],
)
async def test_an_unrelated_or_invalid_config_map_replaces_no_generation(registry, publishing, newer):
    async with publishing() as harness:
        harness.replace(config_map(FIRST, app="1"))
        await harness.reconcile()
        harness.change(newer)
        await harness.reconcile()
        assert harness.publisher._owners.find_surplus() == {}
    assert registry.contents()["app"] == "1"

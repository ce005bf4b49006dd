"""ConfigMaps that are published as configurations."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gc
import tracemalloc

import pytest
from tests.support.kubernetes.fake_api_server import until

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


# --- what a ConfigMap says -------------------------------------------------------------------------------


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
def test_other_config_maps_publish_nothing(label):
    assert parse_config_map(config_map(app="1", label=label)) is None


@pytest.mark.parametrize("label", ["true", "True", "yes"])
def test_label_may_be_written_as_other_booleans(label):
    assert parse_config_map(config_map(app="1", label=label)).configs


def test_what_cannot_be_published_is_explained_without_its_text():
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
def test_invalid_label_or_annotation_is_named(change, named):
    broken = parse_config_map(config_map(app_yaml="1", **change))
    assert named in broken.problems[0]
    assert (broken.configs, broken.summary.is_readable) == ({}, False)


def test_misspelled_annotation_is_named():
    found = parse_config_map(config_map(app_yaml="1", notes={"rollbook.io/config-typ": "json"}))
    assert found.configs
    assert "unknown annotation rollbook.io/config-typ:" in found.problems[0]


# --- publishing ------------------------------------------------------------------------------------------


class FakeRegistry:
    """Configurations by key; ``refuse`` has the errors of writes, by dataId."""

    def __init__(self):
        self.configs = {}
        self.refuse = {}
        self.writes = []
        self.reads = 0
        self.last_sources = {}

    async def read_published_configs(self):
        self.reads += 1
        return {key: config for key, (config, _) in self.configs.items() if config.source}

    async def read_last_source(self, key):
        return self.last_sources.get(key, "")

    async def publish_config(self, key, content, config, *, replaced_md5=None):
        await asyncio.sleep(0)
        if key.data_id in self.refuse:
            raise self.refuse[key.data_id]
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

    def texts(self):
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


class Publishing:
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
    return FakeRegistry()


@pytest.fixture
def publishing(registry, monkeypatch):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    monkeypatch.setattr(config_map_sync, "ROUND_PAUSE", 0.001)
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.01)

    @contextlib.asynccontextmanager
    async def run(**options):
        made = Publishing(registry, **options)
        task = asyncio.create_task(made.publisher.publish_changes())
        try:
            yield made
            assert not task.done()
        finally:
            task.cancel()

    return run


async def test_changes_are_followed(registry, publishing, eventually):
    async with publishing() as made:
        made.replace(config_map(app_yaml="1", b="2"))
        await eventually(lambda: registry.texts() == {"app.yaml": "1", "b": "2"})
        made.change(config_map(app_yaml="1", b="3"))
        await eventually(lambda: registry.texts() == {"app.yaml": "1", "b": "3"})
        made.change(config_map(app_yaml="1"))
        await eventually(lambda: registry.texts() == {"app.yaml": "1"})
        made.change(config_map(app_yaml="1", label="false"))
        await eventually(lambda: registry.texts() == {})
    assert made.recorder.events[0] == (
        "orders", PUBLISHED, "published app.yaml, b to public/DEFAULT_GROUP"
    )  # fmt: skip


async def test_a_restart_writes_nothing(registry, publishing, eventually):
    for _ in range(2):
        reads = registry.reads
        async with publishing() as made:
            made.replace(config_map(app_yaml="1", notes={TAGS: "a,b"}))
            await eventually(lambda reads=reads: registry.reads > reads and registry.configs)
            made.change(config_map("last", last="1"))
            await eventually(lambda: "last" in registry.texts())
            made.delete("last")
            await eventually(lambda: "last" not in registry.texts())
    assert registry.writes.count(("app.yaml", b"1")) == 1


async def test_nothing_is_deleted_before_the_list_is_complete(registry, publishing, eventually):
    registry.configs[key("old")] = PublishedConfig("configmap shop/gone", "0", "text"), b"0"
    async with publishing() as made:
        made.change(config_map(app_yaml="1"))
        await eventually(lambda: "app.yaml" in registry.texts())
        assert "old" in registry.texts()
        made.replace(config_map(app_yaml="1"))
        await eventually(lambda: registry.texts() == {"app.yaml": "1"})


async def test_a_config_map_that_is_created_again_deletes_nothing(
    registry, publishing, eventually, monkeypatch
):
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 60.0)
    async with publishing() as made:
        made.replace(config_map(app_yaml="1"))
        await eventually(lambda: registry.texts() == {"app.yaml": "1"})
        made.delete("orders")
        made.change(config_map("other", other="1"))
        await eventually(lambda: "other" in registry.texts())
        made.change(config_map(app_yaml="2"))
        await eventually(lambda: registry.texts() == {"app.yaml": "2", "other": "1"})
    assert ("app.yaml", None) not in registry.writes


async def test_a_config_map_that_is_created_again_while_others_are_published_keeps_its_texts(
    registry, publishing, eventually, monkeypatch
):
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 60.0)
    publish, is_publishing, may_go_on = registry.publish_config, asyncio.Event(), asyncio.Event()

    async def publish_slowly(*arguments, **options):
        is_publishing.set()
        await may_go_on.wait()
        await publish(*arguments, **options)

    async with publishing() as made:
        made.replace(config_map(a="1"))
        await eventually(lambda: registry.texts() == {"a": "1"})
        made.delete("orders")
        await eventually(lambda: made.publisher._surplus_since)
        registry.publish_config = publish_slowly
        made.change(config_map("other", b="1"))
        await is_publishing.wait()
        made.change(config_map(a="1"))
        monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.0)
        may_go_on.set()
        await eventually(lambda: "b" in registry.texts() and not made.publisher._surplus_since)
        assert ("a", None) not in registry.writes


async def test_only_a_share_is_deleted_without_a_deletion_event(registry, publishing, eventually):
    maps = [config_map(f"m{n}", **{f"c{n}": "1"}) for n in range(30)]
    async with publishing() as made:
        made.replace(*maps)
        await eventually(lambda: len(registry.configs) == 30)
    async with publishing(max_removal_share=0.2) as made:
        made.replace()
        await eventually(lambda: len(registry.configs) == 24)
        made.change(config_map("new", new="1"))
        await eventually(lambda: "new" in registry.texts())
        made.delete("new")
        await eventually(lambda: "new" not in registry.texts())
        assert len(registry.configs) == 24
    async with publishing(interval=0.05) as made:
        made.replace()
        await eventually(lambda: not registry.configs)


async def test_texts_of_others_are_not_replaced_unless_asked(registry, publishing, eventually):
    for name in ("same", "other", "taken"):
        registry.publish_by_hand(name, "1")
    registry.publish_by_hand("stays", "1")
    async with publishing() as made:
        made.replace(
            config_map("a", same="1", other="2"), config_map("b", taken="2", notes={OVERWRITE: "true"})
        )
        await eventually(lambda: made.warnings() and registry.texts()["taken"] == "2")
        ((name, note),) = made.warnings()
        assert name == "a"
        assert OVERWRITE in note
        assert registry.texts() == {"same": "1", "other": "1", "taken": "2", "stays": "1"}
        made.delete("a")
        made.delete("b")
        await eventually(lambda: registry.texts() == {"other": "1", "stays": "1"})


async def test_conflicts_get_one_event_and_the_next_takes_over_without_a_gap(
    registry, publishing, eventually
):
    async with publishing() as made:
        made.replace(config_map("a", app_yaml="1"), config_map("b", age=1, app_yaml="2"))
        await eventually(made.warnings)
        made.change(config_map("c", c="3"))
        await eventually(lambda: "c" in registry.texts())
        ((name, note),) = made.warnings()
        assert (name, "configmap shop/a" in note) == ("b", True)
        made.delete("a")
        await eventually(lambda: registry.texts()["app.yaml"] == "2")
    assert ("app.yaml", None) not in registry.writes


async def test_a_forbidden_config_map_does_not_block_others(registry, publishing, eventually):
    class OnlyOfShop(FakeRegistry):
        async def publish_config(self, key, content, config, **condition):
            if "configmap shop/" not in config.source:
                raise Problem("forbidden", f"Kubernetes namespace lab may not enter {key}", accepted="lab/*")
            await super().publish_config(key, content, config, **condition)

    registry.__class__ = OnlyOfShop
    async with publishing() as made:
        made.replace(config_map(where="lab", app_yaml="1", b="1"), config_map(age=1, app_yaml="2"))
        await eventually(lambda: registry.texts() == {"app.yaml": "2"})
        await eventually(lambda: len(made.warnings()) == 2)
    assert all("expected: lab/*" in note for _, note in made.warnings())


async def test_outages_are_waited_for_and_refusals_are_not(registry, publishing, eventually):
    registry.refuse = {
        "a": Problem("store_unavailable", "no quorum"),
        "b": Problem("limit_reached", "there are too many"),
    }
    async with publishing() as made:
        made.replace(config_map(b="1", c="1"), config_map("other", age=1, a="1"))
        await eventually(lambda: "c" in registry.texts())
        del registry.refuse["a"]
        await eventually(lambda: "a" in registry.texts() and made.warnings())
        assert [note for name, note in made.warnings() if name == "orders"] == ["there are too many"]
        registry.configs.clear()
        made.publisher.handle_session_event(events.Connected("ws://another-registry"))
        await eventually(lambda: registry.texts() == {"a": "1", "c": "1"})


async def test_a_change_that_waits_for_the_registry_is_reported_until_it_is_published(
    registry, publishing, eventually
):
    async with publishing() as made:

        def count_unpublished():
            return made.metrics.collector.get_sample_value("rollbook_operator_configs", {"ready": "false"})

        made.replace(config_map(a="1"), config_map("other", b="1"))
        await eventually(lambda: count_unpublished() == 0 and len(registry.texts()) == 2)
        registry.refuse["a"] = Problem("store_unavailable", "no quorum")
        made.change(config_map(a="2"))
        await eventually(lambda: count_unpublished() == 1)
        del registry.refuse["a"]
        await eventually(lambda: count_unpublished() == 0 and registry.texts()["a"] == "2")
        ((name, note),) = made.warnings()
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
    async with publishing() as made:
        made.replace(*(config_map(where=f"n{age}", age=age, app_yaml=str(age)) for age in range(9, 0, -1)))
        await made.reconcile()
    assert registry.writes == [("app.yaml", b"1")]
    assert len(made.warnings()) == 8


@pytest.mark.parametrize(
    "change", [{"app_yaml": ""}, {"binary": {"app.yaml": b"\xff"}}, {"app_yaml": "2", "label": "ture"}]
)
async def test_an_invalid_edit_keeps_the_published_version(registry, owned, publishing, monkeypatch, change):
    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", 0.0)
    async with publishing() as made:
        made.replace(config_map(age=30, **change), config_map("older", app_yaml="older"), PREVIEW)
        await made.reconcile()
    assert registry.writes == []


@pytest.mark.parametrize("restart", [False, True], ids=["same operator", "new operator"])
@pytest.mark.parametrize("delay", [0.0, 60.0], ids=["after the deletion", "before the deletion"])
@pytest.mark.parametrize(
    "meanwhile",
    [[], [config_map(label=None, app_yaml="production")], [config_map()]],
    ids=["deleted", "label removed", "key removed"],
)
async def test_another_namespace_does_not_take_over_while_the_owner_is_away(
    registry, owned, publishing, monkeypatch, meanwhile, delay, restart
):
    async def bring_back(made):
        await made.reconcile()
        assert registry.texts() == ({"app.yaml": "production"} if delay else {})
        made.change(config_map(age=59, app_yaml="recreated"))
        await made.reconcile()
        (note,) = [note for _, note in made.warnings()]
        assert "is owned by configmap shop/orders" in note
        assert f"{TRANSFER_TO}=preview" in note

    monkeypatch.setattr(config_map_sync, "DELETION_DELAY", delay)
    async with publishing() as made:
        made.replace(PRODUCTION, PREVIEW)
        await made.reconcile()
        made.replace(*meanwhile, PREVIEW)
        await (made.reconcile() if restart else bring_back(made))
    if restart:
        async with publishing() as made:
            made.replace(*meanwhile, PREVIEW)
            await bring_back(made)
    assert [content for _, content in registry.writes if content] == [b"recreated"]


async def test_a_running_operator_remembers_the_owner_when_the_registry_loses_its_data(
    registry, owned, publishing
):
    async with publishing() as made:
        made.replace(PRODUCTION, PREVIEW)
        await made.reconcile()
        registry.configs.clear()
        registry.last_sources.clear()
        await made.reconcile()
    assert registry.writes == [("app.yaml", b"production")]


async def test_ownership_ends_with_the_history(registry, owned, publishing, eventually):
    async with publishing() as made:
        made.replace()
        await eventually(lambda: not registry.configs)
        await made.reconcile()
        registry.last_sources.clear()
        made.change(PREVIEW)
        await eventually(lambda: registry.texts() == {"app.yaml": "preview"})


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
    async with publishing() as made:
        made.replace(PRODUCTION, PREVIEW)
        await made.reconcile()
        made.change(offer)
        await eventually(lambda: registry.texts() == {"app.yaml": "preview"})
        made.replace(PRODUCTION, PREVIEW)
        await made.reconcile()
    assert registry.writes == [("app.yaml", b"preview")]
    assert "handover" not in dict(made.warnings())
    assert "is owned by configmap preview/orders" in made.warnings()[-1][1]


@pytest.mark.parametrize("where", ["shop", "rollbook"])
async def test_a_deleted_configuration_can_be_transferred(registry, owned, publishing, eventually, where):
    registry.configs.clear()
    async with publishing() as made:
        made.replace(PREVIEW, config_map(where="lab", app_yaml="lab"))
        await made.reconcile()
        made.change(transfer(where=where, to="preview"))
        await eventually(lambda: registry.texts() == {"app.yaml": "preview"})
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
async def test_other_transfers_have_no_effect(registry, owned, publishing, others):
    async with publishing() as made:
        made.replace(PRODUCTION, PREVIEW, *others)
        await made.reconcile()
    assert registry.writes == []


# --- content is read on demand ---------------------------------------------------------------------------


async def test_content_is_read_only_when_it_differs(registry, owned, publishing):
    partial = config_map("partial", where="lab", app_yaml="lab", own="1")
    async with publishing() as made:
        made.replace(PRODUCTION, PREVIEW, partial)
        await made.reconcile()
        await made.reconcile()
        assert made.fetched == ["partial"]
        registry.configs[key("own")] = registry.configs[key("own")][0]._replace(md5="restored"), b"0"
        await made.reconcile()
        assert registry.texts() == {"app.yaml": "production", "own": "1"}


async def test_a_failed_read_is_retried(registry, publishing, eventually):
    async with publishing() as made:
        made.fetch_errors = [KubeError(500, "InternalError", "etcd is down"), TimeoutError()]
        made.replace(PRODUCTION)
        await eventually(lambda: registry.texts() == {"app.yaml": "production"})


async def test_content_that_is_newer_than_the_watch_is_published_once(registry, publishing):
    async with publishing() as made:
        made.replace(config_map(app_yaml="1"))
        made.maps[ResourceName("shop", "orders")] = config_map(app_yaml="2")
        await made.reconcile()
        made.change(config_map(app_yaml="2"))
        await made.reconcile()
    assert registry.writes == [("app.yaml", b"2")]


async def test_a_change_does_not_wait_for_a_long_pass(registry, publishing, eventually):
    publish, waiting = registry.publish_config, []

    async def publish_slowly(key, *arguments, **options):
        if key.data_id != "urgent":
            waiting.append(key)
            await asyncio.Event().wait()
        await publish(key, *arguments, **options)

    registry.publish_config = publish_slowly
    async with publishing() as made:
        made.replace(*(config_map(f"m{n}", **{f"c{n}": "1"}) for n in range(30)))
        await eventually(lambda: waiting)
        made.change(config_map(urgent="1"))
        await eventually(lambda: registry.texts() == {"urgent": "1"})
        assert len(made.fetched) == config_map_sync.MAX_CONCURRENT_MAPS + 1


async def test_config_maps_with_many_keys_are_published_one_at_a_time(
    registry, publishing, eventually, monkeypatch
):
    monkeypatch.setattr(config_map_sync, "MANY_KEYS", 10)
    async with publishing() as made:
        made.replace(*(config_map(name, **{f"{name}{n}": "1" for n in range(40)}) for name in "abc"))
        await eventually(lambda: len(registry.writes) == 120)
    assert "".join(data_id[0] for data_id, _ in registry.writes) == "a" * 40 + "b" * 40 + "c" * 40


async def test_many_problems_are_counted_but_cause_few_events(registry, publishing):
    async with publishing() as made:
        made.replace(config_map(**{f"k{n}": "" for n in range(500)}))
        await made.reconcile()
    assert len(made.warnings()) == MAX_REPORTED_PROBLEMS + 1
    assert made.warnings()[-1][1].startswith("480 more")
    assert made.metrics.collector.get_sample_value("rollbook_operator_configs", {"ready": "false"}) == 500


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
    async with publishing() as made:
        made.publisher._fetch_map = fetch
        tracemalloc.start()
        try:
            before = measure()
            for name in (ResourceName("shop", f"m{n}") for n in range(5)):
                made.publisher.observe_map(name, (await fetch(name)).summary)
            await until(lambda: len(dict(made.warnings())) == 5)
            assert measure() - before < 5 * 40_000
        finally:
            tracemalloc.stop()

"""The bridge's decisions for one configuration, and the delays that keep replicas from undoing them."""

import pytest

from rollbook.model.config_details import MAX_SEARCH_TAG_LENGTH
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook_bridge.configs.core.copy_deletion import is_mass_deletion
from rollbook_bridge.configs.core.copy_rules import HANDOVER, plan_config
from rollbook_bridge.configs.core.versions_and_steps import CLOCK_MARGIN, Policy, Step, Version
from rollbook_bridge.configs.core.write_delays import HANDOVER_TIME, MAX_NODE_LAG, SETTLE_TIME, WriteGuard
from rollbook_bridge.configs.core.write_limit import MAX_WRITES, STABLE_TIME, WriteLimit

KEY = ConfigKey("public", "DEFAULT_GROUP", "app")
MAPPING = ConfigKey("public", "mapping", "shop.Greeter")
IMPORTING = Policy("import", frozenset({"import", "export"}), "east", "west")
EXPORTING = IMPORTING._replace(direction="export")


def make_version(text, **fields):
    return Version(text.encode(), compute_md5(text.encode()), **fields)


COPY = make_version("1", source=IMPORTING.source)
LONGEST_TAG = "x" * MAX_SEARCH_TAG_LENGTH


def summarize(steps):
    return [(step.direction, step.action, step.version and step.version.content.decode()) for step in steps]


@pytest.mark.parametrize(
    ("local", "remote", "expected"),
    [
        (None, make_version("1"), [("create", "")]),
        (COPY, None, [("delete", "")]),
        (COPY, make_version("1"), []),
        (COPY, make_version("1", type="yaml"), [("update", "")]),
        (COPY, make_version("2"), [("overwrite", "")]),
        (make_version("1"), None, []),
        (make_version("1"), make_version("2"), [("skip", "conflict")]),
        (make_version("1"), make_version("1"), [("adopt", "")]),
        (make_version("1"), make_version("1", author=IMPORTING.tag), [("adopt", HANDOVER)]),
        (make_version("1", source="configmap:shop/app"), None, []),
        (make_version("1", source="configmap:shop/app"), make_version("1"), []),
    ],
)
def test_an_import_changes_only_its_own_copies_and_identical_content(local, remote, expected):
    assert [(step.action, step.reason) for step in plan_config(KEY, local, remote, [], IMPORTING)] == expected


def test_adopting_a_former_copy_is_a_handover():
    [step] = plan_config(KEY, make_version("1"), make_version("1"), [make_version("1"), COPY], IMPORTING)

    assert (step.action, step.reason) == ("adopt", HANDOVER)


@pytest.mark.parametrize(
    ("remote", "changed"),
    [
        ({}, {}),
        ({"description": "", "app": "", "tags": ()}, {"description": "", "app": "", "tags": ()}),
        ({"tags": ("x", IMPORTING.tag)}, {"tags": ("x",)}),
        ({"tags": (LONGEST_TAG, LONGEST_TAG + "x")}, {"tags": (LONGEST_TAG,)}),
        ({"tags": tuple("uvwxyz")}, {"tags": tuple("uvwxy")}),
    ],
)
def test_an_import_takes_the_metadata_that_is_known_and_fits(remote, changed):
    local = COPY._replace(description="local", app="local", tags=tuple("abcde"))

    [step] = plan_config(KEY, local, make_version("2", **remote), [], IMPORTING)

    assert step.version == local._replace(content=b"2", md5=compute_md5(b"2"), **changed)


@pytest.mark.parametrize(
    ("tags", "sources", "outcome"),
    [
        ((EXPORTING.tag,), [], "source_missing"),
        ((), [], "remote_only"),
        ((), [""], "remote_only"),
        ((), ["", ""], "remote_only"),
        ((), ["", COPY.source], "remote_only"),
        ((), ["", "", COPY.source], "delete"),
    ],
)
def test_an_export_deletes_only_copies_and_former_originals(tags, sources, outcome):
    history = [make_version("1", source=source) for source in sources]

    [step] = plan_config(KEY, None, make_version("1", tags=tags), history, EXPORTING)

    assert (step.reason or step.action) == outcome


@pytest.mark.parametrize(
    ("local", "remote", "is_updated"),
    [
        ({"description": "new"}, {"description": ""}, True),
        ({"tags": ("new",)}, {"tags": ()}, True),
        ({"encrypted_data_key": "key"}, {}, True),
        ({"description": "new", "tags": ("new",)}, {}, False),
        ({}, {"description": "x" * 200, "tags": tuple("abcdef")}, False),
    ],
)
def test_an_export_updates_metadata_only_if_it_is_known_to_differ(local, remote, is_updated):
    steps = plan_config(KEY, make_version("1", **local), make_version("1", **remote), [], EXPORTING)

    assert [step.action for step in steps] == ["update"] * is_updated


@pytest.mark.parametrize(
    ("data_key", "plaintext", "expected"),
    [("new", "", ("overwrite", "new")), ("", "old", ("overwrite", "")), ("", "1", ("skip", None))],
)
def test_new_content_is_never_exported_with_the_old_data_key(data_key, plaintext, expected):
    local = make_version("1", encrypted_data_key=data_key)
    plaintext_md5 = plaintext and make_version(plaintext).md5
    remote = make_version("x", encrypted_data_key="old", plaintext_md5=plaintext_md5, author=EXPORTING.tag)

    [step] = plan_config(KEY, local, remote, [], EXPORTING)

    assert (step.action, step.version and step.version.encrypted_data_key) == expected


def test_a_reversal_keeps_a_copy_whose_original_is_gone():
    [step] = plan_config(KEY, COPY, None, [], EXPORTING)

    assert (step.action, step.version, step.writes_remote) == ("detach", make_version("1"), False)


def test_a_reversal_first_takes_over_the_last_remote_change():
    local = make_version("old", source=IMPORTING.source)

    [step] = plan_config(KEY, local, make_version("new"), [], EXPORTING)

    assert (step.action, step.version.content, step.version.source) == ("detach", b"new", "")


@pytest.mark.parametrize(("previous", "action"), [("old", "overwrite"), ("other", "skip")])
def test_untagged_remote_content_is_replaced_only_if_the_local_history_has_it(previous, action):
    history = [make_version(text, tags=()) for text in ("new", previous)]

    [step] = plan_config(KEY, make_version("new"), make_version("old"), history, EXPORTING)

    assert step.action == action


def test_metadata_that_does_not_fit_into_nacos_survives_a_round_trip():
    local = make_version("1", description="x" * 200, tags=tuple("abcde"))

    [exported] = plan_config(KEY, local, None, [], EXPORTING)
    [adopted] = plan_config(KEY, local, exported.version, [], IMPORTING)

    assert (len(exported.version.description), exported.version.tags) == (128, tuple("abcde"))
    assert adopted.version == local._replace(source=IMPORTING.source)
    assert plan_config(KEY, local, exported.version, [], EXPORTING) == []


@pytest.mark.parametrize(
    ("text", "author", "changed_at", "action"),
    [
        ("old", "", 50, "overwrite"),
        ("old", "", 100 + CLOCK_MARGIN, "overwrite"),
        ("old", "", 101 + CLOCK_MARGIN, "skip"),
        ("old", EXPORTING.tag, 150, "overwrite"),
        ("hotfix", "", 50, "skip"),
        ("hotfix", "", 150, "skip"),
        ("pruned", EXPORTING.tag, 50, "overwrite"),
    ],
)
def test_a_remote_hotfix_or_rollback_is_neither_overwritten_nor_deleted(text, author, changed_at, action):
    history = [make_version(content, tags=(), changed_at=100) for content in ("new", "old")]
    remote = make_version(text, tags=(EXPORTING.tag,), author=author, changed_at=changed_at)

    [changed] = plan_config(KEY, history[0], remote, history, EXPORTING)
    [deleted] = plan_config(KEY, None, remote, [history[0]._replace(md5=""), *history], EXPORTING)

    assert (changed.action, deleted.action) == (action, "skip" if action == "skip" else "delete")


def test_an_export_removes_only_the_attributes_that_were_removed_in_rollbook():
    old = make_version("1", tags=("kept", "removed"), description="removed")
    local = make_version("2", tags=("kept", "added"), description="")
    remote = old._replace(tags=(*old.tags, "remote"), type="yaml")

    [step] = plan_config(KEY, local, remote, [local, old], EXPORTING)

    assert step.version.tags == ("kept", "remote", "added", EXPORTING.tag)
    assert (step.version.description, step.version.type) == ("", "yaml")


@pytest.mark.parametrize(("was_local", "expected"), [(True, ("text", "")), (False, ("yaml", "old"))])
def test_an_export_resets_the_type_and_description_only_if_rollbook_had_set_them(was_local, expected):
    local, remote = make_version("2", tags=()), make_version("1", tags=(), type="yaml", description="old")
    history = [local, remote if was_local else make_version("1", tags=())]

    [step] = plan_config(KEY, local, remote, history, EXPORTING)

    assert (step.version.type, step.version.description) == expected


def test_plaintext_does_not_replace_content_that_only_clients_can_encrypt():
    local, remote = make_version("plain", tags=()), make_version("cipher", tags=(), encrypted_data_key="key")

    [step] = plan_config(KEY, local, remote, [local, remote], EXPORTING)

    assert (step.action, step.reason) == ("skip", "rejected")


def test_a_metadata_update_keeps_the_data_key_of_the_ciphertext():
    local = make_version("cipher", tags=(), type="yaml")

    [step] = plan_config(KEY, local, make_version("cipher", encrypted_data_key="key"), [local], EXPORTING)

    assert (step.action, step.version.encrypted_data_key) == ("update", "key")


@pytest.mark.parametrize(
    ("source", "pause", "is_reached"), [("a", 1, True), ("b", 1, False), ("a", STABLE_TIME, False)]
)
def test_undone_writes_resume_after_a_change_or_a_long_time_in_sync(source, pause, is_reached):
    limit = WriteLimit()
    for _ in range(MAX_WRITES):
        limit.observe("a", "undone", 0, is_in_sync=False)
        limit.record_write()
        limit.observe("a", "a", 0, is_in_sync=True)

    limit.observe(source, "undone", pause, is_in_sync=False)

    assert (limit.check(Step("export", "create")).reason == "not_converging") == is_reached


@pytest.mark.parametrize("takes_effect", [False, True])
def test_a_failed_write_counts_only_if_it_changed_the_destination(takes_effect):
    limit = WriteLimit()
    for attempt in range(MAX_WRITES + 1):
        destination = attempt if takes_effect else 0
        limit.observe("a", destination, 0, is_in_sync=False)
        limit.record_failure()

    assert (limit.check(Step("export", "create")).reason == "not_converging") == takes_effect


def test_content_in_another_encoding_is_skipped_with_the_cause():
    [step] = plan_config(KEY, None, Version("配置".encode("gbk"), "0"), [], IMPORTING)

    assert (step.action, step.reason) == ("skip", "rejected")
    assert "UTF-8" in step.detail


def test_mappings_that_differ_only_in_order_are_not_rewritten():
    assert plan_config(MAPPING, make_version("a, b\n"), make_version("b,a"), [], IMPORTING) == []


def test_a_bridge_that_only_imports_services_does_not_write_remote_mappings():
    policy = Policy("", frozenset({"import"}), "east", "west")

    steps = plan_config(MAPPING, make_version("a"), make_version("b"), [], policy)

    assert summarize(steps) == [("import", "merge", "a,b")]


@pytest.mark.parametrize(
    ("local", "remote", "expected"),
    [
        (None, make_version("b,"), [("import", "merge", "b")]),
        (make_version("a"), make_version("b"), [("import", "merge", "a,b"), ("export", "merge", "b,a")]),
    ],
)
def test_a_bridge_that_copies_configurations_merges_mappings_in_both_directions(local, remote, expected):
    policy = IMPORTING._replace(service_directions=frozenset())

    assert summarize(plan_config(MAPPING, local, remote, [], policy)) == expected


@pytest.mark.parametrize(("group", "text"), [("shop", '{"services":{}}'), ("0f" * 16, "a: 1")])
def test_a_configuration_that_only_resembles_dubbo_metadata_is_imported_as_usual(group, text):
    [step] = plan_config(KEY._replace(group=group), None, make_version(text), [], IMPORTING)

    assert step.version.source == IMPORTING.source


@pytest.mark.parametrize(("group", "text"), [("mapping", "greeter"), ("0f" * 16, '{"services":{}}')])
def test_dubbo_metadata_on_only_one_side_is_a_conflict(group, text):
    [step] = plan_config(KEY._replace(group=group), make_version("a: 1"), make_version(text), [], IMPORTING)

    assert (step.action, step.reason) == ("skip", "conflict")


def test_a_merge_keeps_the_metadata_of_each_side():
    local, remote = make_version("a", description="local"), make_version("b", description="remote")

    steps = plan_config(MAPPING, local, remote, [], IMPORTING)

    assert [step.version.description for step in steps] == ["local", "remote"]


@pytest.mark.parametrize("policy", [IMPORTING, EXPORTING])
def test_a_configuration_that_neither_side_has_needs_no_step(policy):
    assert plan_config(KEY, None, None, [], policy) == []


def test_a_name_that_rollbook_would_reject_is_skipped():
    [step] = plan_config(KEY._replace(data_id="a b"), None, make_version("1"), [], IMPORTING)

    assert (step.action, step.reason) == ("skip", "rejected")


def test_other_content_in_the_mapping_group_is_not_merged():
    local, remote = make_version("a: 1"), make_version("a: 2")

    assert summarize(plan_config(MAPPING, local, remote, [], IMPORTING)) == [("import", "skip", None)]
    assert plan_config(MAPPING, local, remote, [], IMPORTING._replace(direction="")) == []


@pytest.mark.parametrize(
    ("group", "data_id", "is_exported"),
    [("dubbo", "shop.Greeter:::provider:greeter", False), ("0f" * 16, "greeter", True)],
)
def test_dubbo_metadata_stays_writable_and_is_never_replaced(group, data_id, is_exported):
    key, metadata = ConfigKey("public", group, data_id), make_version('{"services":{}}')

    [step] = plan_config(key, None, metadata, [], IMPORTING)

    assert (step.action, step.version.source) == ("create", "")
    assert plan_config(key, make_version('{"services":[]}'), metadata, [], IMPORTING) == []
    assert bool(plan_config(key, metadata, None, [], IMPORTING)) == is_exported


@pytest.mark.parametrize(
    ("missing", "remaining", "expected"), [(1, 0, True), (3, 1, False), (11, 5, True), (11, 11, False)]
)
def test_losing_most_originals_is_not_taken_for_a_deletion(missing, remaining, expected):
    assert is_mass_deletion(missing, remaining) == expected


def test_a_replica_that_reads_from_a_lagging_node_does_not_undo_a_newer_copy():
    guard = WriteGuard()
    guard.record_agreement(make_version("1").md5)

    def find_delay(source, destination):
        step = Step("import", "overwrite", make_version(source))
        return guard.find_settle_delay(step, make_version(destination).md5, 100, 0)

    assert find_delay(source="2", destination="1") <= 0
    assert find_delay(source="1", destination="3") == MAX_NODE_LAG
    assert find_delay(source="2", destination="3") == SETTLE_TIME


def test_ownership_that_changed_after_startup_is_reclaimed_only_after_the_handover():
    guard, step = WriteGuard(can_claim=True), Step("import", "adopt", make_version("1"), reason=HANDOVER)

    assert guard.find_handover_delay(step, 0) == 0
    guard.record_write(step)
    assert guard.find_handover_delay(step, 10) == HANDOVER_TIME
    assert guard.find_handover_delay(step, 10 + HANDOVER_TIME) == 0


@pytest.mark.parametrize("description", ["", "new"])
def test_a_description_that_was_shortened_for_nacos_is_not_taken_for_an_edit(description):
    old = make_version("1", tags=(), description="x" * 200)
    local = old._replace(description=description)

    [step] = plan_config(KEY, local, old._replace(description="x" * 128), [local, old], EXPORTING)

    assert (step.action, step.version.description) == ("update", description)


@pytest.mark.parametrize(
    "edit", [{"type": "json"}, {"type": "text"}, {"description": ""}, {"type": "text", "description": ""}]
)
@pytest.mark.parametrize(
    ("tags", "source", "changed_at"), [((EXPORTING.tag,), "", 0), ((), COPY.source, 0), ((), "", 150)]
)
def test_remote_attribute_edits_are_reported_and_survive_new_content(edit, tags, source, changed_at):
    first = make_version("1", tags=(), type="yaml", description="Orders", changed_at=100)
    history = [first, make_version("0", tags=(), source=source, changed_at=50)]
    remote = first._replace(tags=tags, changed_at=changed_at, **edit)
    [conflict] = plan_config(KEY, first, remote, history, EXPORTING)
    assert conflict.reason == "conflict"
    assert f"the {' and '.join(edit)} changed" in conflict.detail

    second = first._replace(content=b"2", md5=compute_md5(b"2"), changed_at=200)
    history.insert(0, second)
    [step] = plan_config(KEY, second, remote, history, EXPORTING)
    assert (step.action, step.version) == ("overwrite", step.version._replace(**edit))
    assert plan_config(KEY, second, step.version, history, EXPORTING) == [conflict]

    accepted = second._replace(**edit)
    assert plan_config(KEY, accepted, step.version, [accepted, *history], EXPORTING) == []
    [later] = plan_config(KEY, second, step.version, [second, accepted, *history], EXPORTING)
    assert (later.version.type, later.version.description) == ("yaml", "Orders")


@pytest.mark.parametrize("change", [{"type": "yaml"}, {"description": "Orders"}])
@pytest.mark.parametrize(
    ("author", "changed_at", "action"),
    [("", 70, "update"), (EXPORTING.tag, 150, "update"), ("", 150, "skip")],
)
def test_a_new_attribute_is_exported_unless_the_remote_side_has_undone_it(change, author, changed_at, action):
    old = make_version("1", tags=(), description="", changed_at=50)
    local = old._replace(changed_at=100, **change)
    remote = old._replace(tags=(EXPORTING.tag,), author=author, changed_at=changed_at)

    [step] = plan_config(KEY, local, remote, [local, old], EXPORTING)

    assert step.action == action


@pytest.mark.parametrize("default", ["text", "unset"])
def test_a_type_that_is_reset_without_new_content_is_exported_once(default):
    old = make_version("1", tags=(), type="yaml")
    local = old._replace(type=default)

    [step] = plan_config(KEY, local, old, [local, old], EXPORTING)

    assert (step.action, step.version.type) == ("update", default)
    for stored in ("text", "unset"):
        assert plan_config(KEY, local, step.version._replace(type=stored), [local, old], EXPORTING) == []

"""Comparing the keys and values of YAML, JSON and properties."""

import gc

import pytest

from rollbook_common.configs.keys.comparison import Comparison, UnparsableError
from rollbook_common.configs.keys.model import KeyedContent
from rollbook_common.configs.keys.promotion import promote


def compare(source, target, config_type="yaml", target_type=""):
    sides = (
        KeyedContent(source.encode(), config_type),
        KeyedContent(target.encode(), target_type or config_type),
    )
    return Comparison(*sides)


def list_differences(*sides, **options):
    comparison = compare(*sides)
    rows = (comparison.show(pair, **options) for pair in comparison.differences)
    return [(f"{row.name} {row.profiles}".strip(), row.source, row.target) for row in rows]


@pytest.mark.parametrize(
    ("config_type", "content"),
    [
        ("yaml", "\ufeff# 注释\r\npool:\r\n  max-active: 8\r\nroutes:\r\n- id: a\r\n- {id: b, uri: c}\r\n"),
        ("yaml", "routes: [x]\n---\npool.max-active: '8'\nroutes[0]:\n  id: a\nroutes[1]: {uri: c, id: b}\n"),
        ("json", '{"routes": [{"id": "a"}, {"id": "b", "uri": "c"}], "pool": {"max-active": 8}}'),
        ("properties", "routes[1].uri : c\nroutes[0].id=a\n# x=1\nroutes[1].id=b\npool.max-active 8\n"),
    ],
)
def test_the_format_makes_no_difference(config_type, content):
    other = "pool: {max-active: 8}\nroutes: [{id: a}, {id: b, uri: c}]"
    assert list_differences(content, other, config_type, "yaml") == []


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("r: [{id: a}, {id: b, u: 1}]", "r: [{id: a}]", [("r[id=b]", "id: b\nu: 1", None)]),
        (
            "r: [{name: b, u: 1}]",
            "r: [{name: a}, {name: b, u: 2}]",
            [("r[name=b].u", "1", "2"), ("r[name=a]", None, "name: a")],
        ),
        ("r: [a, b]", "r: [b, c]", [("r[0]", "a", None), ("r[1]", None, "c")]),
        ("r: [a, b]", "r: [a, c]", [("r[1]", "b", None), ("r[target=1]", None, "c")]),
        (
            "r: [{p: a}, {p: b}]",
            "r: [{p: a}, {p: c}]",
            [("r[1]", "p: b", None), ("r[target=1]", None, "p: c")],
        ),
        ("slave_1: {a: 1}", "slave1: {a: 2}", [("slave_1", "slave_1", "slave1"), ("slave_1.a", "1", "2")]),
        ("r: [{tx_group: 1}]", "r: [{tx-group: 1}]", [("r[0].tx_group", "tx_group", "tx-group")]),
        ("p[500]: a", "p[404]: a", [("p[500]", "a", None), ("p[404]", None, "a")]),
        ("p[007]: a", "p[008]: a", [("p[007]", "a", None), ("p[008]", None, "a")]),
        ("r: [Auth, Path=/b]", "r: [Path=/a]", [("r[0]", "Auth", None), ("r[1]", "Path=/b", "Path=/a")]),
        (
            "r: [{to: n}, {to: a, max: 2}]",
            "r: [{to: a, max: 1}]",
            [("r[0]", "to: n", None), ("r[1].max", "2", "1")],
        ),
        ("r: [-v, x, -v]", "r: [x, -v]", [("r[0]", "-v", None)]),
        ("r: [{url: a, max: 1}]", "r: [{url: b, max: 1}]", [("r[0].url", "a", "b")]),
        ("r: [{id: a, u: 1}, {id: a, u: 2}]", "r: [{id: a, u: 1}, {id: a, u: 3}]", [("r[1].u", "2", "3")]),
        ("r: [{id: a}, {id: b}]", "r: [{id: b}, {id: a}]", [("r", None, None)]),
        ("r: [a]", "r: []", [("r[0]", "a", None)]),
        ("r: []", "{}", [("r", "[]", None)]),
        ("r: {a: 1}", "r:", [("r", "a: 1", "")]),
        ("pin: 010", "pin: '010'", [("pin", "010", "'010'")]),
        ("m: {a-b: 1, a_b: 2}", "m: {a-b: 3, a_b: 2}", [("m.a-b", "1", "3")]),
        ("log: a\nlog.web: b", "log.web: b", [("log", "a", None)]),
        ("a: &a {x: 1}\nb: {<<: *a, y: 1}", "a: {x: 1}\nb: {x: 2, y: 1}", [("b.x", "1", "2")]),
    ],
)
def test_differences_name_the_key_and_both_values(source, target, expected):
    assert list_differences(source, target) == expected


def test_json_distinguishes_types_and_spellings():
    assert list_differences('{"a": 1, "userId": 1}', '{"a": "1", "user_id": 1}', "json") == [
        ("a", "1", '"1"'),
        ("userId", "1", None),
        ("user_id", None, "1"),
    ]


@pytest.mark.parametrize(
    "activation",
    [
        "spring.config.activate.on-profile: [dev, prod]",
        "spring.config.activate.on-profile: dev,prod",
        "spring:\n  config:\n    activate:\n      on-profile:\n      - dev\n      - 'prod'",
        "spring:\n  profiles: dev, prod",
    ],
)
def test_a_document_applies_to_each_of_its_profiles(activation):
    source = f"x: 1\nspring.profiles.active: dev\n---\n{activation}\nx: 2\n"
    assert list_differences(source, source.replace("x: 2", "x: 3")) == [("x dev, prod", "2", "3")]
    only_dev = "x: 1\nspring.profiles.active: dev\n---\nspring.config.activate.on-profile: dev\nx: 2\n"
    assert list_differences(source, only_dev) == [("x prod", "2", None)]


def test_documents_of_properties_and_platforms_are_kept_apart():
    source = "x=1\n#---\nspring.config.activate.on-cloud-platform=kubernetes\nx=2\n"
    assert list_differences(source, source.replace("x=1", "x=3"), "properties") == [("x", "1", "3")]


@pytest.mark.parametrize(
    ("config_type", "content"),
    [
        ("yaml", "# 中文\ndb:\n  password: hunter2\n  url: mysql://root:hunter2@db/shop\n"),
        ("yaml", "users:\n- name: 管理员\n  password: 'hunter2'\n"),
        ("yaml", "secret:\n  names:\n  - id: hunter2\n"),
        ("json", '{"名": [{"token": "hunter2"}]}'),
        ("properties", "pem=-----BEGIN RSA KEY-----\nhunter2\n"),
    ],
)
def test_secrets_are_masked_in_names_and_values(config_type, content):
    empty = "{}" if config_type == "json" else "# nothing\n"
    for other in (empty, content.replace("hunter2", "hunter3")):
        assert "hunter" not in str(list_differences(content, other, config_type))
        assert "hunter2" in str(list_differences(content, other, config_type, reveal=True))


def test_an_alias_of_a_secret_is_masked():
    source = "a: &shared hunter2\npassword: *shared\n"
    assert list_differences(source, "a: hunter2\npassword: x\n") == [("password", "«••••••»", "«••••••»")]


@pytest.mark.parametrize(
    ("config_type", "content", "reason"),
    [
        (
            "yaml",
            "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60)),
            "too many",
        ),
        (
            "json",
            f'{{"{"k" * 500_000}": {{' + ",".join(f'"{n}": 1' for n in range(40_000)) + "}}",
            "too many",
        ),
        ("yaml", "a: &a [*a]", "inside its own anchor"),
        ("yaml", "a: " + "[" * 400, "nested too deeply"),
        ("yaml", "a: @version@", "must be quoted"),
        ("yaml", "a=1\nb=2\n", "a single value"),
        ("yaml", "spring: {a: 1}\nspring: {b: 1}\n", 'line 2.*duplicate key "spring"'),
        ("yaml", "r: [{a: 1, a: 1}]", "duplicate key"),
    ],
    ids=["aliases", "long parent", "cycle", "depth", "placeholder", "properties", "block", "key"],
)
def test_unparsable_content_is_reported_with_its_side(config_type, content, reason):
    with pytest.raises(UnparsableError, match=reason) as caught:
        compare("{}", content, config_type)
    assert not caught.value.is_source


def test_comparing_and_promoting_leave_no_reference_cycles():
    sides = "a: &a {x: [1, {id: b}]}\nb: *a\nc: {d: 1}\n", "a: {x: [2]}\nb: {x: [2]}\n"
    first = compare(*sides)
    promote(first, first.differences)  # The first call can import modules.
    # Garbage from earlier tests can take several collections to free.
    while gc.collect():
        pass
    comparison = compare(*sides)
    promote(comparison, comparison.differences)
    del comparison
    assert gc.collect() == 0

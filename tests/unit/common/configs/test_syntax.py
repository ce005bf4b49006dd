"""The syntax check and the SDK's parsers, compared with the standard parsers where they overlap."""

import datetime as dt
import json
import tomllib
import tracemalloc

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.configs.content_samples import COLLIDING_KEYS, EVERYDAY, EXPENSIVE, SPRING, fill

from rollbook.errors import Problem
from rollbook.model.configs import guess_config_type
from rollbook.parsers.values import parse_config_value
from rollbook_common.configs.syntax import MAX_FINDINGS, check_syntax

INVALID = "invalid"


@pytest.mark.parametrize("uses_libyaml", [True, False])
@pytest.mark.parametrize(("name", "text", "expected"), EVERYDAY, ids=[case[0] for case in EVERYDAY])
def test_findings_give_the_position_and_never_a_value(name, text, expected, uses_libyaml, monkeypatch):
    if not uses_libyaml:
        monkeypatch.setattr("rollbook.parsers.yaml_events.SAFE_LOADER", yaml.SafeLoader)
    found = [str(finding) for finding in check_syntax(text, guess_config_type(name))]
    assert len(found) == len(expected), found
    assert [finding[: len(start)] for finding, start in zip(found, expected, strict=True)] == expected
    assert "hunter2" not in str(found)


def test_the_number_of_findings_is_limited():
    assert [finding.line for finding in check_syntax("a: 1\n" * 100, "yaml")] == [*range(2, MAX_FINDINGS + 2)]


@pytest.mark.parametrize(
    ("text", "position", "cause"),
    [
        ("port:\t8080", (1, 6), "a tab"),
        ("server:\t\n  port: 1", (1, 8), "a tab"),
        ('a: "x"\t# note', (1, 7), "a tab"),
        ("名: [1,\t2]", (1, 7), "a tab"),
        ("a: [1]\t\n", (1, 7), "a tab"),
        ("a: &x\t1", (1, 6), "a tab"),
        ("a: |\t\n  b", (1, 5), "a tab"),
        ("a: b\n \tc", (2, 2), "a tab"),
        ("a:\n  b: |\n  \tc: 1", (3, 3), "a tab"),
        ("---\ta", (1, 4), "a tab"),
        ("a: [http://x/y?z=1]", (1, 15), '"?"'),
        ("a: {b: [c],\n  d: why ?}", (2, 10), '"?"'),
        (r'a: "\\/ \/"', (1, 9), "escape sequence"),
        ("a: &b.c 1\nd: *b.c", (1, 6), "name of an anchor"),
    ],
)
def test_valid_yaml_that_snakeyaml_rejects_is_reported(text, position, cause):
    (finding,) = check_syntax(text, "yaml")
    assert finding[:2] == position
    assert "SnakeYAML" in finding.message
    assert cause in finding.message


@pytest.mark.parametrize(
    "text",
    [
        "port: 8080\t# note\nname\t: a\tb\t\nlist: [a\t, b\t]",
        "a: \"\tb\n\tc\" # \td\ne: '\t\\/'\n#\tf",
        "a: | # \tb\n  c\n  \td\ne: >-\n  \tf\n",
        "a: [b]\nurl: http://x/y?z=1&名=2\nc: ['d?', \"e?\", ? f]\n? g\n: h",
        "a: &默认 {b: 1}\nc: {<<: *默认}\nd: [&é+ 1, *é+]",
    ],
)
def test_yaml_that_snakeyaml_accepts_is_not_reported(text):
    assert check_syntax(text, "yaml") == []


def test_anchors_can_have_any_name_and_similar_text_is_unchanged():
    text = "- &甲 a &乙 *甲\n- &乙 ' &甲'\n- &a |\n  *乙\n- [*甲, *乙, *a, &甲 1, *甲] # &乙"
    values = ["a &乙 *甲", " &甲", "*乙\n"]
    assert parse_config_value(text, "yaml") == [*values, [*values, 1, 1]]


def test_an_anchor_can_be_redefined_any_number_of_times():
    text = "".join(f"- [!tag &a {{n: {n}}}, *a, &甲 {n}, *甲]\n" for n in range(100))
    assert check_syntax(text, "yaml") == []
    assert parse_config_value(text, "yaml") == [[{"n": n}, {"n": n}, n, n] for n in range(100)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a: &默认 1\nb: *其他", "line 2, column 4: invalid YAML: the alias does not refer"),
        ("a: [b]]\nc:\td", "line 1, column 7: invalid YAML"),
        ("a: *b\nc: [d?]", "line 1, column 4: invalid YAML"),
        ("- &默认 'a", "line 1, column 7: invalid YAML"),
        ("a:\n  b: |\n  \tc\n", "line 3, column 3: invalid YAML: tabs cannot be used"),
    ],
)
def test_yaml_errors_keep_their_position(text, expected):
    (finding,) = check_syntax(text, "yaml")
    assert str(finding).startswith(expected)


@pytest.mark.parametrize("text", ["a = {b = 1,}", "a = {\nb = 1}", r'a = "\e"', "a = 07:32"])
def test_toml_1_1_is_accepted(text):
    assert not check_syntax(text, "toml")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[a]\r\n[ a ]", (2, 3, "a")),
        ("a.b = 1\n a.b = [\n{c = 1}]\n", (2, 2, "a.b")),
        ("a = [{b = 1, 'b' = 'hunter2'}]", (1, 14, "b")),
    ],
)
def test_a_duplicate_toml_key_is_reported_where_it_starts(text, expected):
    line, column, key = expected
    assert check_syntax(text, "toml") == [(line, column, f'invalid TOML: duplicate key "{key}"')]


@pytest.mark.parametrize(
    "template", ["a = '{}'", 'a = "\\"{}"', "# {}", 'a = """\n"{}""""', "a = '''\n{}'''"]
)
def test_toml_limits_ignore_strings_and_comments(template):
    text = template.format("[a." * 200 + "b." * 5000)
    assert parse_config_value(text, "toml") == tomllib.loads(text)
    assert "the limit is 100 levels" in check_syntax(text + "\n" + "c." * 100 + "c = 1", "toml")[0].message


@pytest.mark.parametrize("header", ["[{}]", "[[{}]]"])
@pytest.mark.parametrize(
    "template", ["{0}.{0} = 1", "{0} = {{{0} = 1}}", "b = [[1], {{c = [1], {0} = {{{0} = 1}}}}]"]
)
def test_toml_depth_adds_up_across_headers_keys_and_values(header, template):
    key = ".".join("a" * 40)
    line = template.format(key)
    text = f"{header.format(key)}\n{line}"
    assert "the limit is 100 levels" in check_syntax(text, "toml")[0].message
    # The depth starts again at each header.
    text = f"{header.format(key)}\nb = [1]\n{header.format('c')}\n{line}\n[d.{key}]"
    assert parse_config_value(text, "toml") == tomllib.loads(text)


def test_deeply_nested_toml_tables_count_more_toward_the_limit():
    lines = fill("@" + ".a" * 49 + "=1\n", size=30_000)
    text = "[" + "a." * 48 + "a]\n" + lines
    assert "the limit is 100,000, or fewer if deeply nested" in check_syntax(text, "toml")[0].message


@pytest.mark.parametrize("text", COLLIDING_KEYS.values(), ids=COLLIDING_KEYS)
def test_the_sdk_rejects_yaml_keys_whose_hashes_collide(text):
    with pytest.raises(Problem, match=r"keys have the same hash \(the limit is 16\)"):
        parse_config_value(text, "yaml")


def test_the_sdk_accepts_many_numeric_and_repeated_yaml_keys():
    text = "".join(f"{2**n}: a\n{-n}.5: b\n7: {n}\n" for n in range(130))
    assert parse_config_value(text, "yaml") == yaml.safe_load(text)


def test_the_sdk_reads_tags_operators_and_impossible_dates():
    first, second = parse_config_value(SPRING, "yaml")
    assert first["orders"] == {"url": "overridden", "[a.b]": "#{1 + 2}"}
    assert first["rules"] == [
        {"tables": {"t_order": "ds"}},
        {"operator": "=", "at": "2016-12-31 23:59:60", "zero": "0000-00-00", "id": "0x_"},
    ]
    assert second == {"orders": 1}
    text = "[&a 1, &a 2024-02-29, *a, !!python/object/apply:len [x], <<]"
    assert parse_config_value(text, "yaml") == [1, dt.date(2024, 2, 29), dt.date(2024, 2, 29), ["x"], "<<"]


@pytest.mark.slow
def test_sdk_limits_merge_key_expansion():
    text = fill("k@: 1,", "- &a {", "}\n", size=10_000) + "- {<<: [" + "*a," * 1000 + "]}"
    with pytest.raises(Problem, match=r"line 1, column 3: .* \(the limit is 1,000,000\)"):
        parse_config_value(text, "yaml")


def test_the_sdk_reads_yaml_up_to_the_depth_limit_and_shares_aliased_values():
    value = parse_config_value("- &a " + "[" * 499 + "]" * 499 + "\n- *a", "yaml")
    assert value[0] is value[1]


def test_the_sdk_limits_the_number_of_yaml_values(monkeypatch):
    monkeypatch.setattr("rollbook.parsers.yaml_values.MAX_VALUES", 3)
    with pytest.raises(Problem, match="line 1, column 8: too many values"):
        parse_config_value("[1, 2, 3]", "yaml")


@pytest.mark.parametrize(
    "text",
    [
        "a: &a {x: 1, y: 2}\nb: &b {y: 3, z: 4}\nc: {z: 5, <<: [*a, *b]}\nd: {<<: *a, <<: *b}\n'<<': 1",
        "[~, '', yes, 'no', 0o7, 017, 0x1f, 1_000, 1:30, .inf, 1e3, 1.5e+3, 2001-12-14t21:59:43.10-05:00]",
        "[!!str 1, !!int '2', !!float 3, !!binary aGk=, !!null '', ! 4, !!set {a, b}, !!omap [a: 1, b: 2]]",
        "a: >\n  b\n  c\n? d\n: - e\n&k f: *k\n",
    ],
)
def test_yaml_values_match_pyyaml(text):
    value, expected = parse_config_value(text, "yaml"), yaml.safe_load(text)
    assert value == expected
    assert list(map(type, value)) == list(map(type, expected))


def parse_or_reject(parse, *arguments):
    try:
        return repr(parse(*arguments))
    except ValueError, Problem:
        return INVALID


def joined(parts, separator="", size=8):
    return st.lists(parts, max_size=size).map(separator.join)


TOML_KEYS = st.lists(st.sampled_from(["a", "b", '"a"']), min_size=1, max_size=3).map(".".join)
TOML_VALUES = st.recursive(
    st.sampled_from(["1", "'x'"]),
    lambda values: (
        joined(values, ",", 2).map("[{}]".format)
        | joined(st.builds("{}={}".format, TOML_KEYS, values), ",", 3).map("{{{}}}".format)
    ),
    max_leaves=4,
)
TOML_STATEMENTS = (
    TOML_KEYS.map("[{}]".format)
    | TOML_KEYS.map("[[{}]]".format)
    | st.builds("{}={}".format, TOML_KEYS, TOML_VALUES)
)
TOML_PIECES = [
    *"\"'\\\n\r\t #[]{},.=a01_-+:\x7f",
    *('"""', "'''", "\r\n", "\\u00e9", "true", "inf", "e3", "0x", "1979-05-27", "07:32:00", "Z", "b=1"),
]


@pytest.mark.slow
@pytest.mark.parametrize("examples", [75, pytest.param(300, marks=pytest.mark.thorough)])
def test_toml_is_read_as_tomllib_reads_it(examples):
    @settings(max_examples=examples)
    @given(joined(TOML_STATEMENTS, "\n", 5) | joined(st.sampled_from(TOML_PIECES)).map("a={}".format))
    def check(text):
        expected = parse_or_reject(tomllib.loads, text)
        assert parse_or_reject(parse_config_value, text, "toml") == expected
        assert bool(check_syntax(text, "toml")) is (expected == INVALID)

    check()


@pytest.mark.slow
@pytest.mark.parametrize("examples", [75, pytest.param(300, marks=pytest.mark.thorough)])
def test_json_is_accepted_exactly_if_the_standard_library_accepts_it(examples):
    @settings(max_examples=examples)
    @given(joined(st.sampled_from([*'[]{},:"\\ \n01-.e', '"a"', '"a":', '{"a":1', "[1", "null"])))
    def check(text):
        is_rejected = any("invalid JSON" in finding.message for finding in check_syntax(text, "json"))
        assert is_rejected is (parse_or_reject(json.loads, text) == INVALID)

    check()


@pytest.mark.thorough
@pytest.mark.parametrize("name", [name for name in EXPENSIVE if not name.endswith((".txt", ".xml", ".html"))])
def test_the_sdk_needs_bounded_memory_for_expensive_content(name):
    text = EXPENSIVE[name][0]()
    tracemalloc.start()
    try:
        parse_config_value(text, guess_config_type(name))
    except Problem as problem:
        assert "limit" in problem.detail or "digits" in problem.detail or "duplicate" in problem.detail  # noqa: PT017
    finally:
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert peak < 320 * 2**20

"""Promoting differences, setting keys, and replacing strings."""

import json
import random

import pytest
import yaml

from rollbook.errors import Problem
from rollbook.parsers.properties_parser import parse_properties
from rollbook_common.configs.keys.comparison import REORDERED, Comparison
from rollbook_common.configs.keys.model import KeyedContent
from rollbook_common.configs.keys.overrides import list_override_warnings
from rollbook_common.configs.keys.promotion import find_differences, promote, set_value
from rollbook_common.configs.text_replacement import Replacement


def compare(source, target, config_type):
    return Comparison(KeyedContent(source.encode(), config_type), KeyedContent(target.encode(), config_type))


def promote_keys(source, target, keys, config_type="yaml", profile=""):
    comparison = compare(source, target, config_type)
    chosen = [pair for key in keys.split() for pair in find_differences(comparison, key, profile)]
    return promote(comparison, chosen).decode()


ON_PROD = "---\nspring.config.activate.on-profile: prod\n"


@pytest.mark.parametrize(
    ("source", "target", "keys", "expected"),
    [
        (
            "a: {maxActive: 2, h: t}",
            "\ufeffa:  # 注\r\n  max-active:   1 # c\n  h: 'p'",
            "a.max-active",
            "\ufeffa:  # 注\r\n  max-active:   2 # c\n  h: 'p'",
        ),
        (
            "a:\n  b:\n    c: 1\n    d: 2\n",
            "a:\r\n    x: 1 # c\r\n\r\n# y\r\ny: 1",
            "a.b",
            "a:\r\n    x: 1 # c\r\n    b:\r\n        c: 1\r\n        d: 2\r\n\r\n# y\r\ny: 1",
        ),
        ("y: 1", "y: 1\na:\n  # why\n  b: 1\n", "a.b", "y: 1\n  # why\n"),
        (
            "r:\n- id: new # n\n  u: [1]\n- id: all\n",
            "r:\n  # last\n  - id: all\n",
            "r[id=new]",
            "r:\n  - id: new # n\n    u: [1]\n  # last\n  - id: all\n",
        ),
        ("r: [{id: b}]", "r:\n- id: a\n  u: 1\n# b\n- id: b\n", "r[id=a]", "r:\n# b\n- id: b\n"),
        ("r: [{id: a}]", "r:\n- u: 1\n  id: a\n", "r[0].u", "r:\n-\n  id: a\n"),
        ("r: []", "r: # c\n- a\n", "r", "r: [] # c\n"),
        ("r:\n- a\n- x, y\n", "r: [a]\n", "r[1]", 'r: [a, "x, y"]\n'),
        ("a: |\n  x\n  # y\n", "a: 1 # c\nb: 1\n", "a", "a: | # c\n  x\n  # y\nb: 1\n"),
        ("a: x\nb:\n", "a: # c\nb: 1\n", "a b", "a: x # c\nb:\n"),
        ("a: &a 2\nb: *a\n", "a: &x 1\nb: *x\n", "a b", "a: &x 2\nb: *x\n"),
        (
            "c:\n  s[0]:\n    d: a\n  s[1]:\n    d: b\n",
            "c:\n  s[0]:\n    d: a\n",
            "c.s",
            "c:\n  s[0]:\n    d: a\n  s[1]:\n    d: b\n",
        ),
        ("s:\n- d: a\n- d: b\n  e: 1\n", "s[0]:\n  d: a\n", "s", "s[0]:\n  d: a\ns[1]:\n  d: b\n  e: 1\n"),
        ("l:\n  a: 2\n  a.b: 2\n", "l:\n  a: 1\n  a.b: 1\n", "l.a", "l:\n  a: 2\n  a.b: 1\n"),
        ("r: [{to: n}, {to: a, max: 2}]", "r: [{to: a, max: 1}]", "r[1].max", "r: [{to: a, max: 2}]"),
        ("r: [/login, /hook]", "r: [/login, /pay]", "r[1]", "r: [/login, /hook, /pay]"),
        ("r: [/login, /hook]", "r: [/login, /pay]", "r[target=1]", "r: [/login]"),
        ("r: [/login, /hook]", "r: [/login, /pay]", "r", "r: [/login, /hook]"),
        ("r: [P=a, P=b]", "r: [P=a, P=c]", "r[1]", "r: [P=a, P=b, P=c]"),
        ("p[500]: b", "p[404]: a", "p[500]", "p[404]: a\np[500]: b"),
        ("p:\n  '[500]': b", "a: 1", "p[500]", 'a: 1\np:\n  "[500]": b'),
        ("p: {500: b, 'on': c}", "p: {404: a}", "p.500 p.on", 'p: {404: a, 500: b, "on": c}'),
        ("a: 1\n", "# nothing yet", "a", "# nothing yet\na: 1"),
    ],
)
def test_yaml_keeps_everything_else_byte_for_byte(source, target, keys, expected):
    assert promote_keys(source, target, keys) == expected


@pytest.mark.parametrize(
    ("config_type", "source", "target", "keys", "expected"),
    [
        (
            "json",
            '{"a": {"b": 2}, "c": 1}',
            '{\n\t"x" : 1,\n\t"c" : 1.0\n}',
            "a x",
            '{\n\t"c" : 1.0,\n\t"a": {\n\t\t"b": 2\n\t}\n}',
        ),
        ("properties", "p[404]=a\np[500]=b", "p[404]=a", "p[500]", "p[404]=a\np[500]=b"),
        ("properties", "p[2]=b", "p[1]=a\np[2]=b", "p[1]", "p[2]=b"),
        ("json", '{"user_id": 2}', '{"userId": 1}', "user_id", '{"userId": 1, "user_id": 2}'),
        ("json", '[{"resource": "a"}]', "[]", "[0]", '[{"resource": "a"}]'),
        (
            "properties",
            "a.b=\\u4e2d\na.c = 2\n",
            "! c\na.b : 1\\\n  2\nz=1",
            "a",
            "! c\na.b : \\u4e2d\na.c = 2\nz=1",
        ),
        (
            "properties",
            "r[0].id=b\nr[1].id=c\n",
            "r[0].id=a\n# b\nr[1].id=b\n",
            "r",
            "# b\nr[0].id=b\nr[1].id=c\n",
        ),
    ],
)
def test_json_and_properties_keep_their_layout(config_type, source, target, keys, expected):
    assert promote_keys(source, target, keys, config_type) == expected


def test_a_key_goes_into_the_document_of_its_profile():
    source = f"a: 1\n{ON_PROD}a: 2\n"
    assert promote_keys(source, f"a: 5\n{ON_PROD}a: 6\n", "a", profile="prod") == f"a: 5\n{ON_PROD}a: 2\n"
    assert promote_keys(source, "a: 5\n", "a", profile="prod") == f"a: 5\n{ON_PROD}a: 2\n"


@pytest.mark.parametrize(
    ("source", "target", "keys", "reason"),
    [
        ("a: 2\nb: 1\n", "a: &x 1\nb: *x\n", "a", "leave b with an unintended value"),
        (
            "a: {max-size: 1}\nb: {max-size: 2}\n",
            "a: &x {max-size: 1}\nb: {<<: *x}\n",
            "b",
            "leave a.max-size with",
        ),
        ("b: 1\n", "a: &x 1\nb: *x\n", "a", "would not be valid"),
        ("b: 1\n", "a: 1\nb: 1\n---\na: 2\n", "a", "leave a with"),
        ("r: [{id: a, u: 1}]", "r: []", "r[id=a].u", "only one side has"),
        ("r: [{to: n, max: 1}, {to: a, max: 2}]", "r: [{to: a, max: 1}]", "r[0].max", "another index"),
        ("r: [x, a, b]", "r: [a, b, c, d]", "r[1]", "another index"),
        ("r: [a, b]", "r: [b, a]", "r", "the order of a list"),
        ("slave_1: a", "slave1: a", "slave_1", "the spelling of a key"),
    ],
)
def test_an_edit_with_side_effects_is_rejected(source, target, keys, reason):
    with pytest.raises(Problem, match=reason):
        promote_keys(source, target, keys)


def test_a_key_that_spring_reads_as_part_of_a_comment_is_not_set():
    with pytest.raises(Problem, match="ends with a backslash"):
        set_value(KeyedContent(b"# C:\\\na=1\n", "properties"), "a", "2")


def test_no_document_is_appended_to_the_file_of_another_profile():
    with pytest.raises(Problem, match=r"other profiles \(prod\)"):
        promote_keys(f"{ON_PROD}a: 1\n".replace("prod", "test"), f"{ON_PROD}a: 2\n", "a", profile="test")


@pytest.mark.parametrize(
    ("before", "key", "profile", "expected"),
    [
        (f"a: 1\n{ON_PROD}a: 2\n", "a", "", "unchanged for the profile prod"),
        (f"r: [a, b]\n{ON_PROD}r: [c]\n", "r[1]", "", "unchanged for the profile prod"),
        (f"{ON_PROD}a: 2\n---\na: 1\n", "a", "prod", "a later document overrides it"),
        (f"r: [a]\n{ON_PROD}r: []\n", "r[0]", "", "does not cover empty lists"),
        (f"{ON_PROD}a: 2\n", "a", "test", "unless that profile is active"),
        (f"a: 1\n{ON_PROD}a: 2\n", "a", "prod", ""),
        (f"spring.profiles: dev\na: 1\n{ON_PROD}a: 2\n", "a", "dev", ""),
        ("a: 1\n---\na: 2\n", "a", "", ""),
    ],
)
def test_an_edit_without_effect_is_reported(before, key, profile, expected):
    after = set_value(KeyedContent(before.encode(), "yaml"), key, "9", profile)
    warnings = list_override_warnings(before.encode(), after, "yaml")
    assert [expected in str(warning) for warning in warnings] == ([True] if expected else [])


def test_two_spellings_in_separate_documents_of_one_profile_are_rejected():
    with pytest.raises(Problem, match="a-b on line 1 and aB on line 3"):
        set_value(KeyedContent(b"a-b: 1\n---\naB: 2\n", "yaml"), "a-b", "9")


def test_a_document_that_another_profile_shares_is_not_changed():
    shared = "---\nspring.config.activate.on-profile: [dev, prod]\na: 1\n"
    with pytest.raises(Problem, match=r"leave a \(dev\) with"):
        promote_keys(f"{shared}{ON_PROD}a: 2\n", shared, "a", profile="prod")


@pytest.mark.parametrize(
    ("config_type", "before", "key", "value", "after"),
    [
        ("yaml", "a:\n  max-size: 1 # c\n", "a.maxSize", "2", "a:\n  max-size: 2 # c\n"),
        ("yaml", "a:\n  max-size: 1\n", "A_MAX_SIZE", "2", "a:\n  max-size: 2\n"),
        ("yaml", "a:\n  b: 1\n", "${a.b:0}", "1e3", 'a:\n  b: "1e3"\n'),
        ("yaml", "a: 'x'\n", "a", "it's", "a: 'it''s'\n"),
        ("yaml", "a: x\n", "a", "p #1", 'a: "p #1"\n'),
        ("yaml", "a: x\n", "a", "010", 'a: "010"\n'),
        ("yaml", "a: x\n", "a", "", 'a: ""\n'),
        ("yaml", "a: x\n", "a", "y\nb: 1", 'a: "y\\nb: 1"\n'),
        ("yaml", "a: {b: x}\n", "a.b", "y,z", 'a: {b: "y,z"}\n'),
        ("yaml", "a:\n  b: 1\n", "a.c.d", "true", "a:\n  b: 1\n  c:\n    d: true\n"),
        ("yaml", "r:\n- id: a.b\n  u: 1\n", "r[id=a.b].u", "2", "r:\n- id: a.b\n  u: 2\n"),
        ("yaml", "r: [a, b]\n", "r[1]", "c", "r: [a, c]\n"),
        ("json", '{"a": "1", "b": 1}', "a", "2", '{"a": "2", "b": 1}'),
        ("json", '{"userId": 1}', "user_id", "2", '{"userId": 1, "user_id": 2}'),
        ("yaml", "user.id: 1", "user_id", "2", "user.id: 1\nuser_id: 2"),
        ("yaml", "a: 1", "on", "0.0001", 'a: 1\n"on": "0.0001"'),
        ("properties", "p[404]=é", "p[500]", "é\u3000", "p[404]=é\np[500]=é\\u3000"),
        ("json", '{"a.b": 1}', "a.b", "2", '{"a.b": 2}'),
        ("json", '{"a": 1}', "b.c", "x", '{"a": 1, "b": {"c": "x"}}'),
        ("properties", "a = 1\r\n", "a", " c:\\x", "a = \\ c:\\\\x\r\n"),
        ("properties", "a.b=1\nz=1\n", "a.c", "中", "a.b=1\na.c=\\u4e2d\nz=1\n"),
    ],
)
def test_setting_a_key_quotes_the_value_as_needed(config_type, before, key, value, after):
    assert set_value(KeyedContent(before.encode(), config_type), key, value).decode() == after


@pytest.mark.parametrize(
    ("key", "reason"), [("r", "is a list"), ("r[5]", "no list item"), ("r[id=x].u", "no list")]
)
def test_only_a_single_value_can_be_set(key, reason):
    with pytest.raises(Problem, match=reason):
        set_value(KeyedContent(b"r: [{id: a}]", "yaml"), key, "1")


@pytest.mark.parametrize(
    ("config_type", "content", "new", "warning"),
    [
        ("yaml", "pwd: old\n", "new#1", ""),
        ("yaml", "pwd: 'old'\n", "new #1", ""),
        ("yaml", "pwd: old\n", "new #1", "would not be read as written"),
        ("yaml", "pwd: old\n", "#1", "would not be read as written"),
        ("yaml", "pwd: old\n", "0123", "would not be read as written"),
        ("yaml", "old: old\n", "new", "would change too"),
        ("yaml", "pwd: old\n", "*new", "syntax error"),
        ("properties", "pwd=old\n", "a\\b", "would not be read as written"),
        ("xml", "<pwd>old</pwd>", "a&b", "syntax error"),
    ],
)
def test_a_replacement_that_needs_quotes_is_reported(config_type, content, new, warning):
    replacement, before = Replacement("old", new), content.encode()
    found = replacement.find_warning(before, replacement.apply(before), config_type)
    assert warning in str(found) if warning else found is None


def test_a_replacement_cannot_exceed_the_size_limit():
    with pytest.raises(Problem, match="the new content"):
        Replacement("a", "b" * 50_000).apply(b"a" * 1_000_000)


# --- the property test -----------------------------------------------------------------------------------

SCALARS = ["x", "y z", "中文", "a, b", "it's", "#1", "a: b", "${A:1}", "l1\nl2\n", "", 1, 2.5, True]


def make_value(rng, depth):
    kind = rng.choice(["scalar", "scalar", "mapping", "items", "words"]) if depth else "scalar"
    if kind == "mapping":
        return make_mapping(rng, depth - 1)
    if kind == "items":
        return [{"id": name, **make_mapping(rng, depth - 1)} for name in "pqrs" if rng.random() < 0.6] or "x"
    return [word for word in "uvw" if rng.random() < 0.7] or "y" if kind == "words" else rng.choice(SCALARS)


def make_mapping(rng, depth):
    return {
        name: make_value(rng, depth) for name in rng.sample(["a", "b", "max-size", "名"], rng.randint(1, 4))
    }


def mutate(rng, value, depth=2):
    if isinstance(value, dict):
        kept = {k: v if k == "id" else mutate(rng, v, depth - 1) for k, v in value.items()}
        kept = {k: v for k, v in kept.items() if k == "id" or rng.random() < 0.8}
        return kept | ({"new": make_value(rng, max(0, depth))} if not kept or rng.random() < 0.3 else {})
    if isinstance(value, list):
        items = [mutate(rng, item, depth) if isinstance(item, dict) else item for item in value]
        items = [item for item in items if rng.random() < 0.8]
        items.insert(rng.randint(0, len(items)), {"id": "t", "a": 1} if isinstance(value[0], dict) else "t")
        return items
    return rng.choice(SCALARS) if rng.random() < 0.4 else value


def flatten(value, name="", *, by_index=False):
    """Flatten independently of the code under test. Items are identified by their ID or their value."""
    if isinstance(value, dict):
        parts = [(f"{name}.{key}".lstrip("."), item) for key, item in value.items()]
    elif isinstance(value, list):
        labels = (f"id={item['id']}" if isinstance(item, dict) else item for item in value)
        parts = [(f"{name}[{n if by_index else label}]", value[n]) for n, label in enumerate(labels)]
    else:
        return {name: str(value)}
    return {key: text for part, item in parts for key, text in flatten(item, part, by_index=by_index).items()}


def write(rng, value, config_type):
    if config_type == "json":
        text = json.dumps(value, indent=rng.choice([None, 2, "\t"]), ensure_ascii=rng.random() < 0.5)
    elif config_type == "yaml":
        style = rng.choice([False, False, None, True])
        text = yaml.safe_dump(value, default_flow_style=style, indent=rng.choice([2, 4]), allow_unicode=True)
        text = f"# head\n{text}# tail\n"
    else:
        pairs = flatten(value, by_index=True).items()
        text = "".join(f"# about {key}\n{key}={json.dumps(text)[1:-1]}\n" for key, text in pairs)
    return rng.choice(["", "\ufeff"]) + text.replace("\n", rng.choice(["\n", "\r\n"]))


def read(text, config_type):
    text = text.removeprefix("\ufeff").replace("\r\n", "\n")
    if config_type != "properties":
        return flatten(json.loads(text) if config_type == "json" else yaml.safe_load(text) or {})
    root = {}
    for key, value in parse_properties(text).items():
        *parents, last = key.replace("[", ".[").split(".")
        parent = root
        for part in parents:
            parent = parent.setdefault(part, {})
        parent[last] = value

    def restore_lists(node):
        if isinstance(node, dict) and "[0]" in node:
            return [restore_lists(node[f"[{n}]"]) for n in range(len(node))]  # fails if there is a gap
        return {key: restore_lists(item) for key, item in node.items()} if isinstance(node, dict) else node

    return flatten(restore_lists(root))


@pytest.mark.parametrize("rounds", [30, pytest.param(250, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("config_type", ["yaml", "json", "properties"])
def test_promoting_any_subset_of_differences_changes_exactly_those_keys(config_type, rounds):
    rng, promoted = random.Random(1), 0
    for _ in range(rounds):
        values = [base := make_mapping(rng, 3), mutate(rng, base)]
        rng.shuffle(values)
        source, target = (write(rng, value, config_type) for value in values)
        comparison, share = compare(source, target, config_type), rng.choice([0, 0.2, 0.5, 1])
        assert all(pair.change != REORDERED for pair in comparison.differences)
        chosen = [pair for pair in comparison.differences if rng.random() < share]
        names = [
            f"{pair.parent.name}[{key.scalar.value}]"
            if isinstance(pair.part, int) and not pair.label.startswith("[id=")
            else pair.name
            for pair in chosen
            for key in filter(None, (pair.source, pair.target))
        ]

        def is_chosen(key, names=names):
            return any(key == name or key.startswith((f"{name}.", f"{name}[")) for name in names)

        result = promote(comparison, chosen).decode()
        old, new = read(target, config_type), read(source, config_type)
        expected = {k: v for k, v in old.items() if not is_chosen(k)} | {
            k: v for k, v in new.items() if is_chosen(k)
        }
        assert read(result, config_type) == (new if share == 1 else expected), (source, target, names)
        assert [line for line in result.splitlines() if "# " in line] == [
            line for line in target.splitlines() if "# " in line
        ]
        if not chosen:
            assert result == target
        assert result.startswith("\ufeff") == target.startswith("\ufeff")
        assert "\r\n" not in target or "\n" not in result.replace("\r\n", "")
        promoted += len(chosen)
    assert promoted > 2 * rounds


@pytest.mark.parametrize("value", ["/login,/pay", ""])
def test_an_item_is_not_added_beside_a_comma_separated_list(value):
    source, target = "w[0]=/login\nw[1]=/hook\n", f"w={value}\n"
    with pytest.raises(Problem, match="Spring would ignore the new item"):
        promote_keys(source, target, "w[1]", "properties")
    assert promote_keys(source, target, "w", "properties") == source


@pytest.mark.parametrize(
    ("rest", "written"),
    [("", r"M\u00fcller"), ("# 注\nb=caf\\u00e9\n", r"M\u00fcller"), ("b=café\n", "Müller")],
)
def test_properties_are_escaped_unless_the_file_is_written_in_utf8(rest, written):
    edited = set_value(KeyedContent(f"a=x\n{rest}".encode(), "properties"), "a", "Müller")
    assert edited.decode() == f"a={written}\n{rest}"

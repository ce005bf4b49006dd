"""Reads edited configurations with Spring Boot's loaders, which do not share our model's mistakes."""

import contextlib
import json
import random
import re
import subprocess

import pytest

from rollbook.errors import Problem
from rollbook_common.configs.keys.comparison import REMOVED, Comparison, UnparsableError
from rollbook_common.configs.keys.model import KeyedContent
from rollbook_common.configs.keys.overrides import list_override_warnings
from rollbook_common.configs.keys.promotion import promote, set_value
from rollbook_common.configs.text_replacement import Replacement
from sdks import BUILDS

pytestmark = [pytest.mark.thorough, pytest.mark.parametrize("config_type", ["yaml", "properties"])]

ROUNDS = 6000
WORDS = [
    "", "x", "on", "No", "True", "true", "null", "~", "404", "010", "08", "0x1F", "0b1", "0o7", "1_000",
    "1:30", "1.10", "1e3", "0.0001", "12345678.5", "-.5", ".inf", ".NaN", "2024-01-02", "<<", "---", "...",
    "${a:b}", "a b", "[]", "[a.b]", "!!str 1", "!!float 1", "! 1", "&a x", "\\u0041", "#---", "1" * 120,
    *" \t\n\r\f\\'\"#!:=,-?*&|>%@`{}[]é中。\uff0c😀\x00\x7f\x85\xa0\u2028\u3000\ufeff",
]  # fmt: skip
LAYOUTS = {
    "yaml": [
        "m:\n  KEY: VALUE", "m:\n  KEY: 'VALUE'", 'm:\n  "KEY": "VALUE" # c', "m: {KEY: VALUE}",
        "m.KEY: VALUE", "m:\n  KEY: |\n    VALUE", "m:\n  KEY: >-\n    VALUE", "m:\n  KEY: |+\n    VALUE",
    ],
    "properties": ["m.KEY=VALUE", "m.KEY : VALUE", "m.KEY VALUE", "  m.KEY=\\\n  VALUE"],
}  # fmt: skip
ENDINGS = ["", "\n", "\n\n", " ", "\n  ", "\n      ", "\n# c", "\n# c\\", "\\", "\\\n", "\nz: 1", "\nz: 1\n"]
DOCUMENT_ENDINGS = {"yaml": ["\n---", "\n---\n", "\n...\n"], "properties": ["\n#---", "\n#---\n", "\nz"]}


@pytest.fixture
def load(config_type, tmp_path):
    """A function that maps each content string to the properties that Spring reads from it.

    With a prefix, the function returns the map that Spring binds at that prefix instead.
    """
    build, file = BUILDS["spring-loaders"], tmp_path / "configs.json"

    def load(contents, *prefix):
        contents = list(set(contents))
        file.write_text(json.dumps([[config_type, content.decode()] for content in contents]))
        command = [*build.command(build.ready(), tmp_path), file, *prefix]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        return dict(zip(contents, json.loads(file.read_bytes()), strict=True))

    return load


def make_string(rng):
    if rng.random() < 0.25:
        return "".join(rng.choices("00189._-+:ex", k=rng.randint(1, 5)))
    return "".join(rng.choices(WORDS, k=rng.choice([1, 1, 2, 3])))


def make_content(rng, config_type, key="k", value="old"):
    text = rng.choice(LAYOUTS[config_type]).replace("KEY", key).replace("VALUE", value)
    text += rng.choice(ENDINGS + DOCUMENT_ENDINGS[config_type])
    return text.replace("\n", rng.choice(["\n", "\n", "\r\n"])).encode()


def check(results):
    """Check tuples of the inputs, the expected properties and the actual properties."""
    assert len(results) > ROUNDS / 4, "too many edits were rejected"
    wrong = [repr(result) for result in results if result[-2] != result[-1]]
    assert not wrong, f"{len(wrong)} wrong edits:\n" + "\n".join(wrong[:25])


def test_spring_reads_the_key_and_the_value_that_were_set(config_type, load):
    rng, edits = random.Random(1), []
    for _ in range(ROUNDS):
        before, value = make_content(rng, config_type), make_string(rng)
        key = rng.choice(["m.k", "m.k", "m.new", "m.{}", "n.{}.a", "{}"]).format(make_string(rng) or "x")
        with contextlib.suppress(Problem, UnparsableError):
            if not key.startswith("${"):  # A placeholder stands for the key that it contains.
                after = set_value(KeyedContent(before, config_type), key, value)
                edits.append((before, after, {key: value}))
    read = load(content for edit in edits for content in edit[:2])

    def split(values):  # Brackets only separate the parts of a name, as dots do.
        return values and {tuple(re.findall(r"[^.\[\]]+", name)): value for name, value in values.items()}

    check([(a, b, split(read[a] | change), split(read[b])) for a, b, change in edits if read[a]])


def test_spring_binds_a_new_map_key_as_it_was_typed(config_type, load):
    keys = ["/pay/**", "北京", "a b", "a:b", "-a", "Outer$Inner", "/v1.0/**", "*.html", "Plain_key-1"]
    before = b"m:\n  k: old\n" if config_type == "yaml" else b"m.k=old\n"
    edits = [set_value(KeyedContent(before, config_type), f"m.{key}", "new") for key in keys]
    bound = load(edits, "m")
    assert [bound[each] for each in edits] == [{"k": "old", key: "new"} for key in keys]


def test_spring_ignores_one_of_two_spellings_so_neither_can_be_set(config_type, load):
    before = b"m.max-active: 1\nm.maxActive: 2\n"
    edited = before.replace(b"2", b"3")
    bound = load([before, edited], "m")
    assert bound[before] == bound[edited]
    assert bound[before]["max-active"] == "1"
    with pytest.raises(Problem, match=r"line 1 and m\.maxActive on line 2"):
        set_value(KeyedContent(before, config_type), "m.maxActive", "3")


def test_a_placeholder_causes_a_warning_exactly_if_spring_cannot_resolve_it(config_type, load):
    before = b"m.port: 1\nm.base-url: a\nm.userName: b\nm.link: ${m.port}\n"
    names = ["m.port:8081", "m.link", "M_PORT:8081", "m.baseUrl", "m.base_url", "m.base-url", "m.baseurl"]
    names += ["m.userName", "m.user-name", "m.UserName", "m.missing"]
    edits = {name: set_value(KeyedContent(before, config_type), "m.port", f"${{{name}}}") for name in names}
    bound = load(edits.values(), "m")
    warnings = {name: list_override_warnings(before, after, config_type) for name, after in edits.items()}
    alarms = {name for name in names if any("Spring cannot" in str(each) for each in warnings[name])}
    assert alarms == {name for name in names if bound[edits[name]] is None}


def test_a_dot_before_a_bracket_names_the_same_key(config_type, load):
    names = ["cors[/**].origins", "cors.[/**].origins"]
    contents = [f"{name}: all\n".encode() for name in names]
    edits = [set_value(KeyedContent(each, config_type), name, "shop") for each in contents for name in names]
    read = load(contents + edits)
    assert [read[each] for each in contents] == [{names[0]: "all"}] * 2
    assert [(read[each], b"all" in each) for each in edits] == [({names[0]: "shop"}, False)] * 4


def test_spring_reads_promoted_keys_as_it_does_in_the_source(config_type, load):
    rng, edits = random.Random(2), []
    for _ in range(ROUNDS):
        key, value = rng.choice([("k", make_string(rng)), ("n", make_string(rng)), (make_string(rng), "x")])
        source, target = make_content(rng, config_type, key, value), make_content(rng, config_type)
        with contextlib.suppress(Problem, UnparsableError):
            comparison = Comparison(KeyedContent(source, config_type), KeyedContent(target, config_type))
            chosen = [pair for pair in comparison.differences if pair.change != REMOVED]
            # The check below expects every key of the target to survive. Skip a case that replaces a value as
            # a whole, such as a mapping with a list, because that also removes keys.
            if not any(pair.is_whole and pair.target for pair in chosen):
                edits.append((source, target, promote(comparison, chosen)))
    read = load(content for edit in edits for content in edit)
    check([(s, t, new, read[t] | read[s], read[new]) for s, t, new in edits if read[s] and read[t]])


def test_spring_reads_a_replacement_as_written_unless_there_is_a_warning(config_type, load):
    rng, edits, results = random.Random(3), [], []
    for _ in range(ROUNDS):
        before = make_content(rng, config_type, value=rng.choice(["old", "old", "a old b", "[a, old]"]))
        replacement = Replacement("old", make_string(rng))
        after = replacement.apply(before)
        if replacement.find_warning(before, after, config_type) is None:
            edits.append((before, after, replacement.new))
    read = load(content for edit in edits for content in edit[:2])
    for before, after, new in edits:
        if read[before]:
            expected = {key: value.replace("old", new) for key, value in read[before].items()}
            results.append((after, expected, read[after]))
    check(results)

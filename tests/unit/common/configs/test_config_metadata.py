"""``.metadata.yml``: what YAML libraries write is read, and they read what is written."""

from __future__ import annotations

import time

import hypothesis
import pytest
import yaml
from hypothesis import strategies as st

from rollbook_common.configs.archive_metadata import format_metadata, parse_metadata

# YAML has no way to write lone surrogates. The others are rare line ends, which libraries treat differently.
TEXTS = st.text(
    st.characters(exclude_categories=["Cs"], exclude_characters="\x85\u2028\u2029"), max_size=200
) | st.text("a '\"\\\n:#-|>", max_size=200)
ITEMS = st.lists(
    st.fixed_dictionaries({"group": TEXTS, "dataId": TEXTS, "desc": TEXTS}), min_size=1, max_size=3
)


@hypothesis.given(ITEMS, st.sampled_from([None, "'", '"', "|"]), st.integers(20, 200))
def test_what_a_yaml_library_writes_is_read(items, style, width):
    text = yaml.safe_dump({"metadata": items}, default_style=style, width=width, allow_unicode=True)
    hypothesis.assume("!!binary" not in text)
    text = text.replace('"metadata"', "metadata").replace("'metadata'", "metadata")
    for name in ("group", "dataId", "desc"):
        text = text.replace(f'"{name}":', f"{name}:").replace(f"'{name}':", f"{name}:")
    assert parse_metadata(text.encode()) == items


@hypothesis.given(ITEMS)
def test_a_yaml_library_reads_what_is_written(items):
    text = format_metadata(items)
    assert yaml.safe_load(text) == {"metadata": items}
    assert parse_metadata(text.encode()) == items


@pytest.mark.parametrize(
    "text",
    [
        "metadata:\n- dataId: a.yaml\n  desc: one\n    two\n  group: G\n",
        "\ufeffmetadata:\r\n  - dataId: a.yaml # a\r\n    group: G\r\n    desc: >-\r\n      one\r\n      two",
        'metadata:\n-   group: "G"\n    desc: "one\\\n      \\ two"\n    dataId: a.yaml\n',
    ],
    ids=["folded", "windows", "escaped"],
)
def test_other_forms_that_people_write(text):
    assert parse_metadata(text.encode()) == [{"dataId": "a.yaml", "desc": "one two", "group": "G"}]


def test_many_continued_lines_take_no_time():
    start = time.process_time()
    (item,) = parse_metadata(b"metadata:\n- desc: a\n" + b"    b\n" * 200_000)
    assert (len(item["desc"]), time.process_time() - start < 10) == (400_001, True)


@hypothesis.given(st.binary(max_size=300) | st.text("metadata:-' \"\n|>").map(str.encode))
def test_nothing_is_an_error(data):
    assert isinstance(parse_metadata(data), list)

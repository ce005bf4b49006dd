"""Tests that reading and writing ``.metadata.yml`` is compatible with YAML libraries."""

import contextlib
import tracemalloc

import hypothesis
import pytest
import yaml
from hypothesis import strategies as st

from rollbook_common.configs import archive_metadata

# Exclude lone surrogates, which YAML cannot represent, and rare line breaks on which libraries disagree.
TEXTS = st.text(
    st.characters(exclude_categories=["Cs"], exclude_characters="\x85\u2028\u2029"), max_size=200
) | st.text("a '\"\\\n:#-|>", max_size=200)
ITEMS = st.lists(
    st.fixed_dictionaries({"group": TEXTS, "dataId": TEXTS, "desc": TEXTS}), min_size=1, max_size=3
)


def parse_metadata(data):
    return archive_metadata.parse_metadata(data, max_items=100)


def format_metadata(items):
    return "".join(archive_metadata.iter_metadata_text(items))


@pytest.mark.slow
@hypothesis.given(ITEMS, st.sampled_from([None, "'", '"', "|"]), st.integers(20, 200))
def test_pyyaml_output_is_parsed(items, style, width):
    text = yaml.safe_dump({"metadata": items}, default_style=style, width=width, allow_unicode=True)
    assert parse_metadata(text.encode()) == items


@hypothesis.given(ITEMS)
def test_formatted_metadata_is_readable_by_pyyaml(items):
    text = format_metadata(items)
    assert yaml.safe_load(text) == {"metadata": items}
    assert parse_metadata(text.encode()) == items


@pytest.mark.parametrize(
    "text",
    [
        "metadata:\n- dataId: a.yaml\n  desc: one\n    two\n  group: G\n",
        "\ufeffmetadata:\r\n  - dataId: a.yaml # a\r\n    group: G\r\n    desc: >-\r\n      one\r\n      two",
        'metadata:\n-   group: "G"\n    desc: "one\\\n      \\ two"\n    dataId: a.yaml\n',
        "!!com.example.ConfigMetadata\nmetadata:\n- {dataId: a.yaml, desc: one two, group: G}\n",
    ],
    ids=["folded", "windows", "escaped", "flow"],
)
def test_alternative_yaml_styles_are_parsed(text):
    assert parse_metadata(text.encode()) == [{"dataId": "a.yaml", "desc": "one two", "group": "G"}]


@pytest.mark.parametrize(
    "data_id", ["1.10", "true", "010", "0x1F", "1e3", "1_000", "12:30", "2024-02-30", "No"]
)
def test_data_ids_that_resemble_other_types_stay_strings(data_id):
    assert parse_metadata(f"metadata:\n- dataId: {data_id}\n".encode()) == [{"dataId": data_id}]
    assert yaml.safe_load(format_metadata([{"dataId": data_id}])) == {"metadata": [{"dataId": data_id}]}


def test_each_value_is_written_on_one_line():
    items = [{"appName": "", "dataId": "a.yaml", "desc": "订单 a\n\u2028" + "b " * 100, "group": "null"}]
    assert format_metadata(items).splitlines() == [
        "metadata:",
        "- appName: ''",
        "  dataId: a.yaml",
        '  desc: "订单 a\\n\\L' + "b " * 100 + '"',
        "  group: 'null'",
    ]


@pytest.mark.slow
def test_reading_takes_a_small_multiple_of_the_size_in_memory():
    data = format_metadata(
        {"dataId": f"{n}.yaml", "group": "G", "type": "yaml"} for n in range(1000)
    ).encode()
    tracemalloc.start()
    try:
        assert len(archive_metadata.parse_metadata(data, max_items=1000)) == 1000
        assert tracemalloc.get_traced_memory()[1] < 20 * len(data)
    finally:
        tracemalloc.stop()


def test_text_that_resembles_a_surrogate_pair_is_kept():
    assert parse_metadata(rb"- schema: '\ud83d\ude00'") == [{"schema": r"\ud83d\ude00"}]


@hypothesis.given(st.binary(max_size=300) | st.text("metadata:-' \"\n|>[]{}&*!?").map(str.encode))
def test_invalid_input_raises_only_value_errors(data):
    with contextlib.suppress(ValueError):
        assert isinstance(parse_metadata(data), list)

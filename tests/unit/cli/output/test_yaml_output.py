"""Tests that the CLI's YAML output is readable and preserves every value."""

import pytest
import yaml
from hypothesis import example, given
from hypothesis import strategies as st

from rollbook_cli.output.yaml_output import format_yaml

TEXTS = st.text(max_size=20) | st.text("ab \n\t:#-'\"|", max_size=20)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=10,
)


@pytest.mark.slow
@given(VALUES)
@example({"a": "b: 1\nc: 2\n", "d": ["x\ny", [], {}, [["z\n\n\n"]]]})
@example(["\n a", "\n\n", "\na\n b"])
@example(["yes", "1.10", "0x1f", "2026-01-01", "12:30:45", "null", "~", "", "é\u2028", "\U0001f600\x85"])
def test_any_value_survives_a_round_trip(value):
    assert yaml.safe_load(format_yaml(value)) == value


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"ip": "10.0.0.7", "check": {"interval": "5s"}}, "ip: 10.0.0.7\ncheck:\n  interval: 5s\n"),
        ({"text": "a: 1\nb: 2\n"}, "text: |\n  a: 1\n  b: 2\n"),
        ([{"a": 1, "b": [2.0]}], "- a: 1\n  b:\n    - 2\n"),
        ({"version": "2"}, 'version: "2"\n'),
        ({"text": "名:\t😀 \n\n"}, "text: |+\n  名:\t😀 \n\n"),
        ({"text": "名\u202e\x1b"}, 'text: "名\\U0000202E\\e"\n'),
        ([[1]] * 2, "- - 1\n- - 1\n"),
    ],
)  # fmt: skip
def test_output_uses_conventional_yaml_style(value, text):
    assert format_yaml(value) == text


@pytest.mark.parametrize(
    "text", ["1e3", "0o7", "09", "1_000", "1:30", "y", "Off", ".inf", "2026-1-1", "=", "<<"]
)
def test_strings_that_any_yaml_version_reads_as_another_type_are_quoted(text):
    assert format_yaml({text: text}) == f'"{text}": "{text}"\n'

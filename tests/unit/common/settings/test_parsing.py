"""Parsing of booleans, numbers and durations."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.programs.cpu_time import assert_linear_time

from rollbook_common.settings import parsing
from rollbook_common.settings.parsing import parse_boolean, parse_duration, parse_integer, parse_number


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("500ms", 0.5),
        ("15s", 15.0),
        ("2m", 120.0),
        ("1h", 3600.0),
        ("1d", 86400.0),
        ("2.5", 2.5),
        (" 0s ", 0.0),
        ("1.5m", 90.0),
        ("1m30s", 90.0),
        ("1d12h", 129600.0),
        ("1h 30m", 5400.0),
        ("1 s", 1.0),
        ("1S", 1.0),
    ],
)
def test_valid_durations(text, seconds):
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "s",
        "-1s",
        "1s2",
        "1m30",
        "30s1m",
        "1m1m",
        "1e3",
        ".5",
        "1.",
        "inf",
        "nan",
        "1w",
        "1,5s",
        "\u0661s",
    ],
)
def test_invalid_duration_error_shows_the_accepted_form(text):
    with pytest.raises(ValueError, match=r"^a duration such as 500ms, 15s, 1m30s, 2h or 1d$"):
        parse_duration(text)


def test_a_duration_with_many_spaces_is_rejected_without_backtracking():
    def parse(spaces):
        with pytest.raises(ValueError, match="a duration such as"):
            parse_duration("1d" + " " * spaces + "x")

    assert_linear_time(parse, 320)


@given(st.integers(0, 10**9), st.sampled_from(["ms", "s", "m", "h", "d"]))
def test_duration_units_are_proportional(amount, unit):
    factor = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}[unit]
    assert parse_duration(f"{amount}{unit}") == pytest.approx(amount * factor)


@pytest.mark.parametrize(
    ("text", "number"),
    [("5000", 5000), ("5,000", 5000), ("1,234,567", 1234567), ("5_000", 5000), (" -1 ", -1)],
)
def test_integers_may_have_grouped_digits(text, number):
    assert parse_integer(text) == number


@pytest.mark.parametrize("text", ["", "x", "5.0", "50,00", "5,0000", ",5", "1e3", "9" * 10_000])
def test_invalid_integers_are_rejected(text):
    with pytest.raises(ValueError, match=r"^an integer$"):
        parse_integer(text)


@pytest.mark.parametrize("text", ["", "half", "0,5", "1,000", "nan"])
def test_invalid_and_ambiguous_numbers_are_rejected(text):
    with pytest.raises(ValueError, match=r"^a number such as 0\.5$"):
        parse_number(text)
    assert parse_number("0.5") == 0.5


@given(st.sampled_from(["true", "t", "yes", "y", "on", "1", "false", "f", "no", "n", "off", "0"]), st.data())
def test_booleans_and_their_pattern_ignore_case(word, data):
    text = "".join(data.draw(st.sampled_from([c.lower(), c.upper()])) for c in word)
    assert parse_boolean(text) is (word in {"true", "t", "yes", "y", "on", "1"})
    assert re.search(parsing.BOOLEAN_PATTERN, text)


@pytest.mark.parametrize("text", ["", "perhaps", "2", "tru", "true false"])
def test_invalid_booleans_are_rejected(text):
    with pytest.raises(ValueError, match=r"^true or false$"):
        parse_boolean(text)
    assert not re.search(parsing.BOOLEAN_PATTERN, text)

"""Tests for metadata selectors and instance filters."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import an_entry

from rollbook import filters, selector
from rollbook.errors import Problem
from rollbook.model import Instance, limits
from rollbook.selector import SelectorOperator, SelectorTerm

SHOP = {"version": "2", "zone": "a", "empty": ""}


@pytest.mark.parametrize(
    ("text", "selects"),
    [
        ("", True),
        ("  ", True),
        ("version=2", True),
        ("version==2", True),
        (" version = 2 ", True),
        ("version=1", False),
        ("missing=2", False),
        ("version!=1", True),
        ("version!=2", False),
        ("missing!=2", True),
        ("version in (1,2)", True),
        ("version in ( 1 , 3 )", False),
        ("missing in (1,2)", False),
        ("version notin (1,3)", True),
        ("version notin (1,2)", False),
        ("missing notin (1,2)", True),
        ("version", True),
        ("missing", False),
        ("empty", True),
        ("!missing", True),
        ("! version", False),
        ("empty=", True),
        ("empty!=", False),
        ("version=", False),
        ("missing=", False),
        ("empty in (a,)", True),
        ("version=2,zone=a", True),
        ("version=2,zone=b", False),
        ("version=2,zone in (a,b),!missing,zone notin (c)", True),
        ("version='2'", True),
        ("'version'='2'", True),
    ],
)
def test_selector_matches_metadata(text, selects):
    assert selector.parse_selector(text).matches_metadata(SHOP) is selects


@pytest.mark.parametrize(
    ("text", "metadata"),
    [
        ("in=notin", {"in": "notin"}),
        ("in in (in,notin)", {"in": "in"}),
        ("notin", {"notin": ""}),
        ("rollbook.io/zone=eu-west.1", {"rollbook.io/zone": "eu-west.1"}),
        ("preserved.heart.beat.timeout=15000", {"preserved.heart.beat.timeout": "15000"}),
        ("地区=北京", {"地区": "北京"}),
        ("'a b'='c, d'", {"a b": "c, d"}),
        ("note='it''s (a) test'", {"note": "it's (a) test"}),
        ("note=''''", {"note": "'"}),
        ("''=''", {"": ""}),
        ("'1 < 2'='a=b!>'", {"1 < 2": "a=b!>"}),
        ("'in'in('a')", {"in": "a"}),
    ],
)
def test_keys_and_values_can_be_arbitrary_strings(text, metadata):
    assert selector.parse_selector(text).matches_metadata(metadata)
    assert not selector.parse_selector(text).matches_metadata({"other": "value"})


def test_selectors_with_the_same_terms_are_equal():
    spellings = ["a=1,b in (2,3)", " b in (3 , 2,2),a==1", "a in ('1'),'b' in (2,3),a=1"]
    assert len({selector.parse_selector(s) for s in spellings}) == 1
    assert selector.parse_selector("a!=1") == selector.parse_selector("a notin (1)")


@pytest.mark.parametrize(
    ("text", "position", "what"),
    [
        (",", 1, "expected a key"),
        ("a,", 3, "expected a key, found end of input"),
        ("a,,b", 3, "expected a key"),
        ("=1", 1, "expected a key"),
        ("!", 2, "expected a key"),
        ("!!a", 2, "expected a key"),
        ("a b", 3, "expected a comma"),
        ("a=1=2", 4, "expected a comma"),
        ("a = b c", 7, "expected a comma"),
        ("a in", 5, "'\\('"),
        ("a in 1", 6, "'\\('"),
        ("a in (1", 8, "'\\)'"),
        ("a in ()", 7, "empty list of values"),
        ("a in (1 2)", 9, "'\\)'"),
        ("a > 1", 3, "unquoted special character '>'"),
        ("a=<b", 3, "'<'"),
        ("a='b", 3, "unterminated quote"),
        ("a='b'c", 6, "expected a comma"),
        ("a=b'c'", 4, "expected a comma"),
        ("a=b\x00", 4, "unquoted special character"),
        (")", 1, "expected a key"),
    ],
)
def test_invalid_selector_is_rejected_with_position(text, position, what):
    with pytest.raises(Problem, match=what) as refused:
        selector.parse_selector(text)
    problem = refused.value
    assert (problem.code, problem.field) == ("bad_value", "selector")
    assert f"position {position} (" in problem.detail
    assert problem.accepted == selector.ACCEPTED_SELECTOR


def test_length_and_terms_are_limited():
    assert selector.parse_selector("a" * limits.MAX_SELECTOR_LENGTH).matches_metadata(
        {"a" * limits.MAX_SELECTOR_LENGTH: ""}
    )
    with pytest.raises(Problem, match="at most 1024") as refused:
        selector.parse_selector("a" * (limits.MAX_SELECTOR_LENGTH + 1))
    assert refused.value.field == "selector"
    terms = ",".join(f"k{n}" for n in range(selector.MAX_SELECTOR_TERMS))
    assert len(selector.parse_selector(terms).terms) == selector.MAX_SELECTOR_TERMS
    with pytest.raises(Problem, match="more than 32 terms"):
        selector.parse_selector(terms + ",k32")


def quoted(text):
    return "'" + text.replace("'", "''") + "'"


terms = st.builds(
    lambda key, operator, values: SelectorTerm(
        key,
        operator,
        frozenset(values) if operator in {SelectorOperator.IN, SelectorOperator.NOT_IN} else frozenset(),
    ),
    st.text(max_size=4),
    st.sampled_from(SelectorOperator),
    st.sets(st.text(max_size=4), min_size=1, max_size=3),
)


def format_term(term):
    match term.operator:
        case SelectorOperator.EXISTS:
            return quoted(term.key)
        case SelectorOperator.ABSENT:
            return f"!{quoted(term.key)}"
        case _:
            return f"{quoted(term.key)} {term.operator.value} ({','.join(map(quoted, term.values))})"


@pytest.mark.slow
@given(st.lists(terms, min_size=1, max_size=4))
def test_quoted_text_can_have_any_character(wanted):
    text = ",".join(map(format_term, wanted))
    assert selector.parse_selector(text).terms == frozenset(wanted)
    assert re.fullmatch(selector.SELECTOR_REGEX, text)


@given(st.text(alphabet="ab ,=!()'in<", max_size=12))
def test_published_pattern_accepts_what_the_parser_accepts(text):
    # The parser accepts `in` directly after a closing quote, whereas the pattern requires a space.
    if re.search(r"'(in|notin)", text.replace(" ", "")):
        return
    try:
        selector.parse_selector(text)
    except Problem:
        assert not re.fullmatch(selector.SELECTOR_REGEX, text)
    else:
        assert re.fullmatch(selector.SELECTOR_REGEX, text)


def test_filter_needs_all_conditions():
    instances = [
        Instance(key="a", ip="10.0.0.1", port=1, cluster="x", metadata={"v": "1"}),
        Instance(key="b", ip="10.0.0.1", port=2, cluster="y", metadata={"v": "2"}, healthy=False),
        Instance(key="c", ip="10.0.0.1", port=3, cluster="x", metadata={"v": "2"}),
    ]

    def ports(**parts):
        return [i.port for i in filters.InstanceFilter(**parts).filter_instances(instances)]

    two = selector.parse_selector("v=2")
    assert ports() == [1, 2, 3]
    assert ports(selector=two) == [2, 3]
    assert ports(selector=two, healthy=True) == [3]
    assert ports(selector=two, clusters=filters.parse_cluster_names("y")) == [2]
    assert ports(selector=two, clusters=filters.parse_cluster_names("x,y"), healthy=False) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("text", ["", ",", "a,", "a b", ",".join(["a"] * 33), "," * 100_000])
def test_invalid_clusters_are_rejected(text):
    with pytest.raises(Problem) as refused:
        filters.parse_cluster_names(text)
    assert (refused.value.code, refused.value.field) == ("bad_value", "cluster")
    assert len(refused.value.detail) < 300


def test_any_valid_metadata_can_be_selected():
    metadata = {"k" * 400: "v" * 400}
    entry = an_entry(metadata=metadata)
    assert selector.parse_selector(f"{'k' * 400}={'v' * 400}").matches_metadata(entry.metadata)

"""Tests for wildcard patterns that match service names."""

import fnmatch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.programs.cpu_time import assert_linear_time

from rollbook import patterns
from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern, matches_wildcards


@given(st.text("ab*", max_size=8), st.text("ab", max_size=8))
def test_star_matches_any_characters(pattern, text):
    assert matches_wildcards(pattern, text) is fnmatch.fnmatchcase(text, pattern)


@pytest.mark.parametrize(
    ("pattern", "text", "expected"),
    [
        ("orders", "orders", True),
        ("orders", "orders-2", False),
        ("orders-*", "orders-", True),
        ("*", "", True),
        ("a*a", "a", False),
        ("[a]?.b", "[a]?.b", True),
        ("[a]?.b", "aa.b", False),
        ("a*b", "a*b", True),
    ],
)
def test_other_characters_match_themselves(pattern, text, expected):
    assert matches_wildcards(pattern, text) is expected


def test_pathological_patterns_match_in_linear_time():
    # An equivalent regular expression would backtrack catastrophically.
    def match(length):
        assert not matches_wildcards("*a" * (length // 2), "a" * (length - 1) + "b")
        assert not matches_wildcards("*" + "ab*" * (length // 3), "a" * length)

    assert_linear_time(match, 512)


def test_pattern_matches_one_namespace_and_matching_groups():
    pattern = patterns.make_pattern("orders-*", namespace="prod", group="shop*")
    assert pattern.matches(ServiceKey("prod", "shop-eu", "orders-1"))
    assert not pattern.matches(ServiceKey("public", "shop-eu", "orders-1"))
    assert not pattern.matches(ServiceKey("prod", "stock", "orders-1"))
    assert not pattern.matches(ServiceKey("prod", "shop", "stock"))
    assert Pattern().matches(ServiceKey("public", "DEFAULT_GROUP", "anything"))
    assert not Pattern().matches(ServiceKey("public", "other", "anything"))


@pytest.mark.parametrize(
    ("parts", "field"),
    [
        ({"service": ""}, "pattern"),
        ({"service": "a/b"}, "pattern"),
        ({"service": "a@@*"}, "pattern"),
        ({"service": "*" * 513}, "pattern"),
        ({"service": "*", "namespace": "*"}, "namespace"),
        ({"service": "*", "group": ""}, "group"),
        ({"service": "*", "group": "a b*"}, "group"),
        ({"service": "*", "group": "*" * 129}, "group"),
    ],
)
def test_pattern_that_cannot_match_is_rejected(parts, field):
    with pytest.raises(Problem) as refused:
        patterns.make_pattern(**parts)
    assert (refused.value.code, refused.value.field) == ("bad_value", field)


class CountingName(str):
    """A name that counts how often it is searched."""

    __slots__ = ("searches",)

    def find(self, *arguments):
        self.searches += 1
        return super().find(*arguments)


@pytest.mark.parametrize(
    ("pattern", "searches", "expected"),
    [("*" * 100_000, 0, True), ("*" * 50_000 + "b" + "*" * 50_000, 1, True), ("*a" * 50_000 + "*", 0, False)],
    ids=["only wildcards", "repeated wildcards", "longer than the name"],
)
def test_long_pattern_does_not_add_work_for_each_name(pattern, searches, expected):
    name = CountingName("aba")
    name.searches = 0
    assert patterns.compile_wildcards(pattern)(name) is expected
    assert name.searches == searches


def test_pattern_that_is_too_long_to_match_a_name_is_rejected():
    assert patterns.check_name_pattern("*a**b*c*", "search", 3) == "*a**b*c*"
    with pytest.raises(Problem, match=r"invalid search \(4 characters\): must be at most 3 characters"):
        patterns.check_name_pattern("ab*cd", "search", 3)

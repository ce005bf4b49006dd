"""Tests for the cache that limits both the number and the size of its entries."""

import sys

import pytest

from rollbook.caches import ENTRY_BYTES, bounded_cache


@pytest.fixture
def parse():
    return bounded_cache(maxsize=100)(lambda text: int(text.strip()))


def test_small_arguments_are_limited_only_by_their_number(parse):
    assert [parse(str(n)) for n in range(1000)] == list(range(1000))
    assert parse.cache_info().currsize == 100


@pytest.mark.parametrize("is_keyword", [False, True])
def test_large_arguments_are_limited_by_their_total_size(parse, is_keyword):
    for n in range(100):
        text = f"{n:5000}"
        assert (parse(text=text) if is_keyword else parse(text)) == n
        assert 0 < parse.cache_info().currsize * sys.getsizeof(text) <= 2 * 100 * ENTRY_BYTES


def test_rejected_arguments_do_not_evict_anything(parse):
    parse("1")
    with pytest.raises(ValueError, match="invalid literal"):
        parse("x" * 100_000)
    assert parse.cache_info().currsize == 1


def test_a_cache_hit_calls_no_python_function(parse):
    parse("1")
    events = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    parse("1")
    sys.setprofile(None)
    assert "call" not in events

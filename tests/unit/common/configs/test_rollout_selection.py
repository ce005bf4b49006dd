"""The choice of addresses for a share of a configuration's clients."""

from __future__ import annotations

import pytest

from rollbook_common.configs.rollout_selection import count_share, select_addresses


@pytest.mark.parametrize(
    ("total", "percent", "count"), [(0, 5, 0), (10, 5, 1), (10, 25, 2), (10, 100, 10), (1000, 32.3, 323)]
)
def test_a_share_is_rounded_down_but_never_to_zero(total, percent, count):
    assert count_share(total, percent) == count


@pytest.mark.parametrize(
    ("clients", "percent", "before", "selected"),
    [
        ("", 50, "", ""),
        ("dcba", 50, "", "dc"),
        ("abcd", 50, "xd", "xda"),
        ("aaab", 25, "", "b"),
        ("aaabb", 5, "", "b"),
        ("aaab", 100, "b", "ba"),
    ],
)
def test_selection_keeps_earlier_addresses_and_avoids_overshooting(clients, percent, before, selected):
    assert select_addresses(clients, percent, before) == list(selected)

"""The choice of targets for a share of a configuration's clients."""

import pytest

from rollbook_common.rollouts.selection import count_share, select_targets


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
    assert select_targets([("", ip) for ip in clients], percent, before) == list(selected)


@pytest.mark.parametrize(
    ("percent", "selected"),
    [(25, ["1"]), (50, ["1", "2"]), (75, ["1", "2", "b"]), (100, ["1", "2", "b", "a"])],
)
def test_an_id_selects_one_client_and_an_address_selects_all_of_its_clients(percent, selected):
    assert select_targets([("1", "a"), ("2", "a"), ("", "b"), ("", "a")], percent) == selected

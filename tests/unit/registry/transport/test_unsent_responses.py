"""The order in which large responses are admitted, and the choice of the clients to disconnect."""

import pytest

from rollbook_registry.transport.core.unsent_responses import (
    MAX_BYTES_FOR_HOLDERS,
    MAX_BYTES_PER_CONNECTION,
    MAX_UNSENT_BYTES,
    MIN_TIME_TO_READ,
    UnsentResponses,
)

MIB = 1024 * 1024


def make_accounting(**sizes):
    unsent = UnsentResponses(lambda: 0.0)
    for connection, size in sizes.items():
        unsent.hold(connection, "first", object(), size)
    return unsent


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (0, MAX_UNSENT_BYTES, True),
        (0, MAX_UNSENT_BYTES + 1, False),
        (1, MAX_BYTES_FOR_HOLDERS - 1, True),
        (1, MAX_BYTES_FOR_HOLDERS, False),
        (MAX_BYTES_PER_CONNECTION, 0, True),
        (MAX_BYTES_PER_CONNECTION + 1, 0, False),
    ],
)
def test_connections_that_hold_bytes_run_out_of_room_first(own, others, expected):
    unsent = make_accounting(others=others, **({"own": own} if own else {}))
    assert unsent.has_room("own", object()) == expected


def test_a_shared_body_needs_no_room_and_counts_until_its_last_reader_has_finished():
    unsent, body = make_accounting(slow=MAX_UNSENT_BYTES), b"shared"
    unsent.hold("a", 1, body, MIB)
    assert unsent.has_room("b", body)
    unsent.hold("b", 1, body, MIB)
    unsent.release("a", 1)
    assert unsent.total_bytes == MAX_UNSENT_BYTES + MIB
    unsent.remove_connection("b")
    assert unsent.total_bytes == MAX_UNSENT_BYTES


def test_waiting_connections_take_turns_in_order_of_arrival():
    unsent, woken = make_accounting(slow=MAX_UNSENT_BYTES, last=1), []
    for request in [("slow", 1), ("a", 1), ("a", 2), ("canceled", 1), ("b", 1), ("c", 1)]:
        unsent.wait(*request, MIB, lambda request=request: woken.append(request))
    unsent.release("canceled", 1)
    unsent.release("last", "first")
    for count in range(1, 5):
        assert len(woken) == count
        assert not unsent.has_room("newcomer", object())
        unsent.release(*woken[-1])
    assert woken == [("a", 1), ("b", 1), ("c", 1), ("a", 2)]
    unsent.release("slow", "first")
    assert woken[-1] == ("slow", 1)


def test_closing_a_connection_wakes_its_requests_without_reserving_room():
    unsent, woken = make_accounting(slow=MAX_UNSENT_BYTES + 1), []
    unsent.wait("slow", 2, MIB, lambda: woken.append(2))
    unsent.remove_connection("slow")
    assert (woken, unsent.total_bytes) == ([2], 0)


def test_the_largest_slow_holders_are_disconnected_until_half_of_the_limit_is_free():
    unsent = make_accounting(small=2 * MIB, medium=12 * MIB, large=14 * MIB, unblocked=15 * MIB)

    def choose(now):
        return unsent.choose_evictions(now, lambda connection: connection != "unblocked")

    assert choose(1000) == []
    shared = object()
    for reader in range(20):
        unsent.hold(reader, 1, shared, 6 * MIB)
    assert choose(MIN_TIME_TO_READ / 2) == []
    assert choose(MIN_TIME_TO_READ) == ["large", "medium"]

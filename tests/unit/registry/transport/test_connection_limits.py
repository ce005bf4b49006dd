"""Limits on connections, and their timeouts."""

import collections

import hypothesis.strategies as st
import pytest
from hypothesis import given

from rollbook_registry.transport.core.connection_limits import (
    ConnectionCloseReason,
    ConnectionLimiter,
    ConnectionLimits,
    ConnectionRefusal,
    HttpPortKind,
)

HTTP, SESSION, GRPC = HttpPortKind


@pytest.fixture
def make_limiter():
    def make_limiter(**limits):
        return ConnectionLimiter(
            ConnectionLimits(
                **{"max_connections": 6, "reserved_for_sessions": 4, "max_per_address": 0, "max_refused": 2}
                | limits
            )
        )

    return make_limiter


def admit(limiter, connection, port_kind=HTTP, *, address="a", now=0.0):
    return limiter.admit_connection(connection, port_kind=port_kind, address=address, now=now)


def pop_timed_out(limiter, now):
    return [(connection, why.value) for connection, why in limiter.pop_timed_out_connections(now)]


def test_http_connections_cannot_use_slots_reserved_for_sessions(make_limiter):
    limiter = make_limiter()
    assert [admit(limiter, n) for n in range(2)] == [(True, None)] * 2
    assert admit(limiter, 2) == (True, ConnectionRefusal.HTTP_FULL)
    assert [admit(limiter, n, SESSION) for n in range(10, 14)] == [(True, None)] * 4
    assert admit(limiter, 14, SESSION) == (True, ConnectionRefusal.REGISTRY_FULL)
    assert (limiter.counts, limiter.refused_count) == ({HTTP: 2, SESSION: 4, GRPC: 0}, 2)


def test_sessions_can_use_unreserved_slots(make_limiter):
    limiter = make_limiter()
    assert [admit(limiter, n, SESSION) for n in range(6)] == [(True, None)] * 6
    assert admit(limiter, 6) == (True, ConnectionRefusal.REGISTRY_FULL)


def test_grpc_connections_have_a_limit_of_their_own(make_limiter):
    limiter = make_limiter(max_connections=1, max_grpc_connections=1)
    assert admit(limiter, 0, SESSION) == admit(limiter, 1, GRPC) == (True, None)
    assert admit(limiter, 2, GRPC) == (True, ConnectionRefusal.GRPC_FULL)


def test_upgrade_to_a_session_frees_an_http_slot(make_limiter):
    limiter = make_limiter()
    admit(limiter, 1)
    admit(limiter, 2)
    limiter.count_as_session(1)
    limiter.count_as_session(1)
    assert limiter.counts == {HTTP: 1, SESSION: 1, GRPC: 0}
    assert admit(limiter, 3) == (True, None)
    limiter.remove_connection(1)
    assert limiter.counts == {HTTP: 2, SESSION: 0, GRPC: 0}


def test_closed_connection_frees_its_slot(make_limiter):
    limiter = make_limiter()
    for n in range(2):
        admit(limiter, n)
    assert admit(limiter, 2)[1] is ConnectionRefusal.HTTP_FULL
    limiter.remove_connection(0)
    assert admit(limiter, 3) == (True, None)


def test_rejected_connections_are_limited(make_limiter):
    limiter = make_limiter()
    admit(limiter, 0)
    admit(limiter, 1)
    assert [admit(limiter, n) for n in (2, 3, 4)] == [
        (True, ConnectionRefusal.HTTP_FULL), (True, ConnectionRefusal.HTTP_FULL),
        (False, ConnectionRefusal.HTTP_FULL),
    ]  # fmt: skip
    assert len(limiter) == 4
    limiter.remove_connection(2)
    assert admit(limiter, 5) == (True, ConnectionRefusal.HTTP_FULL)


def test_addresses_have_separate_limits(make_limiter):
    limiter = make_limiter(max_per_address=1)
    assert admit(limiter, 1, address="a") == (True, None)
    assert admit(limiter, 2, address="a") == (True, ConnectionRefusal.ADDRESS_FULL)
    assert admit(limiter, 3, address="b") == (True, None)
    limiter.remove_connection(1)
    limiter.remove_connection(2)
    assert admit(limiter, 4, SESSION, address="a") == (True, None)


def test_missing_and_incomplete_requests_time_out(make_limiter):
    limiter = make_limiter(request_timeout=10.0)
    admit(limiter, "silent", now=0.0)
    admit(limiter, "slow", now=0.0)
    limiter.note_request_started("slow", 9.0)
    admit(limiter, "quick", SESSION, now=0.0)
    limiter.note_request_started("quick", 1.0)
    limiter.note_request_received("quick")
    admit(limiter, "at once", now=0.0)
    limiter.note_request_received("at once")
    assert pop_timed_out(limiter, 9.9) == []
    assert pop_timed_out(limiter, 10.0) == [("silent", "never_asked")]
    assert pop_timed_out(limiter, 18.9) == []
    assert pop_timed_out(limiter, 19.0) == [("slow", "slow_head")]
    assert pop_timed_out(limiter, 1000.0) == []


def test_unread_responses_time_out(make_limiter):
    limiter = make_limiter(write_timeout=30.0)
    for connection, at in (("a", 0.0), ("b", 1.0)):
        admit(limiter, connection)
        limiter.note_request_started(connection, 0.0)
        limiter.note_request_received(connection)
        limiter.note_writing_blocked(connection, at)
    limiter.note_writing_resumed("a")
    limiter.note_writing_blocked("a", 20.0)
    assert pop_timed_out(limiter, 31.0) == [("b", "not_reading")]
    limiter.note_writing_resumed("a")
    assert pop_timed_out(limiter, 100.0) == []


def test_rejected_connections_time_out_early(make_limiter):
    limiter = make_limiter(refused_timeout=1.0)
    admit(limiter, 0)
    admit(limiter, 1)
    admit(limiter, 2, now=5.0)
    admit(limiter, 3, now=5.0)
    limiter.note_request_started(3, 5.5)
    limiter.note_request_received(3)
    assert pop_timed_out(limiter, 6.0) == [(2, ConnectionCloseReason.REFUSED.value)]


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["admit", "began", "completed", "unread", "took", "session", "leave", "due"]),
            st.integers(0, 9),
            st.sampled_from(HttpPortKind),
        ),
        max_size=200,
    )
)
def test_counts_match_the_open_connections(steps):
    limiter = ConnectionLimiter(
        ConnectionLimits(max_connections=5, reserved_for_sessions=3, max_per_address=2, max_refused=1)
    )
    admitted, rejected = {}, set()
    handlers = {
        "began": limiter.note_request_started,
        "completed": lambda connection, _: limiter.note_request_received(connection),
        "unread": limiter.note_writing_blocked,
        "took": lambda connection, _: limiter.note_writing_resumed(connection),
    }
    for now, (step, connection, port_kind) in enumerate(steps):
        is_open = connection in admitted or connection in rejected
        if step == "admit" and not is_open:
            stays, refusal = limiter.admit_connection(
                connection, port_kind=port_kind, address=str(connection % 3), now=float(now)
            )
            assert stays or refusal
            if refusal is None:
                admitted[connection] = port_kind
            elif stays:
                rejected.add(connection)
        elif step in handlers and is_open:
            handlers[step](connection, float(now))
        elif step == "session" and is_open:
            limiter.count_as_session(connection)
            admitted.update({connection: SESSION} if admitted.get(connection) is HTTP else {})
        elif step == "leave":
            limiter.remove_connection(connection)
            admitted.pop(connection, None)
            rejected.discard(connection)
        elif step == "due":
            assert {w for w, _ in limiter.pop_timed_out_connections(float(now))} <= admitted.keys() | rejected
        counted = collections.Counter(admitted.values())
        assert limiter.counts == {kind: counted[kind] for kind in HttpPortKind}
        assert limiter.refused_count == len(rejected) <= 1
        assert counted[HTTP] + counted[SESSION] <= 5
        assert counted[HTTP] <= 2
    for connection in range(10):
        limiter.remove_connection(connection)
    assert (len(limiter), limiter.refused_count, sum(limiter.counts.values())) == (0, 0, 0)
    assert list(limiter.pop_timed_out_connections(1e9)) == []
    assert limiter._by_address == {}

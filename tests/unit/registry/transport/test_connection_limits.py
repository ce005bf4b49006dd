"""Limits on connections, and their timeouts."""

from __future__ import annotations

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
def make():
    def make(**limits):
        return ConnectionLimiter(
            ConnectionLimits(
                **{"max_connections": 6, "reserved_for_sessions": 4, "max_per_address": 0, "max_refused": 2}
                | limits
            )
        )

    return make


def enter(limiter, who, port_kind=HTTP, *, address="a", now=0.0):
    return limiter.admit_connection(who, port_kind=port_kind, address=address, now=now)


def due(limiter, now):
    return [(who, why.value) for who, why in limiter.pop_timed_out_connections(now)]


def test_http_connections_leave_room_for_sessions(make):
    limiter = make()
    assert [enter(limiter, n) for n in range(2)] == [(True, None)] * 2
    assert enter(limiter, 2) == (True, ConnectionRefusal.HTTP_FULL)
    assert [enter(limiter, n, SESSION) for n in range(10, 14)] == [(True, None)] * 4
    assert enter(limiter, 14, SESSION) == (True, ConnectionRefusal.REGISTRY_FULL)
    assert (limiter.counts, limiter.refused_count) == ({HTTP: 2, SESSION: 4, GRPC: 0}, 2)


def test_sessions_may_use_the_room_of_http(make):
    limiter = make()
    assert [enter(limiter, n, SESSION) for n in range(6)] == [(True, None)] * 6
    assert enter(limiter, 6) == (True, ConnectionRefusal.REGISTRY_FULL)


def test_grpc_connections_have_a_limit_of_their_own(make):
    limiter = make(max_connections=1, max_grpc_connections=1)
    assert enter(limiter, 0, SESSION) == enter(limiter, 1, GRPC) == (True, None)
    assert enter(limiter, 2, GRPC) == (True, ConnectionRefusal.GRPC_FULL)


def test_session_on_the_http_port_makes_room_for_http(make):
    limiter = make()
    enter(limiter, 1)
    enter(limiter, 2)
    limiter.count_as_session(1)
    limiter.count_as_session(1)
    assert limiter.counts == {HTTP: 1, SESSION: 1, GRPC: 0}
    assert enter(limiter, 3) == (True, None)
    limiter.remove_connection(1)
    assert limiter.counts == {HTTP: 2, SESSION: 0, GRPC: 0}


def test_closed_connection_makes_room(make):
    limiter = make()
    for n in range(2):
        enter(limiter, n)
    assert enter(limiter, 2)[1] is ConnectionRefusal.HTTP_FULL
    limiter.remove_connection(0)
    assert enter(limiter, 3) == (True, None)


def test_refused_connections_are_limited(make):
    limiter = make()
    enter(limiter, 0)
    enter(limiter, 1)
    assert [enter(limiter, n) for n in (2, 3, 4)] == [
        (True, ConnectionRefusal.HTTP_FULL), (True, ConnectionRefusal.HTTP_FULL),
        (False, ConnectionRefusal.HTTP_FULL),
    ]  # fmt: skip
    assert len(limiter) == 4
    limiter.remove_connection(2)
    assert enter(limiter, 5) == (True, ConnectionRefusal.HTTP_FULL)


def test_addresses_have_separate_limits(make):
    limiter = make(max_per_address=1)
    assert enter(limiter, 1, address="a") == (True, None)
    assert enter(limiter, 2, address="a") == (True, ConnectionRefusal.ADDRESS_FULL)
    assert enter(limiter, 3, address="b") == (True, None)
    limiter.remove_connection(1)
    limiter.remove_connection(2)
    assert enter(limiter, 4, SESSION, address="a") == (True, None)


def test_missing_and_incomplete_requests_time_out(make):
    limiter = make(request_timeout=10.0)
    enter(limiter, "silent", now=0.0)
    enter(limiter, "slow", now=0.0)
    limiter.note_request_started("slow", 9.0)
    enter(limiter, "quick", SESSION, now=0.0)
    limiter.note_request_started("quick", 1.0)
    limiter.note_request_received("quick")
    enter(limiter, "at once", now=0.0)
    limiter.note_request_received("at once")
    assert due(limiter, 9.9) == []
    assert due(limiter, 10.0) == [("silent", "never_asked")]
    assert due(limiter, 18.9) == []
    assert due(limiter, 19.0) == [("slow", "slow_head")]
    assert due(limiter, 1000.0) == []


def test_unread_responses_time_out(make):
    limiter = make(write_timeout=30.0)
    for who, at in (("a", 0.0), ("b", 1.0)):
        enter(limiter, who)
        limiter.note_request_started(who, 0.0)
        limiter.note_request_received(who)
        limiter.note_writing_blocked(who, at)
    limiter.note_writing_resumed("a")
    limiter.note_writing_blocked("a", 20.0)
    assert due(limiter, 31.0) == [("b", "not_reading")]
    limiter.note_writing_resumed("a")
    assert due(limiter, 100.0) == []


def test_refused_connections_time_out_early(make):
    limiter = make(refused_timeout=1.0)
    enter(limiter, 0)
    enter(limiter, 1)
    enter(limiter, 2, now=5.0)
    enter(limiter, 3, now=5.0)
    limiter.note_request_started(3, 5.5)
    limiter.note_request_received(3)
    assert due(limiter, 6.0) == [(2, ConnectionCloseReason.REFUSED.value)]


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
    inside, outside = {}, set()
    handlers = {
        "began": limiter.note_request_started,
        "completed": lambda who, _: limiter.note_request_received(who),
        "unread": limiter.note_writing_blocked,
        "took": lambda who, _: limiter.note_writing_resumed(who),
    }
    for now, (step, who, port_kind) in enumerate(steps):
        there = who in inside or who in outside
        if step == "admit" and not there:
            stays, refusal = limiter.admit_connection(
                who, port_kind=port_kind, address=str(who % 3), now=float(now)
            )
            assert stays or refusal
            if refusal is None:
                inside[who] = port_kind
            elif stays:
                outside.add(who)
        elif step in handlers and there:
            handlers[step](who, float(now))
        elif step == "session" and there:
            limiter.count_as_session(who)
            inside.update({who: SESSION} if inside.get(who) is HTTP else {})
        elif step == "leave":
            limiter.remove_connection(who)
            inside.pop(who, None)
            outside.discard(who)
        elif step == "due":
            assert {w for w, _ in limiter.pop_timed_out_connections(float(now))} <= inside.keys() | outside
        counted = collections.Counter(inside.values())
        assert limiter.counts == {kind: counted[kind] for kind in HttpPortKind}
        assert limiter.refused_count == len(outside) <= 1
        assert counted[HTTP] + counted[SESSION] <= 5
        assert counted[HTTP] <= 2
    for who in range(10):
        limiter.remove_connection(who)
    assert (len(limiter), limiter.refused_count, sum(limiter.counts.values())) == (0, 0, 0)
    assert list(limiter.pop_timed_out_connections(1e9)) == []
    assert limiter._by_address == {}

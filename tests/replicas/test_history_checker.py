"""Tests that the history checker rejects each kind of violation, and accepts what the guarantees allow."""

import pytest

from guarantees.history import VALID, History, Operation, Period


def op(kind: str, value: str, at: float, **fields) -> Operation:
    return Operation(kind=kind, key="key", value=value, called=at, returned=at + 1, **fields)


WRITES = [op("write", "a", 0), op("write", "b", 20)]
REVOKED = [op("grant", VALID, 0), op("revoke", "", 20)]
CUT_OFF = [Period(0, 19, 35)]

REJECTED = {
    "stale read": History([*WRITES, op("read", "a", 22)]),
    "stale read after the limit": History([*WRITES, op("read", "a", 30), op("read", "a", 36)], stale=CUT_OFF),
    "stale read on another replica": History([*WRITES, op("read", "a", 22, replica=1)], stale=CUT_OFF),
    "read from long before an outage": History([*WRITES, op("read", "a", 41)], stale=[Period(0, 40, 50)]),
    "lost update": History([*WRITES, op("swap", "c", 22, expected="b"), op("swap", "d", 22, expected="b")]),
    "false mismatch": History([*WRITES, op("swap", "c", 22, expected="b", outcome="mismatch")]),
    "effect of a failed write": History(
        [*WRITES, op("write", "c", 22, outcome="failed"), op("read", "c", 24)]
    ),
    "late revocation": History([*REVOKED, op("token", VALID, 27, replica=1)]),
    "late revocation after the limit": History([*REVOKED, op("login", VALID, 36)], stale=CUT_OFF),
    "ready while behind": History([op("ready", "", 22, status=200)], out=CUT_OFF),
    "unready in an outage": History([op("ready", "", 22, outcome="failed")], serving=CUT_OFF),
    "watcher goes back": History(WRITES, deliveries={"watcher": ["b", "a"]}),
    "watcher loses the content": History(WRITES, deliveries={"watcher": ["a", None]}),
}

ACCEPTED = {
    "current read": History([*WRITES, op("read", "b", 22)], deliveries={"watcher": ["a", "b"]}),
    "stale read within the limit": History([*WRITES, op("read", "a", 30)], stale=CUT_OFF),
    "unacknowledged write that is applied late": History(
        [*WRITES, op("write", "c", 22, outcome="unknown"), op("read", "b", 24), op("read", "c", 26)]
    ),
    "revocation in flight": History([*REVOKED, op("token", "", 21), op("token", VALID, 23, replica=1)]),
}


@pytest.mark.parametrize("name", REJECTED)
def test_a_violation_is_rejected(name, history_checker, tmp_path):
    assert len(REJECTED[name].violations(tmp_path)) == 1


@pytest.mark.parametrize("name", ACCEPTED)
def test_allowed_behavior_is_accepted(name, history_checker, tmp_path):
    assert ACCEPTED[name].violations(tmp_path) == []

"""Limits on failed logins."""

from __future__ import annotations

import contextlib

import pytest
from tests.support.registry.catalog import tried

from rollbook.errors import Problem
from rollbook_registry.auth.core.login_throttle import ADDRESS_LIMIT_FACTOR, FAILURE_WINDOW, LoginThrottle

HERE = "10.0.0.1"


def fail(attempts, times, *, peer=HERE, username="ann", now=0.0):
    for _ in range(times):
        attempts.check_login_allowed(peer, username, now)
        attempts.record_failed_login(peer, username, now)


def refused(attempts, peer=HERE, username="ann", now=0.0):
    return tried(lambda: attempts.check_login_allowed(peer, username, now))[1] == "limit_reached"


def test_logins_are_refused_after_the_limit_until_a_failure_expires():
    attempts = LoginThrottle(3)
    fail(attempts, 2, now=0.0)
    fail(attempts, 1, now=20.0)
    assert refused(attempts, now=20.0)
    assert refused(attempts, now=FAILURE_WINDOW - 0.1)
    assert not refused(attempts, now=FAILURE_WINDOW)
    fail(attempts, 2, now=FAILURE_WINDOW)
    assert refused(attempts, now=FAILURE_WINDOW)


def test_refusal_names_the_limit_and_the_time_to_retry():
    attempts = LoginThrottle(2)
    fail(attempts, 2, now=0.0)
    with pytest.raises(Problem) as caught:
        attempts.check_login_allowed(HERE, "ann", 18.0)
    problem = caught.value
    assert problem.status == 429
    assert problem.field == "username"
    assert "'ann' from 10.0.0.1" in problem.detail
    assert "--nacos-login-failures" in problem.detail
    assert "42 s" in problem.detail


def test_other_users_and_addresses_are_not_limited():
    attempts = LoginThrottle(2)
    fail(attempts, 2)
    assert refused(attempts)
    assert not refused(attempts, username="bob")
    assert not refused(attempts, peer="10.0.0.2")


def test_address_limit_counts_all_user_names():
    attempts = LoginThrottle(1)
    for n in range(ADDRESS_LIMIT_FACTOR):
        fail(attempts, 1, username=f"u{n}")
    assert refused(attempts, username="yet another")
    assert not refused(attempts, username="yet another", peer="10.0.0.2")


@pytest.mark.parametrize(
    ("peer", "same"),
    [
        ("2001:db8::1", "2001:db8::ffff:2"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("2001:db8::1", "2001:0db8:0::1"),
        ("a socket", "a socket"),
    ],
)
def test_ipv6_addresses_of_one_network_count_as_one(peer, same):
    attempts = LoginThrottle(1)
    fail(attempts, 1, peer=peer)
    assert refused(attempts, peer=same)


def test_other_networks_have_their_own_limit():
    attempts = LoginThrottle(1)
    fail(attempts, 1, peer="2001:db8::1")
    assert not refused(attempts, peer="2001:db8:0:1::1")


def test_tracked_failures_are_bounded():
    attempts = LoginThrottle(1, max_tracked=10)
    for n in range(100):
        fail(attempts, 1, peer=f"10.0.1.{n}")
    assert len(attempts._failures) == 10
    assert refused(attempts, peer="10.0.1.99")
    assert not refused(attempts, peer="10.0.1.0")


def test_old_failures_expire():
    attempts = LoginThrottle(2)
    fail(attempts, 1)
    attempts.check_login_allowed(HERE, "ann", FAILURE_WINDOW)
    assert len(attempts._failures) == 0


# --- being tried ----------------------------------------------------------------------------------------


def test_attempts_in_progress_count_as_failures():
    attempts = LoginThrottle(2)
    with (
        attempts.track_login_attempt(HERE, "ann", b"1", 0.0),
        attempts.track_login_attempt(HERE, "ann", b"2", 0.0),
    ):
        assert tried(lambda: attempts.check_login_allowed(HERE, "ann", 0.0, b"3"))[1] == "limit_reached"
        attempts.check_login_allowed(HERE, "ann", 0.0, b"1")
        attempts.check_login_allowed(HERE, "bob", 0.0, b"3")
        attempts.check_login_allowed("10.0.0.2", "ann", 0.0, b"3")
        assert not refused(attempts), "only failures count for what is being tried already"
    attempts.check_login_allowed(HERE, "ann", 0.0, b"3")
    assert not attempts._attempts_in_progress


def test_many_clients_with_one_password_are_one_attempt():
    attempts = LoginThrottle(1)
    with contextlib.ExitStack() as stack:
        for _ in range(50):
            stack.enter_context(attempts.track_login_attempt(HERE, "ann", b"1", 0.0))
        with pytest.raises(Problem) as caught:
            attempts.check_login_allowed(HERE, "ann", 0.0, b"2")
    assert "1 in progress" in caught.value.detail


def test_attempts_in_progress_are_limited_by_address():
    attempts = LoginThrottle(1)
    with contextlib.ExitStack() as stack:
        for n in range(ADDRESS_LIMIT_FACTOR):
            stack.enter_context(attempts.track_login_attempt(HERE, f"u{n}", b"1", 0.0))
        assert tried(lambda: attempts.check_login_allowed(HERE, "ann", 0.0, b"1"))[1] == "limit_reached"
        attempts.check_login_allowed("10.0.0.2", "ann", 0.0, b"1")


# --- right from an address ------------------------------------------------------------------------------


def test_known_login_counts_only_at_its_address():
    attempts = LoginThrottle(2)
    attempts.record_successful_login("2001:db8::1", "ann", b"right")
    assert attempts.is_known_login("2001:db8::1", "ann", b"right", 0.0)
    assert not attempts.is_known_login("2001:db8::2", "ann", b"right", 0.0)
    assert not attempts.is_known_login("2001:db8::1", "bob", b"right", 0.0)


def test_wrong_passwords_end_a_known_login():
    attempts = LoginThrottle(3)
    attempts.record_successful_login(HERE, "ann", b"right")
    fail(attempts, 3, now=0.0)
    for _ in range(10):
        assert not attempts.is_known_login(HERE, "ann", b"old", 0.0)
    assert attempts.is_known_login(HERE, "ann", b"right", 0.0), "the same again is no new guess"
    assert not attempts.is_known_login(HERE, "ann", b"guess 2", 30.0)
    assert attempts.is_known_login(HERE, "ann", b"right", 30.0)
    assert not attempts.is_known_login(HERE, "ann", b"guess 3", 30.0)
    assert not attempts.is_known_login(HERE, "ann", b"right", 30.0)
    assert refused(attempts, now=FAILURE_WINDOW - 1)
    attempts.record_successful_login(HERE, "ann", b"right")
    fail(attempts, 1, now=FAILURE_WINDOW)
    assert refused(attempts, now=FAILURE_WINDOW), "guesses are failures"


def test_known_logins_are_bounded():
    attempts = LoginThrottle(1, max_tracked=10)
    for n in range(100):
        attempts.record_successful_login(f"10.0.1.{n}", "ann", b"right")
        assert attempts.is_known_login("10.0.1.0", "ann", b"right", 0.0)
    assert len(attempts._successful_logins) == 10
    assert not attempts.is_known_login("10.0.1.50", "ann", b"right", 0.0)

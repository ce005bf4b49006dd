"""Tests for logins, tokens, and user management, backed by a real store."""

import asyncio
import base64
import contextlib
import json
import sqlite3
import threading

import jwt
import pytest
from structlog.testing import capture_logs
from tests.support.registry.logins import CHEAP, HERE, SECRET, LoginHarness
from tests.support.registry.servers import starter
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook_registry.auth import password_verification, user_management
from rollbook_registry.auth.core import password_rules
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_CLIENT,
    ANONYMOUS_NACOS_CLIENT,
    UNRESTRICTED_CLIENT,
    ClientIdentity,
    Role,
    make_external_identity,
    make_user_identity,
)
from rollbook_registry.auth.core.login_throttle import FAILURE_WINDOW
from rollbook_registry.auth.core.user_records import SigningKey, SigningKeyChange, UserChange
from rollbook_registry.auth.logins import PLACEHOLDER_TOKEN, SIGNING_KEY_NAME
from rollbook_registry.storage import volume_detection
from rollbook_registry.storage.core.interface import KeyChange

pytestmark = pytest.mark.slow

ROOT = make_user_identity("root", admin=True)


@pytest.fixture
async def start(tmp_path):
    """Return a function that starts the login service. Each later call restarts it on the same data."""
    opened = []

    async def start(password_file=None, **options):
        if opened:
            await opened[-1].close()
        rig = LoginHarness(tmp_path, **options)
        opened.append(rig)
        await rig.open(password_file)
        return rig

    yield start
    for rig in opened:
        await rig.close()


@pytest.fixture
async def rig(start):
    rig = await start()
    await rig.enroll("root", admin=True)
    await rig.enroll("ann")
    return rig


async def expect_problem(awaitable) -> Problem:
    with pytest.raises(Problem) as caught:
        await awaitable
    return caught.value


def expect_token_error(rig, token) -> Problem:
    with pytest.raises(Problem) as caught:
        rig.logins.verify_token(token)
    return caught.value


@pytest.fixture
def hashes(monkeypatch):
    """Record the password and the scrypt cost of every hash comparison."""
    compared = []
    real = password_rules.compare_password_hash

    def matches(password, known):
        compared.append((password, (known.n, known.r, known.p)))
        return real(password, known)

    monkeypatch.setattr(password_rules, "compare_password_hash", matches)
    return compared


# --- logging in -----------------------------------------------------------------------------------------


async def test_a_login_returns_a_token_for_the_user(rig):
    login = await rig.login()
    assert login[1:] == (18000, False, "ann")
    user = rig.logins.verify_token(login.access_token)
    assert user[:4] == (Role.USER, "ann", "", rig.wall + 18000)


async def test_administrator_token_has_the_administrator_role(rig):
    login = await rig.login("root")
    assert login.global_admin
    user = rig.logins.verify_token(login.access_token)
    assert user.role is Role.ADMINISTRATOR


@pytest.mark.parametrize(
    "password",
    ["gr\u00fc\u00dfe aus K\u00f6ln", "\u5bc6\u7801\u5bc6\u7801\u5bc6\u7801\u5bc6\u7801", "\U0001f511" * 8],
)
async def test_passwords_can_contain_non_ascii_characters(rig, password):
    await rig.logins.users.create_user("bob", password, by=ROOT)
    await rig.login("bob", password)
    assert (await expect_problem(rig.login("bob", password[:-1]))).code == "unauthenticated"


async def test_an_unknown_user_and_a_wrong_password_get_the_same_error_at_the_same_cost(rig, hashes):
    problems = [
        await expect_problem(rig.login("ann", "wrong")),
        await expect_problem(rig.login("nobody", "wrong")),
        await expect_problem(rig.login("n\u00f6/body", "wrong")),
        await expect_problem(rig.login("", "wrong")),
        await expect_problem(rig.login("ann", "")),
    ]
    assert {(p.status, p.detail, p.field, p.accepted) for p in problems} == {
        (
            401,
            "invalid username or password",
            "username, password",
            "a valid username and password",
        )
    }
    assert [cost for _, cost in hashes] == [CHEAP] * 5


async def test_oversized_password_is_rejected_without_hashing(rig, hashes):
    problem = await expect_problem(rig.login("ann", "x" * 1_000_000))
    assert (problem.code, problem.field) == ("bad_value", "password")
    assert hashes == []


async def test_a_verified_password_is_recognized_without_another_hash(rig, hashes):
    for _ in range(3):
        await rig.login()
    await asyncio.gather(*(rig.login() for _ in range(20)))
    assert len(hashes) == 1
    await expect_problem(rig.login("ann", "wrong"))
    assert len(hashes) == 2


async def test_a_verified_password_is_invalid_after_a_change(rig):
    await rig.login()
    await rig.logins.users.update_user("ann", password="another password", by=ROOT)
    assert (await expect_problem(rig.login())).code == "unauthenticated"
    await rig.login("ann", "another password")


@pytest.mark.parametrize("state", ["unknown user", "new password unused", "new password verified"])
async def test_pods_that_repeat_an_old_password_cost_one_hash(rig, hashes, state):
    await rig.logins.users.update_user("ann", password="another password", by=ROOT)
    if state == "new password verified":
        await rig.login("ann", "another password")
    name = "nobody" if state == "unknown user" else "ann"
    hashes.clear()
    for attempt in (rig.login, rig.prove):
        problems = await asyncio.gather(
            *(expect_problem(attempt(name, SECRET, peer=f"10.0.1.{n}")) for n in range(40))
        )
        assert {problem.code for problem in problems} == {"unauthenticated"}
    assert len(hashes) == 1


async def test_a_rejected_password_works_as_soon_as_it_becomes_correct(rig):
    await expect_problem(rig.login("bob"))
    await rig.enroll("bob")
    await rig.login("bob")
    original = rig.records.users["bob"]
    await rig.logins.users.update_user("bob", password="another password", by=ROOT)
    await expect_problem(rig.login("bob"))
    await rig.logins.users.update_user("bob", password=SECRET, by=ROOT)
    await rig.login("bob")
    await rig.logins.users.delete_user("bob", by=ROOT)
    await expect_problem(rig.login("bob"))
    # A restore, or a change on another replica, arrives only through the store.
    restored = UserChange("bob", original)
    await rig.record_service.update_record(restored, lambda _: restored)
    await rig.login("bob")


async def test_only_the_most_recently_used_wrong_passwords_are_remembered(rig, hashes, monkeypatch):
    monkeypatch.setattr(password_verification, "MAX_WRONG_PASSWORDS", 2)
    for password in ("old", "one", "old", "two", "old", "one"):
        await expect_problem(rig.login("ann", password))
    assert [password for password, _ in hashes] == [b"old", b"one", b"two", b"one"]


async def test_logs_contain_neither_passwords_nor_tokens(rig):
    with capture_logs() as logs:
        await rig.logins.users.create_user("bob", "bob's password", by=ROOT)
        token = (await rig.login("bob", "bob's password")).access_token
        await expect_problem(rig.login("bob", "wrong password"))
        await rig.logins.users.update_user("bob", password="newer password", by=ROOT)
    assert [entry["event"] for entry in logs] == [
        "user_created",
        "audit",
        "login_failed",
        "audit",
        "user_updated",
    ]
    text = str(logs)
    assert "'s password" not in text
    assert "wrong password" not in text
    assert "newer password" not in text
    assert token not in text


# --- hashing concurrency --------------------------------------------------------------------------------


class BlockingHasher:
    """A fake hash comparison that blocks until the test releases it."""

    def __init__(self) -> None:
        self.in_flight = 0
        self.started = asyncio.Event()
        self._released = threading.Event()
        self._loop = asyncio.get_running_loop()

    def matches(self, password, known):
        self._loop.call_soon_threadsafe(self._begin)
        self._released.wait(TIMEOUT)
        return False

    def _begin(self):
        self.in_flight += 1
        self.started.set()

    def release(self):
        self._released.set()


@pytest.fixture
async def hasher(monkeypatch):
    hasher = BlockingHasher()
    monkeypatch.setattr(password_rules, "compare_password_hash", hasher.matches)
    yield hasher
    hasher.release()


async def test_concurrent_and_waiting_hashes_are_limited(start, hasher):
    rig = await start(concurrency=1, max_waiting=1)
    tries = [asyncio.create_task(expect_problem(rig.login(f"u{n}"))) for n in range(3)]
    done, _ = await asyncio.wait(tries, return_when=asyncio.FIRST_COMPLETED)
    assert [task.result().code for task in done] == ["registry_full"]
    await hasher.started.wait()
    assert hasher.in_flight == 1
    hasher.release()
    assert sorted([(await task).code for task in tries]) == [
        "registry_full",
        "unauthenticated",
        "unauthenticated",
    ]


async def test_repeated_logins_leave_a_hashing_slot_free_but_count_as_waiting(start, hasher):
    rig = await start(concurrency=2, max_waiting=3)
    tries = [asyncio.create_task(expect_problem(rig.login(peer=f"10.0.1.{n}"))) for n in range(5)]
    done, _ = await asyncio.wait(tries, timeout=TIMEOUT, return_when=asyncio.FIRST_COMPLETED)
    assert [task.result().code for task in done] == ["registry_full"]
    await hasher.started.wait()
    hasher.release()
    await asyncio.wait(tries)
    assert hasher.in_flight == 1


async def test_a_canceled_login_counts_and_keeps_its_slot_until_its_hash_is_done(start, hasher):
    rig = await start(concurrency=1, max_failures=1)
    first = asyncio.create_task(rig.login("ann", "wrong"))
    await hasher.started.wait()
    first.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    second = asyncio.create_task(expect_problem(rig.login("ann", "wrong")))
    for _ in range(5):
        await asyncio.sleep(0)
    assert hasher.in_flight == 1
    hasher.release()
    assert (await second).code == "limit_reached"
    assert hasher.in_flight == 1


@pytest.fixture
async def cached_login(start, monkeypatch):
    """Yield a login service that has cached ann's password and blocks on every further hash."""
    rig = await start(concurrency=2, max_failures=3)
    await rig.enroll("ann")
    await rig.prove()
    hasher = BlockingHasher()
    monkeypatch.setattr(password_rules, "compare_password_hash", hasher.matches)
    yield rig, hasher
    hasher.release()


async def test_cached_password_does_not_wait_for_pending_hashes(cached_login):
    rig, hasher = cached_login
    tries = [asyncio.create_task(expect_problem(rig.prove(f"u{n}", "wrong"))) for n in range(20)]
    await hasher.started.wait()
    assert (await rig.prove()).name == "ann"
    assert (await rig.login()).username == "ann"
    assert not any(task.done() for task in tries)
    hasher.release()
    assert {(await task).code for task in tries} == {"unauthenticated"}


async def test_mismatch_with_a_cached_password_counts_immediately_but_still_hashes(cached_login):
    rig, hasher = cached_login
    tries = [asyncio.create_task(expect_problem(rig.login("ann", f"wrong{n}"))) for n in range(20)]
    done, waiting = set(), set(tries)
    while len(done) < 17:
        more, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        done |= more
    assert {task.result().code for task in done} == {"limit_reached"}
    await hasher.started.wait()
    assert (await expect_problem(rig.login())).code == "limit_reached"
    assert not any(task.done() for task in waiting)
    hasher.release()
    assert {(await task).code for task in waiting} == {"unauthenticated"}


async def test_waiting_logins_of_one_address_are_limited_like_failures(start, hasher):
    rig = await start(concurrency=1, max_failures=3)
    tries = [asyncio.create_task(expect_problem(rig.login(f"u{n}", "wrong"))) for n in range(40)]
    done, waiting = set(), set(tries)
    while len(done) < 10:
        more, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        done |= more
    assert {task.result().code for task in done} == {"limit_reached"}
    await hasher.started.wait()
    elsewhere = asyncio.create_task(expect_problem(rig.login("ann", "wrong", peer="10.0.0.2")))
    hasher.release()
    assert (await elsewhere).code == "unauthenticated"
    assert {(await task).code for task in waiting} == {"unauthenticated"}


# --- throttling -----------------------------------------------------------------------------------------


async def test_after_too_many_failures_the_right_password_is_rejected_too(start):
    rig = await start(max_failures=3)
    await rig.enroll("ann", "bob")
    for n in range(3):
        assert (await expect_problem(rig.login("ann", f"wrong{n}"))).code == "unauthenticated"
    problem = await expect_problem(rig.login())
    assert (problem.code, problem.status) == ("limit_reached", 429)
    await rig.login("bob")
    await rig.login(peer="10.0.0.2")
    rig.clock = FAILURE_WINDOW
    await rig.login()


async def test_retrying_an_old_password_does_not_lock_out_the_new_one(rig):
    await rig.login()
    await rig.logins.users.update_user("ann", password="another password", by=ROOT)
    for _ in range(200):
        assert (await expect_problem(rig.login())).code == "unauthenticated"
    await rig.login("ann", "another password")
    await rig.login("root")


@pytest.mark.parametrize("pattern", ["user{}", "invalid name {}"])
async def test_one_wrong_password_counts_once_for_each_username(start, pattern):
    rig = await start(max_failures=2)
    codes = [(await expect_problem(rig.login(pattern.format(n), "wrong"))).code for n in range(21)]
    assert codes[-1] == "limit_reached"


async def test_known_client_can_renew_its_token_while_its_address_is_throttled(start, hashes):
    rig = await start(max_failures=1)
    await rig.enroll("ann")
    await rig.login()
    await expect_problem(rig.login("ann", "wrong"))
    for _ in range(20):
        await rig.login()


async def test_known_client_can_use_its_password_while_its_address_is_throttled(start, hashes):
    rig = await start(max_failures=2)
    await rig.enroll("ann", "bob")
    await rig.prove()
    for n in range(2):
        await expect_problem(rig.prove("ann", f"old{n}"))
    before = len(hashes)
    assert (await rig.prove()).name == "ann"
    for login in (rig.login("ann", "wrong"), rig.prove("ann", "wrong"), rig.prove("ann", "x")):
        assert (await expect_problem(login)).code == "limit_reached"
    assert len(hashes) == before


async def test_client_without_a_previous_login_from_its_address_is_throttled(start):
    rig = await start(max_failures=2)
    await rig.enroll("ann")
    await rig.prove(peer="10.0.0.2")
    for n in range(2):
        await expect_problem(rig.prove("ann", f"old{n}"))
    assert (await expect_problem(rig.prove())).code == "limit_reached"
    await rig.prove(peer="10.0.0.2")
    rig.clock = FAILURE_WINDOW
    await rig.prove()


async def test_password_change_or_user_deletion_revokes_the_throttle_exemption(start):
    rig = await start(max_failures=2)
    await rig.enroll("root", admin=True)
    await rig.enroll("ann", "bob")
    for name in ("ann", "bob"):
        await rig.prove(name)
        for n in range(2):
            await expect_problem(rig.prove(name, f"wrong{n}"))
        await rig.prove(name)
    await rig.logins.users.update_user("ann", password="another password", by=ROOT)
    await rig.logins.users.delete_user("bob", by=ROOT)
    for name in ("ann", "bob"):
        assert (await expect_problem(rig.prove(name))).code == "limit_reached"


async def test_previous_password_does_not_bypass_the_throttle(start):
    rig = await start(max_failures=2)
    await rig.enroll("ann")
    await rig.prove()
    await rig.logins.users.update_user("ann", password="another password", by=ROOT)
    await rig.prove("ann", "another password", peer="10.0.0.2")
    for n in range(2):
        await expect_problem(rig.prove("ann", f"wrong{n}"))
    assert (await expect_problem(rig.prove())).code == "limit_reached"


async def test_throttle_exemption_does_not_allow_unlimited_guesses(start):
    rig = await start(max_failures=3)
    await rig.enroll("ann")
    await rig.prove()
    for n in range(6):
        await expect_problem(rig.prove("ann", f"wrong{n}"))
    assert (await expect_problem(rig.prove())).code == "limit_reached", "the exemption should be revoked"
    rig.clock = FAILURE_WINDOW
    await rig.prove()


async def test_concurrent_attempts_are_limited_like_successive_ones(start, hashes):
    rig = await start(max_failures=3, concurrency=2)
    problems = await asyncio.gather(*(expect_problem(rig.login("ann", f"wrong{n}")) for n in range(20)))
    assert len(hashes) <= 4
    assert {problem.code for problem in problems} == {"unauthenticated", "limit_reached"}


async def test_throttled_login_is_rejected_without_hashing(start, hashes):
    rig = await start(max_failures=1)
    await expect_problem(rig.login("ann", "wrong"))
    for _ in range(10):
        await expect_problem(rig.login("ann", "wrong"))
    assert len(hashes) == 1


async def test_successful_logins_are_not_limited(start):
    rig = await start(max_failures=1)
    await rig.enroll("ann")
    await asyncio.gather(*(rig.login() for _ in range(50)))


# --- tokens ---------------------------------------------------------------------------------------------


async def test_token_expires_after_its_lifetime(rig):
    token = (await rig.login()).access_token
    rig.wall += 17_999
    rig.logins.verify_token(token)
    rig.wall += 1
    problem = expect_token_error(rig, token)
    assert (problem.code, problem.field) == ("token_expired", "accessToken")
    again = (await rig.login()).access_token
    assert again != token
    rig.logins.verify_token(again)


async def test_a_tokens_lifetime_can_be_set(start):
    rig = await start(ttl=10.5)
    await rig.enroll("ann")
    login = await rig.login()
    assert login.token_ttl == 10
    rig.wall += 10
    assert expect_token_error(rig, login.access_token).code == "token_expired"


async def test_a_token_is_a_jwt_that_shows_user_and_expiry(rig):
    token = (await rig.login()).access_token
    claims = jwt.decode(token, options={"verify_signature": False})
    assert (claims["sub"], claims["exp"]) == ("ann", rig.wall + 18000)
    assert jwt.get_unverified_header(token)["alg"] == "HS256"


async def test_a_token_is_verified_once_and_then_cached(rig, monkeypatch):
    token = (await rig.login()).access_token
    first = rig.logins.verify_token(token)
    monkeypatch.setattr(jwt, "decode", None)
    assert rig.logins.verify_token(token) is first
    assert rig.logins.verify_token(token[:5] + token[5:]) is first


async def test_the_token_cache_is_limited(rig, monkeypatch):
    monkeypatch.setattr("rollbook_registry.auth.logins.TOKEN_CACHE_SIZE", 3)
    for n in range(5):
        rig.wall += n
        rig.logins.verify_token((await rig.login()).access_token)
    assert len(rig.logins._token_cache) == 3


async def test_a_new_password_invalidates_all_tokens(rig):
    tokens = [(await rig.login()).access_token for _ in range(2)]
    other = (await rig.login("root")).access_token
    rig.logins.verify_token(tokens[0])
    await rig.logins.users.update_user("ann", password="another password", by=ROOT)
    for token in tokens:
        problem = expect_token_error(rig, token)
        assert problem.code == "unauthenticated"
        assert "the password has changed" in problem.detail, "the error should give the reason"
    rig.logins.verify_token(other)


async def test_tokens_of_a_deleted_user_stay_invalid_if_the_name_is_reused(rig):
    token = (await rig.login()).access_token
    rig.logins.verify_token(token)
    assert await rig.logins.users.delete_user("ann", by=ROOT)
    assert expect_token_error(rig, token).code == "unauthenticated"
    await rig.enroll("ann")
    assert expect_token_error(rig, token).code == "unauthenticated"


async def test_a_change_of_permissions_applies_to_existing_tokens(rig):
    token = (await rig.login()).access_token
    assert rig.logins.verify_token(token).role is Role.USER
    await rig.logins.users.update_user("ann", admin=True, by=ROOT)
    assert rig.logins.verify_token(token).role is Role.ADMINISTRATOR
    await rig.logins.users.update_user("ann", admin=False, by=ROOT)
    assert rig.logins.verify_token(token).role is Role.USER


def _unsigned(payload):
    parts = ({"alg": "none", "typ": "JWT"}, payload)
    text = ".".join(base64.urlsafe_b64encode(json.dumps(p).encode()).decode().rstrip("=") for p in parts)
    return f"{text}."


@pytest.mark.filterwarnings("ignore:The HMAC key")  # the key is too short for HS512
async def test_forged_tokens_are_rejected(rig):
    token = (await rig.login()).access_token
    claims = jwt.decode(token, options={"verify_signature": False})
    head, payload, signature = token.split(".")
    wrongly_signed = jwt.encode(claims, jwt.Key.load("k" * 32, "HS256"))
    secret = rig.records.signing_keys[SIGNING_KEY_NAME].secret
    forged = [
        wrongly_signed,
        _unsigned(claims),
        f"{head}.{payload}.",
        f"{head}.{payload[:-2]}AA.{signature}",
        jwt.encode(claims, jwt.Key.load(secret, "HS512")),
        jwt.encode({**claims, "iss": "another"}, jwt.Key.load(secret, "HS256")),
        jwt.encode({k: v for k, v in claims.items() if k != "exp"}, jwt.Key.load(secret, "HS256")),
        jwt.encode({k: v for k, v in claims.items() if k != "series"}, jwt.Key.load(secret, "HS256")),
        jwt.encode({**claims, "sub": "root"}, jwt.Key.load(secret, "HS256")),
        "x",
        "\ud800",
        "\u00fc.\u00fc.\u00fc",
        "a.b.c",
        "x" * 100_000,
        PLACEHOLDER_TOKEN,
    ]
    for one in forged:
        problem = expect_token_error(rig, one)
        assert (problem.code, problem.field) == ("unauthenticated", "accessToken"), one[:40]
    rig.logins.verify_token(token)


async def test_missing_token_error_names_the_login_endpoint(rig):
    problem = expect_token_error(rig, "")
    assert problem.status == 401
    assert "/nacos/v1/auth/users/login" in problem.accepted


async def test_before_the_first_login_no_token_is_valid(rig):
    assert "has not issued any tokens yet" in expect_token_error(rig, "a.b.c").detail


# --- persistence ----------------------------------------------------------------------------------------


async def test_users_and_tokens_survive_a_restart(rig, start):
    token = (await rig.login()).access_token
    again = await start()
    assert again.logins.verify_token(token).name == "ann"
    await again.login()
    assert [user.username for user in again.logins.users.list_users(by=ROOT)] == ["ann", "root"]


async def test_invalidated_tokens_stay_invalid_after_a_restart(rig, start):
    token = (await rig.login()).access_token
    await rig.logins.users.update_user("ann", password="another password", by=ROOT)
    again = await start()
    assert expect_token_error(again, token).code == "unauthenticated"


async def test_each_registry_has_its_own_key(start, tmp_path_factory, rig):
    token = (await rig.login()).access_token
    other = LoginHarness(tmp_path_factory.mktemp("other"))
    await other.open()
    try:
        await other.enroll("ann")
        await other.login()
        assert expect_token_error(other, token).code == "unauthenticated"
    finally:
        await other.close()


async def test_concurrent_first_logins_share_one_key(rig):
    given = await asyncio.gather(rig.login("ann"), rig.login("root"))
    for login in given:
        assert rig.logins.verify_token(login.access_token).name == login.username


async def test_a_key_created_by_another_replica_meanwhile_is_used(rig, monkeypatch):
    other = SigningKey(secret=b"o" * 32)
    await rig.record_service.write_records(SigningKeyChange(SIGNING_KEY_NAME, other))
    # The store has it, but this replica has not received it yet.
    del rig.records.signing_keys[SIGNING_KEY_NAME]
    token = (await rig.login()).access_token
    assert (
        jwt.decode(
            token, jwt.Key.load(other.secret, "HS256"), algorithms=["HS256"], options={"verify_exp": False}
        )["sub"]
        == "ann"
    )


async def test_deleting_the_key_invalidates_all_tokens(rig):
    token = (await rig.login()).access_token
    rig.logins.verify_token(token)
    await rig.record_service.write_records(SigningKeyChange(SIGNING_KEY_NAME, None))
    assert expect_token_error(rig, token).code == "unauthenticated"
    rig.logins.verify_token((await rig.login()).access_token)
    assert expect_token_error(rig, token).code == "unauthenticated"


async def test_a_damaged_user_cannot_log_in_and_can_be_created_again_or_deleted(rig, start):
    await rig.store.write_batch([KeyChange("user/ann", b"{}"), KeyChange("user/bob", b'{"series": 1}')])
    with capture_logs() as logs:
        again = await start()
    assert {entry["key"] for entry in logs if entry["event"] == "record_unreadable"} == {
        "user/ann",
        "user/bob",
    }
    assert (await expect_problem(again.login())).code == "unauthenticated"
    assert [user.username for user in again.logins.users.list_users(by=ROOT)] == ["root"]
    await again.enroll("ann")
    await again.login()
    assert await again.logins.users.delete_user("bob", by=ROOT)
    assert again.record_service.unreadable_keys == set()


async def test_a_damaged_key_is_replaced_at_the_next_login(rig, start):
    await rig.store.write_batch([KeyChange("key/nacos-token", b"{}")])
    again = await start()
    again.logins.verify_token((await again.login()).access_token)


# --- the first administrator ----------------------------------------------------------------------------


async def test_the_first_administrator_is_created_once(start):
    rig = await start()
    with capture_logs() as logs:
        assert await rig.logins.users.first_administrator.claim(SECRET, peer=HERE) == SECRET
    assert {"event": "first_administrator", "peer": HERE, "username": "nacos"}.items() <= logs[-1].items()
    assert (await rig.login("nacos")).global_admin
    problem = await expect_problem(rig.logins.users.first_administrator.claim("another password", peer=HERE))
    assert (problem.code, problem.status) == ("conflict", 409)
    await rig.login("nacos")


async def test_first_administrator_password_is_generated_if_omitted(start):
    rig = await start()
    password = await rig.logins.users.first_administrator.claim(peer=HERE)
    assert len(password) >= 24
    await rig.login("nacos", password)


async def test_only_one_concurrent_claim_creates_the_first_administrator(start):
    rig = await start()
    results = await asyncio.gather(
        *(rig.logins.users.first_administrator.claim(f"password of {n}", peer=HERE) for n in range(10)),
        return_exceptions=True,
    )
    (first,) = [result for result in results if isinstance(result, str)]
    assert {r.code for r in results if r is not first} == {"conflict"}
    await rig.login("nacos", first)


async def test_first_administrator_is_not_created_if_a_user_record_is_unreadable(start):
    rig = await start()
    await rig.logins.users.first_administrator.claim(SECRET, peer=HERE)
    await rig.store.write_batch([KeyChange("user/nacos", b"{}")])
    again = await start()
    assert (
        await expect_problem(again.logins.users.first_administrator.claim("another password", peer=HERE))
    ).code == "conflict"


async def test_an_unacceptable_password_creates_no_user(start):
    rig = await start()
    assert (
        await expect_problem(rig.logins.users.first_administrator.claim("short", peer=HERE))
    ).code == "bad_value"
    await rig.logins.users.first_administrator.claim(SECRET, peer=HERE)


async def test_a_lost_password_is_reset_as_documented(rig, start, tmp_path):
    token = (await rig.login()).access_token
    await rig.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "rulings.db")) as file:
        file.execute("delete from records where key like 'user/%'")
        file.commit()
    again = await start()
    await again.logins.users.first_administrator.claim(SECRET, peer=HERE)
    await again.login("nacos")
    assert expect_token_error(again, token).code == "unauthenticated"


async def test_password_file_creates_the_first_administrator(start, tmp_path):
    file = tmp_path / "password"
    file.write_text("fr\u00fch am Morgen\r\n")
    with capture_logs() as logs:
        rig = await start(file)
    assert ("first_administrator", "nacos") in [(entry["event"], entry.get("username")) for entry in logs]
    assert "Morgen" not in str(logs)
    assert (await rig.login("nacos", "fr\u00fch am Morgen")).global_admin


async def test_password_file_is_not_required_once_users_exist(rig, start, tmp_path):
    again = await start(tmp_path / "gone")
    assert [user.username for user in again.logins.users.list_users(by=ROOT)] == ["ann", "root"]


def unused_file_warnings(logs):
    return [
        (entry["log_level"], entry["setting"]) for entry in logs if entry["event"] == "password_file_unused"
    ]


@pytest.mark.parametrize("content", [SECRET + "\n", None])
async def test_password_file_is_ignored_with_a_warning_if_the_administrator_exists(start, tmp_path, content):
    rig = await start()
    await rig.logins.users.first_administrator.claim("somebody else's", peer=HERE)
    file = tmp_path / "password"
    if content is not None:
        file.write_text(content)
    with capture_logs() as logs:
        again = await start(file)
    assert unused_file_warnings(logs) == [("warning", "--nacos-admin-password-file")]
    assert SECRET not in str(logs)
    await again.login("nacos", "somebody else's")


async def test_password_file_is_ignored_with_a_warning_if_other_users_exist(rig, start, tmp_path):
    file = tmp_path / "password"
    file.write_text(SECRET)
    with capture_logs() as logs:
        await start(file)
    assert len(unused_file_warnings(logs)) == 1


async def test_the_file_that_created_the_administrator_causes_no_warning_later(start, tmp_path):
    file = tmp_path / "password"
    file.write_text(SECRET)
    with capture_logs() as logs:
        await start(file)
        await start(file)
    assert unused_file_warnings(logs) == []


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (None, "No such file"),
        (b"", "too short"),
        (b"short\n", "too short"),
        (b"\xff" * 10, "is not valid UTF-8"),
        (b"x" * 2000, "too long"),
        (b"two\nlines of it", "control characters"),
    ],
)
async def test_invalid_password_file_prevents_startup(start, tmp_path, content, why):
    file = tmp_path / "password"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(OSError, match="--nacos-admin-password-file") as refused:
        await start(file)
    assert why in str(refused.value)
    assert str(refused.value).count(str(file)) == 1


async def test_startup_warns_if_logins_are_required_but_no_users_exist(start):
    with capture_logs() as logs:
        await start()
    assert [entry["event"] for entry in logs if entry["log_level"] == "warning"] == ["no_users"]
    with capture_logs() as logs:
        await start(login_required=False)
    assert [entry for entry in logs if entry["event"] == "no_users"] == []


# --- users ----------------------------------------------------------------------------------------------


async def test_users_are_listed_by_name_and_pattern_without_hashes(rig):
    await rig.enroll("bob", "an", "anna", "a.n")

    def names(like):
        return [user.username for user in rig.logins.users.list_users(by=ROOT, like=like)]

    assert names("") == names("*") == ["a.n", "an", "ann", "anna", "bob", "root"]
    assert names("ann") == ["ann"]
    assert names("an*") == ["an", "ann", "anna"]
    assert names("*n*") == ["a.n", "an", "ann", "anna"]
    assert names("a.n") == ["a.n"]
    assert names("[a]*") == []
    assert rig.logins.users.list_users(by=ROOT, like="root") == [
        user_management.ListedUser("root", global_admin=True)
    ]


async def test_every_pattern_is_matched_quickly(rig):
    name = "a" * 64
    await rig.enroll(name)

    def names(like):
        return [user.username for user in rig.logins.users.list_users(by=ROOT, like=like)]

    assert names("*a" * 30) == [name]
    assert names("*a" * 30 + "*b") == []
    assert names("a*" * 64) == [name]
    assert names("a*" * 65) == []
    assert names("an**n") == ["ann"]
    assert names("ann*n") == names("*nn*n*") == names("an*ann") == []


async def test_creating_an_existing_user_or_updating_a_missing_user_fails(rig):
    problem = await expect_problem(rig.logins.users.create_user("ann", SECRET, by=ROOT))
    assert (problem.code, problem.field) == ("conflict", "username")
    problem = await expect_problem(rig.logins.users.update_user("bob", password=SECRET, by=ROOT))
    assert (problem.code, problem.field) == ("not_found", "username")
    assert await rig.logins.users.delete_user("bob", by=ROOT) is False


async def test_one_of_two_concurrent_creations_of_a_user_succeeds(rig):
    results = await asyncio.gather(
        *(rig.logins.users.create_user("bob", f"password {n}", by=ROOT) for n in range(2)),
        return_exceptions=True,
    )
    assert sorted(getattr(result, "code", "") for result in results) == ["", "conflict"]


async def test_an_unacceptable_value_names_its_field(rig):
    for work, field in (
        (rig.logins.users.create_user("a b", SECRET, by=ROOT), "username"),
        (rig.logins.users.create_user("bob", "short", by=ROOT), "password"),
        (rig.logins.users.update_user("ann", password="short", by=ROOT), "password"),
        (rig.logins.users.update_user("a/b", password=SECRET, by=ROOT), "username"),
        (rig.logins.users.delete_user("", by=ROOT), "username"),
    ):
        problem = await expect_problem(work)
        assert (problem.code, problem.field) == ("bad_value", field)
        assert problem.accepted


async def test_the_number_of_users_is_limited(rig, monkeypatch):
    monkeypatch.setattr(user_management, "MAX_USERS", 2)
    assert (
        await expect_problem(rig.logins.users.create_user("bob", SECRET, by=ROOT))
    ).code == "limit_reached"


async def test_the_last_administrator_cannot_be_removed(rig):
    assert (await expect_problem(rig.logins.users.delete_user("root", by=ROOT))).code == "conflict"
    assert (
        await expect_problem(rig.logins.users.update_user("root", admin=False, by=ROOT))
    ).code == "conflict"
    await rig.enroll("second", admin=True)
    results = await asyncio.gather(
        rig.logins.users.delete_user("root", by=ROOT),
        rig.logins.users.update_user("second", admin=False, by=ROOT),
        return_exceptions=True,
    )
    assert sum(getattr(result, "code", "") == "conflict" for result in results) == 1


ANN = make_user_identity("ann", admin=False)


@pytest.mark.parametrize(
    ("who", "code"),
    [(ANN, "forbidden"), (ANONYMOUS_NACOS_CLIENT, "forbidden"), (ANONYMOUS_CLIENT, "unauthenticated")],
    ids=lambda value: getattr(value, "name", value),
)
async def test_only_administrators_manage_users(rig, who, code):
    for work in (
        rig.logins.users.create_user("bob", SECRET, by=who),
        rig.logins.users.update_user("root", password=SECRET, by=who),
        rig.logins.users.update_user("ann", password=SECRET, admin=True, by=who),
        rig.logins.users.delete_user("root", by=who),
    ):
        assert (await expect_problem(work)).code == code
    with pytest.raises(Problem):
        rig.logins.users.list_users(by=who)


async def test_a_user_may_change_its_own_password(rig):
    await rig.logins.users.update_user("ann", password="ann's new one", by=ANN)
    await rig.login("ann", "ann's new one")


async def test_unrestricted_clients_may_manage_users(rig):
    await rig.logins.users.create_user("bob", SECRET, by=UNRESTRICTED_CLIENT)
    await rig.logins.users.delete_user("bob", by=ClientIdentity(Role.ADMINISTRATOR, "team/admin"))


# --- external identities ---------------------------------------------------------------------------------


async def issue_external_token(rig, **options):
    rig.logins.external_series = "provider"
    identity = make_external_identity("root", admin=False, roles=["editor"])
    return (await rig.logins.issue_token(identity, ttl=60, **options)).access_token


async def test_an_external_identity_is_not_the_local_user_of_the_same_name(rig):
    token = await issue_external_token(rig)
    identity = rig.logins.verify_token(token)
    assert (identity.role, identity.name, identity.provider_roles) == (Role.USER, "sso:root", ("editor",))
    assert not identity.is_local_user
    assert (
        await expect_problem(rig.logins.users.update_user("root", by=identity, password=SECRET))
    ).code == "forbidden"
    # This issuer is reserved for the tokens of users.
    assert jwt.decode(token, options={"verify_signature": False})["iss"] != "rollbook/nacos"


async def test_an_external_token_is_revoked_by_new_settings_and_by_a_logout(start):
    rig = await start(login_required=False)
    session = rig.logins.make_session_id()
    token = await issue_external_token(rig, session=session)
    for series in ("", "another provider"):
        rig.logins.external_series = series
        assert expect_token_error(rig, token).code == "unauthenticated"
    rig.logins.external_series = "provider"
    await rig.logins.end_session(rig.logins.verify_token(token).subject, session)
    assert expect_token_error(rig, token).code == "unauthenticated"


async def test_a_token_cannot_be_exchanged_for_one_that_expires_later(rig):
    identity = rig.logins.verify_token(await issue_external_token(rig))
    assert (await rig.logins.issue_token(identity, ttl=3600)).token_ttl == 60


# --- without logins --------------------------------------------------------------------------------------


async def test_without_logins_any_login_returns_a_short_lived_placeholder(start, hashes):
    rig = await start(login_required=False)
    assert await rig.login("whoever", "whatever") == (
        PLACEHOLDER_TOKEN,
        11,
        False,
        "whoever",
    )
    assert hashes == []


async def test_clients_renew_tokens_early_until_the_signing_key_has_survived_a_restart(start):
    rig = await start(is_store_local=True)
    await rig.enroll("ann")
    login = await rig.login()
    assert login.token_ttl == 30
    assert rig.logins.verify_token(login.access_token).expires == rig.wall + 18000
    await rig.close()
    assert (await (await start(is_store_local=True)).login()).token_ttl == 18000


@pytest.mark.parametrize(("volume", "ttl"), [("empty-dir", 30), ("csi", 18000)])
async def test_restarting_a_container_does_not_prove_that_an_empty_dir_keeps_the_key(
    start, tmp_path, monkeypatch, volume, ttl
):
    table = tmp_path / "mountinfo"
    table.write_text(
        "1 0 0:1 / / rw - overlay overlay rw\n"
        f"2 1 8:1 /var/lib/kubelet/pods/1/volumes/kubernetes.io~{volume}/data {tmp_path} rw - xfs sda rw\n"
        "3 1 8:1 /var/lib/kubelet/pods/1/volumes/kubernetes.io~empty-dir/run /other rw - xfs sda rw\n"
    )
    monkeypatch.setattr(volume_detection, "MOUNT_TABLE", table)
    rig = await start(is_store_local=True)
    await rig.enroll("ann")
    await rig.login()
    await rig.close()
    is_temporary = volume_detection.is_on_empty_dir(tmp_path / "data")
    rig = await start(is_store_local=True, is_data_dir_temporary=is_temporary)
    assert (await rig.login()).token_ttl == ttl


async def test_a_known_login_passes_the_throttle_after_the_same_password_is_set_again(rig):
    await rig.login()
    for n in range(10):
        await expect_problem(rig.login(password=f"guess{n}"))
    assert (await expect_problem(rig.login(password="an outdated password"))).status == 429
    await rig.logins.users.update_user("ann", by=ROOT, password=SECRET)
    assert (await rig.login()).username == "ann"


async def test_setting_the_same_password_again_keeps_tokens_valid(rig):
    token = (await rig.login()).access_token
    await rig.logins.users.update_user("ann", by=ROOT, password=SECRET, admin=True)
    assert rig.logins.verify_token(token).role is Role.ADMINISTRATOR
    for password in ("another horse", SECRET):
        await rig.logins.users.update_user("ann", by=ROOT, password=password)
        assert expect_token_error(rig, token).code == "unauthenticated"


async def test_first_administrator_cannot_be_claimed_while_logins_are_off(start):
    rig = await start(login_required=False)
    problem = await expect_problem(rig.logins.users.first_administrator.claim(SECRET, peer=HERE))
    assert (problem.status, problem.field) == (409, "--nacos-auth")
    again = await start()
    await again.logins.users.first_administrator.claim("whose it is", peer=HERE)


# --- in a registry --------------------------------------------------------------------------------------


@pytest.fixture
async def registries(tmp_path):
    async with starter(tmp_path) as start:
        yield start


async def test_logins_are_not_required_by_default(registries):
    registry = await registries()
    assert not registry.server.logins.login_required


async def test_a_registry_applies_its_settings(registries, tmp_path):
    file = tmp_path / "password"
    file.write_text(SECRET)
    registry = await registries(
        nacos_auth=True, nacos_token_ttl=20.0, nacos_login_failures=1, nacos_admin_password_file=file
    )
    found = registry.server.logins
    login = await found.log_in("nacos", SECRET, peer=HERE)
    assert (login.token_ttl, login.global_admin) == (20, True)
    assert found.verify_token(login.access_token).name == "nacos"
    await expect_problem(found.log_in("nacos", "wrong", peer=HERE))
    assert (await expect_problem(found.log_in("nacos", "wrong", peer=HERE))).code == "limit_reached"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_byte_order_mark_in_the_password_file_is_ignored(start, tmp_path, encoding):
    file = tmp_path / "password"
    file.write_text(SECRET + "\r\n", encoding=encoding, newline="")
    rig = await start(file)
    await rig.login("nacos", SECRET)
    with capture_logs() as logs:
        await (await start(file)).login("nacos", SECRET)
    assert unused_file_warnings(logs) == []


async def test_password_file_ignores_blank_lines_and_warns_about_spaces(start, tmp_path):
    file = tmp_path / "password"
    file.write_text(SECRET + " \n\n  \r\n")
    with capture_logs() as logs:
        rig = await start(file)
    assert "password_with_spaces" in [entry["event"] for entry in logs]
    await rig.login("nacos", SECRET + " ")


async def test_password_file_in_a_legacy_encoding_is_rejected(start, tmp_path):
    file = tmp_path / "password"
    file.write_text("fr\u00fch am Morgen", encoding="windows-1252")
    with pytest.raises(OSError, match=r"--nacos-admin-password-file.*line 1 is not valid UTF-8.*code page"):
        await start(file)


async def test_a_password_stored_with_a_byte_order_mark_is_corrected(start, tmp_path):
    file = tmp_path / "password"
    file.write_text(SECRET, encoding="utf-8-sig")
    rig = await start()
    await rig.logins.users.first_administrator.claim("\ufeff" + SECRET, peer=HERE)
    with capture_logs() as logs:
        again = await start(file)
    assert "password_corrected" in [entry["event"] for entry in logs]
    assert (await again.login("nacos", SECRET)).global_admin

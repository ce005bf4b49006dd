"""Tests for verifying signed service account tokens, with published keys or with a TokenReview."""

import asyncio
import base64
import contextlib
import json
import threading
import time

import jwt
import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key, make_token_review_status

from rollbook.errors import Problem
from rollbook_common.files.durable_files import ReplaceableFile
from rollbook_registry.auth import service_account_tokens
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import PrivilegedAccounts, Role
from rollbook_registry.auth.service_account_tokens import (
    CLOCK_LEEWAY,
    KEYS_MAX_AGE,
    KEYS_REFRESH_INTERVAL,
    REJECTION_TTL,
    ServiceAccountAuthenticator,
)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def key():
    return Key("k1")


@pytest.fixture(scope="module")
def other():
    return Key("k2")


@pytest.fixture
async def server(key):
    server = ApiServer(key)
    async with server.server:
        yield server


class WallClock:
    """A wall clock that a test can move forward."""

    ahead = 0.0

    def __call__(self):
        return time.time() + self.ahead


@pytest.fixture
def wall():
    return WallClock()


@pytest.fixture
async def launch(server, wall, tmp_path):
    """Return a factory for verifiers that share one key file, as across registry restarts."""
    async with contextlib.AsyncExitStack() as stack:

        async def launch():
            api = await stack.enter_async_context(ApiServerClient(server.url, ssl_context=None, token="own"))
            verifier = ServiceAccountAuthenticator(
                api,
                audience="rollbook",
                accounts=PrivilegedAccounts("rollbook/operator"),
                wall=wall,
                clock=wall,
                storage=ReplaceableFile(tmp_path / "keys.json"),
            )
            stack.push_async_callback(verifier.close)
            return verifier

        yield launch


@pytest.fixture
async def verifier(launch):
    return await launch()


async def expect_rejection(verifier, token):
    with pytest.raises(Problem) as refused:
        await verifier.authenticate_service_account(token)
    return refused.value


async def test_valid_token_identifies_its_pod(verifier, key, server):
    before = time.time()
    who = await verifier.authenticate_service_account(key.token(expires=600.0))
    assert (who.role, who.pod_uid, who.name) == (Role.POD, "u", "shop/default (orders-1)")
    assert before - 10 < who.expires - 600 < time.time() + 10
    operator = await verifier.authenticate_service_account(key.token(account="rollbook/operator", uid="op"))
    assert operator.role is Role.OPERATOR
    unbound = await verifier.authenticate_service_account(key.token(uid=""))
    assert unbound.role is Role.ACCOUNT
    assert (server.reads, server.reviewed) == (1, [])


async def test_expired_token_is_rejected(verifier, key):
    problem = await expect_rejection(verifier, key.token(expires=-60.0))
    assert (problem.code, problem.status, problem.field) == ("token_expired", 401, "Authorization")
    # A small amount of clock skew is tolerated.
    assert (
        await verifier.authenticate_service_account(key.token(expires=-CLOCK_LEEWAY / 2))
    ).role is Role.POD


async def test_cached_token_expires(verifier, key, wall):
    token = key.token(expires=-CLOCK_LEEWAY + 5.0)
    await verifier.authenticate_service_account(token)
    wall.ahead = 60.0
    verifier._verify_service_account_token = verify = _FailingVerifier()
    with pytest.raises(AssertionError):
        await verifier.authenticate_service_account(token)
    assert verify.calls == 1


class _FailingVerifier:
    calls = 0

    async def __call__(self, _):
        self.calls += 1
        raise AssertionError("verified again")


async def test_token_is_verified_once(verifier, key):
    token = key.token()
    first = await verifier.authenticate_service_account(token)
    verifier._verify_service_account_token = _FailingVerifier()
    assert await verifier.authenticate_service_account(token) is first


@pytest.mark.parametrize(
    "wrong",
    [
        {"audience": "https://kubernetes.default.svc"},
        {"drop": ["aud"]},
        {"drop": ["exp"]},
        {"drop": ["sub"]},
        {"drop": ["iss"]},
    ],
    ids=str,
)
async def test_wrong_audience_and_missing_claims_are_rejected(verifier, key, server, wrong):
    problem = await expect_rejection(verifier, key.token(**wrong))
    assert (problem.code, problem.status) == ("unauthenticated", 401)
    assert server.reviewed == []


async def test_token_signed_with_another_key_is_rejected(verifier, other):
    assert (await expect_rejection(verifier, other.token(kid="k1"))).code == "unauthenticated"


async def test_tampered_token_is_rejected(verifier, key):
    head, body, signature = key.token(uid="u").split(".")
    forged = base64.urlsafe_b64encode(base64.urlsafe_b64decode(body + "==").replace(b'"u"', b'"v"'))
    token = f"{head}.{forged.decode().rstrip('=')}.{signature}"
    assert jwt.decode(token, options={"verify_signature": False})["kubernetes.io"]["pod"]["uid"] == "v"
    assert (await expect_rejection(verifier, token)).code == "unauthenticated"


async def test_unsigned_and_hmac_tokens_are_rejected(verifier, server):
    await expect_rejection(verifier, "garbage")
    claims = {"aud": "rollbook", "iss": "x", "sub": "y", "exp": time.time() + 60}
    for token in (
        jwt.encode(claims, None, algorithm="none", headers={"kid": "k1"}),
        jwt.encode(claims, jwt.Key.load("x" * 64, "HS256"), headers={"kid": "k1"}),
    ):
        assert (await expect_rejection(verifier, token)).code == "unauthenticated"
    assert server.reviewed == []


@pytest.mark.parametrize("token", ["", "a", "a.b", "a.b.c", "é", "{}.{}.{}", "x" * 20_000])
async def test_malformed_token_is_rejected_without_a_request(verifier, server, token):
    assert (await expect_rejection(verifier, token)).code == "unauthenticated"
    assert (server.reads, server.reviewed) == (0, [])


async def test_unknown_key_refreshes_the_keys_then_reviews_the_token(verifier, server, key, other, wall):
    await verifier.authenticate_service_account(key.token())
    assert server.reads == 1
    # The API server signs with a new key, which it does not publish yet.
    token = other.token()
    server.known[token] = make_token_review_status()
    wall.ahead = KEYS_REFRESH_INTERVAL + 1
    who = await verifier.authenticate_service_account(token)
    assert (who.role, who.pod_uid) == (Role.POD, "u")
    assert who.expires > time.time()
    assert server.reads == 2
    (review,) = server.reviewed
    assert review["spec"] == {"token": token, "audiences": ["rollbook"]}
    # Another token with the same unknown key does not trigger an immediate second refresh.
    assert (await expect_rejection(verifier, other.token(uid="v"))).code == "unauthenticated"
    assert server.reads == 2
    assert len(server.reviewed) == 2


async def test_new_key_is_used(verifier, server, key, other, wall):
    await verifier.authenticate_service_account(key.token())
    server.keys = [other.public()]
    wall.ahead = KEYS_REFRESH_INTERVAL + 1
    assert (await verifier.authenticate_service_account(other.token())).role is Role.POD
    assert server.reviewed == []


async def test_tokens_are_reviewed_without_readable_keys(verifier, server, key):
    server.keys_broken = True
    token = key.token()
    server.known[token] = make_token_review_status(account="rollbook:operator")
    assert (await verifier.authenticate_service_account(token)).role is Role.OPERATOR
    assert (await expect_rejection(verifier, key.token(uid="v"))).code == "unauthenticated"


async def test_review_for_another_audience_is_rejected(verifier, server, key):
    server.keys_broken = True
    token = key.token()
    server.known[token] = make_token_review_status(audiences=["https://kubernetes.default.svc"])
    assert (await expect_rejection(verifier, token)).code == "unauthenticated"


async def test_unreachable_api_server_gives_503(verifier, server, key):
    server.keys_broken = server.reviews_broken = True
    problem = await expect_rejection(verifier, key.token())
    assert (problem.code, problem.status) == ("not_ready", 503)
    # The failure is not cached, so the next token is reviewed.
    server.reviews_broken = False
    token = key.token(uid="v")
    server.known[token] = make_token_review_status(uid="v")
    assert (await verifier.authenticate_service_account(token)).pod_uid == "v"


async def test_unknown_kind_of_key_is_ignored(verifier, server, key):
    server.keys.insert(0, {"kty": "PQ", "kid": "future", "use": "sig"})
    assert (await verifier.authenticate_service_account(key.token())).role is Role.POD


# --- several issuers -----------------------------------------------------------------------------------

NEW = "https://new.example.com"


async def test_old_and_new_issuer_are_accepted(verifier, server, key, wall):
    await verifier.authenticate_service_account(key.token())
    server.issuer = NEW
    wall.ahead = KEYS_REFRESH_INTERVAL + 1
    assert (await verifier.authenticate_service_account(key.token(issuer=NEW))).role is Role.POD
    assert server.reviewed == []
    # The API server no longer advertises the old issuer but still accepts it. One review confirms this.
    for uid in "uvw":
        token = key.token(uid=uid)
        server.known[token] = make_token_review_status(uid=uid)
        assert (await verifier.authenticate_service_account(token)).pod_uid == uid
    assert len(server.reviewed) == 1


async def test_unknown_issuer_is_rejected(verifier, server, key):
    assert (await expect_rejection(verifier, key.token(issuer="https://elsewhere"))).code == "unauthenticated"
    assert len(server.reviewed) == 1


# --- API server outages ----------------------------------------------------------------------------------


async def test_keys_survive_a_restart_without_the_api_server(launch, server, key, tmp_path):
    await (await launch()).authenticate_service_account(key.token())
    server.keys_broken = server.reviews_broken = True
    assert (await (await launch()).authenticate_service_account(key.token())).role is Role.POD
    saved = json.loads((tmp_path / "keys.json").read_bytes())
    assert saved["keys"] == [{k: key.public()[k] for k in ("kty", "kid", "use", "n", "e")}]


async def test_clients_wait_for_the_saved_keys_after_a_restart(launch, server, key, monkeypatch):
    await (await launch()).authenticate_service_account(key.token())
    server.keys_broken = server.reviews_broken = True
    load = ReplaceableFile.load_bytes

    def load_slowly(file):
        threading.Event().wait(0.2)
        return load(file)

    monkeypatch.setattr(ReplaceableFile, "load_bytes", load_slowly)
    verifier = await launch()
    found = await asyncio.gather(
        *(verifier.authenticate_service_account(key.token(uid=uid)) for uid in "abc")
    )
    assert [who.role for who in found] == [Role.POD] * 3


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"issuers":[1],"keys":[]}', b"\xff"])
async def test_damaged_key_file_is_ignored(launch, key, tmp_path, data):
    (tmp_path / "keys.json").write_bytes(data)
    assert (await (await launch()).authenticate_service_account(key.token())).role is Role.POD


async def test_key_removed_during_a_restart_is_rejected(launch, server, key, other):
    await (await launch()).authenticate_service_account(key.token())
    server.keys = [other.public()]
    assert (await expect_rejection(await launch(), key.token())).code == "unauthenticated"


async def test_removed_key_is_rejected_after_the_next_refresh(verifier, server, key, other, wall):
    await verifier.authenticate_service_account(key.token())
    server.keys = [other.public()]
    wall.ahead = KEYS_MAX_AGE + 1
    await verifier.authenticate_service_account(key.token(uid="v", expires=2 * KEYS_MAX_AGE))
    await verifier._keys.refresh_issuer_keys()
    assert (await expect_rejection(verifier, key.token(uid="w", expires=2 * KEYS_MAX_AGE))).status == 401


async def test_clients_share_one_request_for_the_keys(verifier, server, key, monkeypatch):
    monkeypatch.setattr(service_account_tokens, "API_SERVER_TIMEOUT", 0.05)
    server.silent = True
    server.reviews_broken = True
    problems = await asyncio.gather(*(expect_rejection(verifier, key.token(uid=str(n))) for n in range(20)))
    assert {p.code for p in problems} == {"not_ready"}
    assert server.reads == 1
    # The next client fails immediately instead of waiting for another attempt.
    assert (await expect_rejection(verifier, key.token(uid="late"))).code == "not_ready"
    assert server.reads == 1


async def test_a_long_reason_for_a_rejection_is_truncated_before_it_is_cached(verifier, server, other):
    token = other.token()
    server.known[token] = {"authenticated": False, "error": "x" * 8000}
    for _ in range(2):
        assert len((await expect_rejection(verifier, token)).detail) < 1000


async def test_rejected_token_is_cached(verifier, server, other, wall):
    token = other.token()
    for _ in range(3):
        assert (await expect_rejection(verifier, token)).code == "unauthenticated"
    assert len(server.reviewed) == 1
    server.known[token] = make_token_review_status()
    wall.ahead = REJECTION_TTL + 1
    assert (await verifier.authenticate_service_account(token)).pod_uid == "u"

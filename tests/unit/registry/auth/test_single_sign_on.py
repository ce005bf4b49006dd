"""Settings, claims, and faulty providers. tests/console covers complete logins with a real provider."""

import asyncio
import contextlib
import subprocess
import sys
import time
from urllib.parse import parse_qs, urlsplit

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography.hazmat.primitives.asymmetric import ec
from tests.support.console.html_client import visitor
from tests.support.registry.servers import starter
from tests.support.storage.fake_etcd import serve_scripted_etcd

from rollbook.errors import Problem
from rollbook_registry.auth.core.config_access import ConfigAccess
from rollbook_registry.auth.core.identity import make_external_identity
from rollbook_registry.auth.core.role_records import WRITE, Grant, RoleChange, RoleRecord
from rollbook_registry.auth.oidc import provider
from rollbook_registry.auth.oidc.claims import (
    describe_groups,
    map_to_person,
    merge_userinfo,
    needs_userinfo,
    verify_id_token,
    wants_userinfo,
)
from rollbook_registry.auth.oidc.settings import OidcSettings

pytestmark = pytest.mark.slow

ISSUER = "https://localhost/realms/company"
ATTEMPT = provider.LoginAttempt("secret", "https://127.0.0.1/console/login/callback")


@pytest.fixture
def options(tmp_path):
    (tmp_path / "client-secret").write_text("secret\n")
    return {
        "auth": "users",
        "oidc_issuer": ISSUER,
        "oidc_client_id": "rollbook",
        "oidc_client_secret_file": tmp_path / "client-secret",
        "oidc_group_roles": ("/shop=editor", "/shop=viewer"),
    }


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("auth", "none"),
        ("oidc_issuer", ""),
        ("oidc_issuer", "login.example.com"),
        ("oidc_issuer", "http://login.example.com"),
        ("oidc_issuer", "https://localhost:port"),
        ("oidc_issuer", f"{ISSUER}/.well-known/openid-configuration"),
        ("oidc_client_id", ""),
        ("oidc_client_secret_file", None),
        ("oidc_client_secret_file", "missing"),
        ("oidc_ca_file", "client-secret"),
        ("oidc_group_roles", ()),
        ("oidc_group_roles", ("shop",)),
        ("oidc_group_roles", ("shop=two words",)),
        ("oidc_groups_claim", ""),
        ("oidc_redirect_url", "https://rollbook.example.com"),
    ],
)
def test_an_invalid_setting_is_named(options, tmp_path, name, value):
    if value and name.endswith("_file"):
        value = tmp_path / value
    with pytest.raises(Problem, match=f"--{name.replace('_', '-')}"):
        OidcSettings(**options | {name: value})


@pytest.mark.parametrize(
    ("claim", "claims", "name"),
    [
        ("groups", {"groups": ["/shop", 7, {}], "preferred_username": "ann", "email": "a@b"}, "ann"),
        ("groups", {"groups": "/shop", "preferred_username": "\x1b[2J", "email": "a@b"}, "a@b"),
        ("access.roles", {"access": {"roles": ["/shop"]}, "email": "a@b", "email_verified": False}, "id"),
        ("https://example.com/groups", {"https://example.com/groups": ["/shop"]}, "id"),
    ],
)
def test_names_and_groups_are_found_in_the_usual_claims(options, claim, claims, name):
    person = map_to_person(claims | {"sub": "id"}, OidcSettings(**options, oidc_groups_claim=claim))
    assert person == (name, "id", False, ("editor", "viewer"))


@pytest.mark.parametrize(
    ("claims", "message"),
    [
        ({}, "--oidc-groups-claim"),
        ({"groups": ["/shop/sub", "/SHOP", "shop"]}, "none of your groups"),
        ({"_claim_names": {"groups": "src1"}}, "there are too many"),
    ],
)
def test_a_denial_explains_what_is_missing(options, claims, message):
    with pytest.raises(Problem, match=message):
        map_to_person(claims | {"sub": "id"}, OidcSettings(**options))


@pytest.mark.parametrize("claim", ["email", "preferred_username"])
@pytest.mark.parametrize("in_userinfo", [True, False, "false", None])
@pytest.mark.parametrize("in_token", [True, "true", False, "False", None])
def test_an_unverified_address_is_neither_a_group_nor_a_name(options, claim, in_token, in_userinfo):
    settings = OidcSettings(**options, oidc_groups_claim=claim, oidc_administrator_groups=("a@b",))
    token = {"sub": "id", "email": "a@b", "preferred_username": "a@b", "email_verified": in_token}
    assert wants_userinfo(token, claim)
    assert needs_userinfo(token, claim) is (in_token is None)
    claims = merge_userinfo(token, {"email_verified": in_userinfo})
    if {in_token, in_userinfo} <= {True, "true", None}:
        assert map_to_person(claims, settings) == ("a@b", "id", True, ())
    else:
        with pytest.raises(Problem, match=r"denied for id: .* not verified"):
            map_to_person(claims, settings)


def test_the_logged_groups_are_bounded():
    fields = describe_groups({"groups": [f"{n}" + "\x1b" * 999 for n in range(500)]}, "groups")
    assert (fields["group_count"], len(fields["groups"])) == (500, 100)
    assert all(group.isprintable() and len(group) < 600 for group in fields["groups"])


def test_only_a_published_asymmetric_key_can_sign_an_id_token(options):
    old, new = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    keys = [{}, {"kty": "RSA"}, {"kty": "oct", "k": jwt.utils.base64url_encode(b"k" * 32).decode()}]
    keys += [jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True) for key in (old, new)]
    claims = {"iss": ISSUER, "sub": "id", "aud": ["rollbook"], "exp": 2**40, "iat": 1, "nonce": "n"}

    def verify(token):
        return verify_id_token(token, keys=keys, nonce="n", settings=OidcSettings(**options))

    assert verify(jwt.encode(claims, jwt.Key.load(new, "ES256"))) == claims
    for token in (
        jwt.encode(claims, None, "none"),
        jwt.encode(claims, jwt.Key.load(b"k" * 32, "HS256")),
        "nonsense",
    ):
        with pytest.raises(Problem, match="ID token was rejected"):
            verify(token)


def test_permissions_come_from_the_login_and_not_from_the_name(options):
    access = ConfigAccess(OidcSettings(**options))
    role = RoleRecord(users=("ann",), grants=(Grant(access=WRITE, namespace="*"),))
    access.apply_changes([RoleChange("team", role)])
    for roles, is_allowed in (["team"], True), (["viewer"], False), (["editor"], True), (["missing"], False):
        identity = make_external_identity("ann", admin=False, roles=roles)
        assert access.can_access(identity, ("public", "group", "a"), WRITE) is is_allowed


def make_metadata(issuer, /, **changes):
    endpoints = {
        name: f"{issuer}/{name}?a=b" for name in ("authorization_endpoint", "token_endpoint", "jwks_uri")
    }
    return web.json_response({"issuer": issuer, **endpoints, **changes})


async def start_login(options, respond):
    async def handle(request):
        return respond(f"http://{request.host}") or await asyncio.Event().wait()

    async with RawTestServer(handle) as server:
        settings = OidcSettings(**options | {"oidc_issuer": f"http://127.0.0.1:{server.port}"})
        return await provider.OidcProvider(settings).start_login(ATTEMPT)


@pytest.mark.parametrize(
    ("respond", "message"),
    [
        (lambda url: make_metadata(url, issuer=f"{url}/"), "but --oidc-issuer is"),
        (lambda url: make_metadata(url, token_endpoint="ftp://localhost/"), "must be an https:// URL"),
        (lambda url: make_metadata(url, jwks_uri=None), "jwks_uri"),
        (lambda url: make_metadata(url, padding="x" * provider.MAX_RESPONSE_BYTES), "exceeds"),
        (lambda url: web.Response(status=302, text="moved", headers={"Location": url}), "status 302"),
        (lambda _: web.Response(text="<html>"), "is invalid"),
    ],
)
async def test_a_faulty_provider_is_reported(options, respond, message):
    with pytest.raises(Problem, match=message):
        await start_login(options, respond)


async def test_a_provider_that_hangs_times_out(options, monkeypatch):
    monkeypatch.setattr(provider, "TIMEOUT", 0.1)
    with pytest.raises(Problem, match="did not respond"):
        await start_login(options, lambda _: None)


@pytest.mark.parametrize(
    ("advertised", "configured", "requested"),
    [
        (["openid"], (), "openid profile email"),
        (["groups"], (), "openid profile email groups"),
        (["groups"], ("openid", "roles"), "openid roles"),
    ],
)
async def test_the_groups_scope_is_requested_only_if_advertised(options, advertised, configured, requested):
    options["oidc_scopes"] = configured
    url = await start_login(options, lambda url: make_metadata(url, scopes_supported=advertised))
    query = parse_qs(urlsplit(url).query)
    assert (query["scope"], query["a"]) == ([requested], ["b"])


async def test_the_redirect_url_can_be_set_for_a_proxy_that_hides_it(start, options):
    async def handle(request):
        return make_metadata(f"http://{request.host}")

    async with RawTestServer(handle) as server:
        options |= {
            "oidc_issuer": f"http://127.0.0.1:{server.port}",
            "oidc_redirect_url": ATTEMPT.redirect_url,
        }
        async with visitor(await start(**options)) as person:
            response = await person.http.get(f"{person.url}/console/login/sso", allow_redirects=False)
    assert parse_qs(urlsplit(response.headers["Location"]).query)["redirect_uri"] == [ATTEMPT.redirect_url]


async def issue_token(registry):
    logins, identity = registry.server.logins, make_external_identity("ann", admin=True, roles=[])
    return (await logins.issue_token(identity, ttl=600, session=logins.make_session_id())).access_token


async def test_changing_the_mapping_or_turning_single_sign_on_off_revokes_tokens(tmp_path, options):
    token = ""
    remapped = options | {"oidc_group_roles": ("/shop=viewer",)}
    for settings, status in (options, 200), (options, 200), (remapped, 401), ({"auth": "users"}, 401):
        async with starter(tmp_path / "data") as start:
            registry = await start(**settings)
            token = token or await issue_token(registry)
            assert (await registry.request("GET", "/services", token=token))[0] == status


async def test_ending_sessions_does_not_depend_on_the_clocks_of_replicas(start, options, tmp_path):
    async def log_in(replica, name="ann"):
        identity = make_external_identity(name, admin=name == "root", roles=["viewer"])
        session = await replica.server.user_sessions.start_external_session(identity.name, ttl=18000)
        return (await replica.server.logins.issue_token(identity, ttl=600, session=session)).access_token

    async def check(replica, token):
        await replica.server.record_service.confirm_current()
        return (await replica.request("GET", "/services", token=token))[0]

    async with serve_scripted_etcd() as (_, url), contextlib.AsyncExitStack() as stack:

        async def start_replica(skew):
            replica = await start(**options, etcd_endpoints=(url,), data_dir=tmp_path / str(skew))
            stack.push_async_callback(replica.server._stack.aclose)
            replica.server.user_sessions.wall = lambda: time.time() + skew
            return replica

        ahead, behind = await start_replica(3600), await start_replica(-3600)
        root = await log_in(behind, "root")
        for issuer, other in (ahead, behind), (behind, ahead), (behind, behind):
            token = await log_in(issuer)
            assert await check(other, token) == 200
            assert (await other.request("DELETE", "/users/sso:root/sessions", token=token))[0] == 403
            for typo in "ann", "sso:Ann":
                status, body, *_ = await other.request("DELETE", f"/users/{typo}/sessions", token=root)
                assert (status, "Similar names: sso:ann" in str(body)) == (404, True)
            status, body, *_ = await other.request("DELETE", "/users/sso:ann/sessions", token=root)
            assert (status, body["sessions"]) == (200, 1)
            assert [await check(replica, token) for replica in (ahead, behind)] == [401, 401]
        assert await check(await start_replica(0), token) == 401


async def test_an_unrecorded_session_can_be_ended_by_force(start, options):
    registry = await start(**options)
    token = await issue_token(registry)
    for query, status in ("", 404), ("?force=true", 200), ("", 401):
        assert (await registry.request("DELETE", f"/users/sso:ann/sessions{query}", token=token))[0] == status


@pytest.mark.thorough
async def test_nothing_is_loaded_while_single_sign_on_is_off(tmp_path):
    program = """
import asyncio, pathlib, sys
from tests.support.registry.servers import starter

async def main():
    async with starter(pathlib.Path(sys.argv[1])) as start:
        registry = await start(auth="users")
        page = await registry.text("/console/login")
        assert "Log in" in page and "sign-on" not in page
        assert (await registry.exchange("GET", "/console/login/sso"))[0] == 404

asyncio.run(main())
optional = ("oidc.provider", "oidc.claims", "single_sign_on", "jwt")
loaded = [name for name in sys.modules if name.endswith(optional)]
assert not loaded, loaded
"""
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program, tmp_path], check=True)

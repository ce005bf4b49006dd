"""Settings, claims, and faulty providers. tests/console covers complete logins with a real provider."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from urllib.parse import parse_qs, urlsplit

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography.hazmat.primitives.asymmetric import ec
from tests.support.console.html_client import visitor
from tests.support.registry.servers import starter

from rollbook.errors import Problem
from rollbook_registry.auth.core.config_access import ConfigAccess
from rollbook_registry.auth.core.identity import make_external_identity
from rollbook_registry.auth.core.role_records import WRITE, Grant, RoleChange, RoleRecord
from rollbook_registry.auth.oidc import provider
from rollbook_registry.auth.oidc.claims import map_to_person, verify_id_token
from rollbook_registry.auth.oidc.settings import OidcSettings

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


def test_only_a_published_asymmetric_key_can_sign_an_id_token(options):
    old, new = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    keys = [{}, {"kty": "RSA"}, {"kty": "oct", "k": jwt.utils.base64url_encode(b"k" * 32).decode()}]
    keys += [jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True) for key in (old, new)]
    claims = {"iss": ISSUER, "sub": "id", "aud": ["rollbook"], "exp": 2**40, "iat": 1, "nonce": "n"}

    def verify(token):
        return verify_id_token(token, keys=keys, nonce="n", settings=OidcSettings(**options))

    assert verify(jwt.encode(claims, new, "ES256")) == claims
    for token in jwt.encode(claims, None, "none"), jwt.encode(claims, b"k" * 32, "HS256"), "nonsense":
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


@pytest.mark.slow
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

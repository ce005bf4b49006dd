"""Tests for console logins: cookies, CSRF protection, and permissions."""

import contextlib
import html
import random
import re

import pytest
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.registry.logins import CHEAP
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.console.framework.sessions_and_csrf import get_local_path

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"
SERVICE = "/console/services/public/DEFAULT_GROUP/orders"


async def add_users(registry):
    logins = registry.server.logins
    logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    await logins.users.create_user("root", PASSWORD, by=UNRESTRICTED_CLIENT, admin=True)
    await logins.users.create_user("ann", PASSWORD, by=UNRESTRICTED_CLIENT)


@pytest.fixture
async def registry(start):
    registry = await start(auth="users", service_roles=False)
    await add_users(registry)
    return registry


@pytest.fixture
async def person(registry):
    async with visitor(registry) as person:
        yield person


def cookies(person):
    return {cookie.key: cookie for cookie in person.http.cookie_jar}


async def test_login_redirects_to_the_requested_page(registry, person):
    await person.open(f"{SERVICE}/settings?a=b")
    assert "<h1>Log in</h1>" in person.text
    await person.submit("/console/login", username="root", password=PASSWORD)
    assert person.path == f"{SERVICE}/settings?a=b"
    assert ">root</a>" in person.text

    login = cookies(person)["rollbook-login"]
    assert (login["path"], login["samesite"], login["httponly"]) == ("/console", "Strict", True)
    assert 0 < int(login["max-age"]) <= 12 * 3600


@pytest.mark.parametrize(
    "target",
    [
        "//a.test",
        "https://a.test/",
        "/\\a.test",
        "/console\\..\\x",
        "/console/\nx",
        "/consoles",
        "/nacos",
        "",
    ],
)
def test_login_redirects_only_to_console_pages(target):
    assert get_local_path(target) == "/console"


async def test_wrong_passwords_are_rejected_and_rate_limited(registry, person):
    await person.open("/console/login")
    for n in range(10):
        await person.submit("/console/login", username="root", password=f"wrong {n}")
        assert person.status == 401
    page = await person.submit("/console/login", username="root", password=PASSWORD)
    assert person.status == 429
    assert "Too many failed logins with this username from 127.0.0.1" in page
    assert "rollbook-login" not in cookies(person)


async def test_first_visitor_becomes_the_administrator(start):
    registry = await start(auth="users")
    registry.server.logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    async with visitor(registry) as first, visitor(registry) as second:
        await first.open("/")
        await second.open("/")
        for short in ("", "short"):
            await first.submit("/console/first-administrator", password=short)
            assert first.status == 400
        page = await first.submit("/console/first-administrator", password=PASSWORD)
        assert "Administrator account created. You are logged in as nacos" in page
        await first.open("/console/new-namespace")
        await first.submit(namespace="a")
        assert "a" in registry.catalog.durable_records.namespaces

        await second.submit("/console/first-administrator", password="another one")
        assert second.status == 409
        assert 'name="username"' in second.text


async def test_logout_and_password_change_end_the_session(registry, person):
    await person.log_in("ann", PASSWORD)
    await person.open("/console/account")
    await person.submit("/console/logout")
    assert "rollbook-login" not in cookies(person)
    assert "<h1>Log in</h1>" in person.text

    await person.log_in("ann", PASSWORD)
    await registry.server.logins.users.update_user("ann", by=UNRESTRICTED_CLIENT, password="another one")
    page = await person.open("/console/namespaces")
    assert "Your session has ended: " in page
    assert "the password has changed" in page


async def log_out(person):
    """Log out, and return a copy of the session cookie."""
    cookie = cookies(person)["rollbook-login"].value
    await person.open("/console/account")
    await person.submit("/console/logout")
    return cookie


async def is_logged_in(registry, cookie):
    async with visitor(registry) as person:
        await person.open("/console/account", Cookie=f"rollbook-login={cookie}")
        return person.path == "/console/account"


async def test_logout_revokes_only_that_session_and_its_token(registry, person):
    api_token = (await registry.server.logins.log_in("ann", PASSWORD, peer="")).access_token
    async with visitor(registry) as other:
        await other.log_in("ann", PASSWORD)
        await person.log_in("ann", PASSWORD)
        assert await is_logged_in(registry, cookies(person)["rollbook-login"].value)
        cookie = await log_out(person)
        await person.log_in("ann", PASSWORD)
        assert not await is_logged_in(registry, cookie)
        for browser in (person, other):
            assert await is_logged_in(registry, cookies(browser)["rollbook-login"].value)
    token = cookie.partition(":")[2]
    for variant in (token, f"{token}="):
        assert (await registry.request("GET", "/services", token=variant))[0] == 401
    assert (await registry.request("GET", "/services", token=api_token))[0] == 200
    assert not await is_logged_in(registry, f"user:{api_token}")


async def test_logout_applies_to_other_replicas_and_survives_a_restart(start, tmp_path):
    async with serve_scripted_etcd() as (_, url), contextlib.AsyncExitStack() as stack:

        async def start_replica(name):
            replica = await start(auth="users", etcd_endpoints=(url,), data_dir=tmp_path / name)
            stack.push_async_callback(replica.server._stack.aclose)
            return replica

        first, second = await start_replica("first"), await start_replica("second")
        await add_users(first)
        person = await stack.enter_async_context(visitor(first))
        await person.log_in("ann", PASSWORD)
        await second.server.record_service.confirm_current()
        assert await is_logged_in(second, cookies(person)["rollbook-login"].value)
        cookie = await log_out(person)
        await until(lambda: second.server.auth_records.logouts)
        assert not await is_logged_in(second, cookie)
        assert not await is_logged_in(await start_replica("third"), cookie)


async def test_logout_warns_if_the_session_cannot_be_revoked(registry, person, monkeypatch):
    async def fail(*_, **__):
        raise Problem("store_unavailable", "the disk is full")

    await person.log_in("ann", PASSWORD)
    monkeypatch.setattr(registry.server.record_store, "write_batch", fail)
    await log_out(person)
    assert "the session could not be revoked" in person.text
    assert "rollbook-login" not in cookies(person)


async def test_logout_revokes_the_cookie_of_a_service_account(start):
    async with in_kubernetes(start) as (registry, key), visitor(registry) as person:
        token = key.token(account="ops/admin")
        revoked = []
        for _ in range(2):
            await person.open("/console/login")
            await person.submit("/console/login", token=token)
            assert await is_logged_in(registry, cookies(person)["rollbook-login"].value)
            assert not any([await is_logged_in(registry, cookie) for cookie in revoked])
            revoked.append(await log_out(person))


async def test_search_terms_do_not_outlive_the_session(registry, person):
    async def log_in_and_search():
        await person.log_in("ann", PASSWORD)
        assert "rollbook-searches" not in cookies(person)
        await person.submit("/console/search", q="hunter2")
        assert "hunter2" in cookies(person)["rollbook-searches"].value

    await log_in_and_search()
    await person.open("/console/account")
    await person.submit("/console/logout")
    assert "rollbook-searches" not in cookies(person)

    await log_in_and_search()
    person.http.cookie_jar.clear(lambda cookie: cookie.key == "rollbook-login")  # the cookie expires
    await log_in_and_search()

    await registry.server.logins.users.update_user("ann", by=UNRESTRICTED_CLIENT, password="another password")
    await person.open("/console/account")
    assert "rollbook-searches" not in cookies(person)


async def test_the_password_form_ends_all_sessions_even_with_the_same_password(registry, person):
    logins = registry.server.logins
    token = (await logins.log_in("ann", PASSWORD, peer="")).access_token
    await person.open("/console/users/ann/password")
    await person.submit("/console/login", username="root", password=PASSWORD)
    assert "will be logged out everywhere" in person.text
    await person.submit(password=PASSWORD)
    with pytest.raises(Problem, match="log in again"):
        logins.verify_token(token)
    await logins.log_in("ann", PASSWORD, peer="")


async def test_users_change_their_own_password(registry, person):
    await person.log_in("ann", PASSWORD)
    await person.open("/console/users/ann/password")
    assert "another one" not in await person.submit(password="another one", step="preview")
    assert """-d '{"password":"'"$PASSWORD"'","end_sessions":true}'""" in html.unescape(person.text)
    await person.submit(
        current_password=PASSWORD, password="another one", confirmation="another one", step=None
    )
    assert "Password changed for ann. Log in with your new password." in person.text
    await person.log_in("ann", "another one")
    assert ">ann</a>" in person.text


async def test_guesses_of_the_current_password_count_as_failed_logins(registry, person):
    await person.log_in("ann", PASSWORD)
    await person.open("/console/users/ann/password")
    new = {"password": "another one", "confirmation": "another one"}
    for guess in (None, *(f"wrong {n}" for n in range(9))):
        assert "current password is incorrect" in await person.submit(current_password=guess, **new)
    assert "Too many failed logins" in await person.submit(current_password="wrong again", **new)
    await person.log_in("ann", "another one")
    assert person.status == 429


@pytest.mark.parametrize("path", ["/console/login", "/console/logout"])
@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:1"},
        {"Sec-Fetch-Site": "same-site"},
        {"Sec-Fetch-Site": "cross-site"},
    ],
    ids=str,
)
async def test_another_origin_can_neither_log_in_nor_log_out(registry, person, path, headers):
    await person.log_in("ann", PASSWORD)
    cookie = cookies(person)["rollbook-login"].value
    fields = {"username": "root", "password": PASSWORD, "form_token": "forged"}
    headers = headers | {"Accept": "text/html", "Via": "gateway"}
    async with person.http.post(registry.url + path, data=fields, headers=headers) as response:
        assert response.status == 403
    assert cookies(person)["rollbook-login"].value == cookie
    assert await is_logged_in(registry, cookie)


async def test_the_login_link_of_a_public_page_keeps_its_query(start):
    async with in_kubernetes(start) as (registry, key), visitor(registry) as person:
        page = await person.open(path := "/console/services?namespace=shop&q=%E8%AE%A2")
        await person.open(html.unescape(re.search(r'class="viewer" href="([^"]*)"', page)[1]))
        await person.submit("/console/login", token=key.token(account="ops/admin"))
        assert person.path == path


async def test_form_requires_the_csrf_token_of_the_same_browser(registry, person):
    await person.log_in("root", PASSWORD)
    await person.open("/console/new-namespace")
    token = person.form()["form_token"]
    for forged in ("", "0" * 64, "ü"):
        page = await person.submit(namespace="forged", form_token=forged)
        assert person.status == 403
        assert "This form has expired" in page
        await person.open("/console/new-namespace")
    async with visitor(registry) as other:
        await other.log_in("root", PASSWORD)
        await other.open("/console/new-namespace")
        await other.submit(namespace="forged", form_token=token)
        assert other.status == 403
    assert registry.catalog.durable_records.namespaces == {}


async def test_cookies_are_marked_secure_over_https(registry):
    assert "Secure" not in (await registry.exchange("GET", "/console/login"))[2]["Set-Cookie"]
    headers = {"X-Forwarded-Proto": "https"}
    assert "Secure" in (await registry.exchange("GET", "/console/login", headers=headers))[2]["Set-Cookie"]


async def test_api_does_not_accept_the_session_cookie(registry, person):
    await person.log_in("root", PASSWORD)
    login = cookies(person)["rollbook-login"].value
    headers = {"Cookie": f"rollbook-login={login}"}
    assert (await registry.problem("GET", "/services", headers=headers))["code"] == "unauthenticated"
    problem = await registry.problem("PUT", "/namespaces/a", json={}, headers=headers)
    assert problem["code"] == "unauthenticated"


async def test_cross_origin_form_submission_is_rejected(registry, person):
    await person.log_in("root", PASSWORD)
    await person.open("/console/new-namespace")
    fields = person.form() | {"namespace": "forged"}
    headers = {"Origin": "https://a.test", "Accept": "text/html"}
    url = f"{registry.url}/console/new-namespace"
    async with person.http.post(url, data=fields, headers=headers) as response:
        assert response.status == 403
    assert registry.catalog.durable_records.namespaces == {}


async def test_cross_site_link_reloads_the_page_to_send_the_cookie(registry, person):
    """Browsers send a SameSite=Strict cookie only if the navigation starts on the same site."""
    page = await person.open("/console/namespaces", **{"Sec-Fetch-Site": "cross-site"})
    assert '<meta http-equiv="refresh" content="0; url=/console/namespaces">' in page


async def test_user_without_permission_sees_the_reason(registry, person):
    key = "10.0.0.7:8080:DEFAULT"
    await registry.server.logins.users.create_user("bob", PASSWORD, by=UNRESTRICTED_CLIENT)
    await person.log_in("ann", PASSWORD)
    root = {"Authorization": "Basic cm9vdDpjb3JyZWN0IGhvcnNl"}
    await registry.request(
        "POST", "/services/orders/instances", json={"ip": "10.0.0.7", "port": 8080}, headers=root
    )
    for path, typed in (
        ("/console/new-namespace", {"namespace": "a"}),
        ("/console/new-user", {"username": "eve", "password": PASSWORD}),
        ("/console/users/bob/password", {"password": PASSWORD}),
        ("/console/users/root/delete", {}),
        ("/console/new-role", {"role": "a"}),
    ):
        page = await person.open(path)
        reason = re.search(r"You cannot make this change because ([^<]*)\.</p>", page)
        assert reason, path
        assert "ann is not allowed to" in reason[0]
        assert "<button class=" not in page
        # Submitting the form anyway fails too, because the API enforces the permission.
        await person.submit(**typed)
        assert person.status == 403, path
    for path in ("/console/users", "/console/roles"):
        await person.open(path)
        assert person.status == 403
    await person.open(f"{SERVICE}/instances/{key}/remove")
    await person.submit()
    assert "Removed 10.0.0.7:8080 from orders." in person.text


async def test_administrators_manage_users_and_roles(registry, person):
    await person.log_in("root", PASSWORD)
    await person.open("/console/new-user")
    await person.submit(username="bob", password=PASSWORD, administrator=None)
    await person.open("/console/new-role")
    await person.submit(role="team", users="bob\r\nnobody", step="add")
    page = await person.submit(grants__0__namespace="shop", grants__0__name="orders-*")
    assert person.status == 409
    assert "User nobody does not exist" in page
    await person.submit(users="bob")
    assert "<code>shop/*/orders-*</code>" in person.text
    await person.open("/console/roles/team")
    await person.submit(grants__0__name="read it")
    assert person.status == 400
    assert "bob" in await person.open("/console/users")

    async with visitor(registry) as bob:
        await bob.log_in("bob", PASSWORD)
        assert "role team" in await bob.open("/console/account")
    await person.open("/console/users/bob")
    await person.submit(administrator="yes")
    assert registry.server.logins.users.is_administrator("bob")
    await person.open("/console/users/bob/delete")
    await person.submit()
    assert registry.server.auth_records.roles["team"].users == ()


@contextlib.asynccontextmanager
async def in_kubernetes(start, **settings):
    key = Key("k1")
    server = ApiServer(key)
    async with server.server:
        api = ApiServerClient(server.url, ssl_context=None, token="own")
        yield await start(api, auth="kubernetes", administrator_accounts=("ops/admin",), **settings), key


async def test_a_service_account_logs_in_with_its_token(start):
    async with in_kubernetes(start) as (registry, key), visitor(registry) as person:
        page = await person.open("/console/new-namespace")
        assert "You must be logged in to make changes." in page
        await person.submit(namespace="a")
        assert person.status == 401
        assert "/console/login?next=" in page

        await person.open("/console/login?next=/console/new-namespace")
        assert 'name="username"' not in person.text
        for token in ("nonsense", "a b", "x" * 5000):
            await person.submit("/console/login", token=token)
            assert person.status in {400, 401}
        await person.submit("/console/login", token=key.token(account="ops/admin"))
        assert "kubectl -n ops create token admin --audience rollbook" in person.text
        await person.submit(namespace="a")
        assert registry.catalog.durable_records.namespaces["a"].made_by == "administrator:ops/admin"


async def test_users_can_log_in_when_nacos_auth_is_enabled(start):
    async with in_kubernetes(start, nacos_auth=True) as (registry, _), visitor(registry) as person:
        await add_users(registry)
        await person.log_in("ann", PASSWORD)
        await person.open("/console/new-namespace")
        assert "ann is not allowed to change a namespace" in person.text
        assert "-u ann" in person.text
        await person.log_in("root", PASSWORD)
        await person.open("/console/new-namespace")
        await person.submit(namespace="a")
        assert registry.catalog.durable_records.namespaces["a"].made_by == "administrator:root"


async def test_no_login_is_offered_when_auth_is_disabled(start):
    registry = await start()
    async with visitor(registry) as person:
        page = await person.open("/console/login?next=/console/namespaces")
        assert person.path == "/console/namespaces"
        assert "Auth disabled" in page
        assert "--auth none" in await person.open("/console/account")
        for path in ("/console/users", "/console/roles"):
            page = await person.open(path)
            assert person.status == 200
            assert "--auth users" in page
            assert "/console/new-" not in page


async def test_draft_survives_the_end_of_a_service_account_session(start):
    async with in_kubernetes(start) as (registry, key), visitor(registry) as person:

        async def log_in():
            await person.open("/console/login")
            await person.submit("/console/login", token=key.token(account="ops/admin"))

        await log_in()
        form = await person.open("/console/new-namespace")
        await log_out(person)
        person.path, person.text = "/console/new-namespace", form
        draft = await person.submit(namespace="a")
        assert "Log in to continue" in draft
        await log_in()
        person.path, person.text = "/console/new-namespace", draft
        assert "Continue as ops/admin" in await person.submit()
        assert registry.catalog.durable_records.namespaces == {}
        await person.submit()
        assert registry.catalog.durable_records.namespaces["a"].made_by == "administrator:ops/admin"

"""Every link and form that the console offers to a viewer must be one that the viewer can use."""

import html
import re

import pytest
from tests.support.configs.config_center import ALICE, KEY
from tests.support.console.chromium import fill_with_pods
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.registry.logins import SECRET, start_with_users
from yarl import URL

from rollbook.model import Entry
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import Check, PersistentInstance, ServiceSettings
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleRecord, encode_access
from rollbook_registry.configs.core.records import GrayRule
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.model.record_kinds import Namespace, Override

pytestmark = pytest.mark.slow

TARGET = re.compile(r'\b(?:href|formaction)="(/console[^"#]*)')
POST_FORM = re.compile(r'<form(?=[^>]*method="post")(?![^>]*(?:action|enctype)=)')
REFUSAL = re.compile("You cannot|You must be logged in|is not allowed to")
# These pages lead to a change, but cannot reject the viewer until a name is entered or selected.
FIRST_STEPS = re.compile("new-service|new-config|(?:import|copy|delete)-configs")
SKIPPED = ("/console/static/", "/console/login")


async def fill(registry):
    """Add records that belong to pods, to an administrator, and to nobody."""
    server = registry.server
    fill_with_pods(registry)
    entry = Entry(service="orders", ip="10.0.0.1", port=80)
    registry.core.register_http_instance(http_lease_id(entry), entry)
    await server.record_writer.overrides.write_override(entry.ref, Override(enabled=False))
    database = Entry(service="db", ip="127.0.0.1", port=5432, ephemeral=False)
    await server.record_writer.write_persistent_instance(
        PersistentInstance(entry=database, check=Check(type="none"))
    )
    await server.record_writer.write_service_settings(
        ServiceKey("public", "DEFAULT_GROUP", "db"), ServiceSettings(check=Check(type="none"))
    )
    await server.record_writer.write_namespace_record("public", Namespace(title="Public"))
    for text in (b"a: 1", b"a: 2"):
        await server.configs.writer.publish(KEY, text, author=ALICE)
    await server.configs.writer.publish(KEY, b"a: 3", author=ALICE, gray="tag_a", rule=GrayRule(tag="a"))
    await server.configs.writer.propose(KEY, b"a: 4", author=ALICE)
    registry.core.complete_initial_sync()


async def use_everything(person):
    """Follow every link and submit every form. Return the pages that were offered."""
    sources, queue, forms, denied = {"/console": ""}, ["/console"], [], []
    for address in queue:
        page = await person.open(address)
        has_form = POST_FORM.search(page)
        if (
            person.status in {401, 403, 409, 500}
            or person.path.startswith(SKIPPED)
            or (has_form and REFUSAL.search(page))
        ):
            denied.append(f"{sources[URL(address).path]} offers {address}")
            continue
        if has_form:
            forms.append((person.path, page))
        for target in map(html.unescape, TARGET.findall(page)):
            if URL(target).path not in sources and not target.startswith(SKIPPED):
                sources[URL(target).path] = address
                queue.append(target)
    # Deletions make other forms obsolete, and nothing can be submitted after the viewer's own logout.
    forms.sort(key=lambda form: (form[0].endswith("/root/logout"), form[0].endswith(("/delete", "/remove"))))
    for path, page in forms:
        person.path, person.text = path, page
        await person.submit()
        if person.status in {401, 403, 500}:
            denied.append(f"the form at {path} returns {person.status}")
    assert not denied, "\n".join(denied)
    return " ".join(sources)


@pytest.mark.parametrize(
    ("user", "access", "service_roles", "expected"),
    [
        ("root", "", True, ("/new-role", "/new-namespace", "/db/settings", "/offline", "/promote")),
        ("ann", "", False, ("/remove", "/register", "/orders/settings", "/ann/password")),
        ("ann", "read", True, ("/orders", "/app.yaml")),
        ("ann", "propose", True, ("/app.yaml/edit", "/app.yaml/proposal", "/new-config")),
        ("ann", "write", True, ("/register", "/orders/settings", "/online", "/remove", "/promote")),
    ],
    ids=["administrator", "no-roles", "reader", "proposer", "writer"],
)
async def test_users_are_offered_only_what_they_can_do(start, user, access, service_roles, expected):
    registry = await start_with_users(lambda **more: start(service_roles=service_roles, **more))
    await fill(registry)
    if access:
        role = RoleRecord(users=("ann",), grants=(Grant(**encode_access(access), services=True),))
        await registry.server.roles.update_role(
            "a", lambda _: role, by=make_user_identity("root", admin=True)
        )
    async with visitor(registry) as person:
        await person.log_in(user, SECRET)
        offered = await use_everything(person)
    assert [path for path in expected if path not in offered] == []
    assert bool(FIRST_STEPS.search(offered)) == (access != "read")


@pytest.mark.parametrize("account", ["", "shop/orders", "ops/admin"])
async def test_service_accounts_and_anonymous_viewers_are_offered_only_what_they_can_do(start, account):
    key = Key("k1")
    server = ApiServer(key)
    async with server.server:
        api = ApiServerClient(server.url, ssl_context=None, token="own")
        registry = await start(
            api, auth="kubernetes", administrator_accounts=("ops/admin",), anonymous_configs="read"
        )
        await fill(registry)
        async with visitor(registry) as person:
            if account:
                await person.open("/console/login")
                await person.submit("/console/login", token=key.token(account=account))
            offered = await use_everything(person)
    assert "/instances/" in offered
    assert ("/new-role" in offered) == bool(FIRST_STEPS.search(offered)) == (account == "ops/admin")

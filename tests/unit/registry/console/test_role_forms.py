"""Editing grants and memberships in the console, without JavaScript."""

import pytest
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET, start_with_users

from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import (
    BUILT_IN_ROLES,
    MAX_GRANTS,
    Grant,
    RoleRecord,
    ServiceGrant,
)

pytestmark = pytest.mark.slow

ROOT = make_user_identity("root", admin=True)
TEAM = "/console/roles/team"


@pytest.fixture
async def registry(start):
    return await start_with_users(start)


@pytest.fixture
async def root(registry):
    async with visitor(registry) as root:
        await root.log_in("root", SECRET)
        yield root


@pytest.fixture
def roles(registry):
    return registry.server.auth_records.roles


async def store(registry, name="team", **fields):
    return await registry.server.roles.update_role(name, lambda _: RoleRecord(**fields), by=ROOT)


async def test_rows_are_added_and_removed_without_losing_input(root, roles):
    await root.open("/console/new-role")
    await root.submit(role="team", step="add")
    await root.submit(grants__0__namespace="a", grants__0__type="services", step="add")
    await root.submit(grants__1__namespace="b", step="add")
    await root.submit(
        grants__2__namespace=".",
        grants__2__type="configurations and services",
        grants__2__access="write-only",
        step="remove-1",
    )
    assert "team" not in roles
    await root.submit()
    assert roles["team"] == RoleRecord(
        grants=(Grant(access="write-only", namespace=".", services=True),),
        service_grants=(ServiceGrant(access="read", namespace="a"),),
    )


async def test_largest_role_round_trips_through_its_form(registry, root, roles):
    levels = ("read", "write", "write-only")
    grants = {
        "grants": tuple(
            Grant(access=levels[n % 3], data_id=f"c{n}", services=n % 2 == 0, resource=f":*:c{n}")
            for n in range(MAX_GRANTS)
        ),
        "service_grants": tuple(
            ServiceGrant(access=levels[n % 3], service=f"s{n}") for n in range(MAX_GRANTS)
        ),
    }
    await store(registry, **grants)
    await root.open(TEAM)
    await root.submit(description="saved")
    assert roles["team"] == RoleRecord(description="saved", **grants)


@pytest.mark.parametrize(("column", "value"), [("namespace", ""), ("name", "<a b>"), ("type", "users")])
async def test_an_invalid_value_is_marked_in_its_row(registry, root, roles, column, value):
    role = await store(
        registry, grants=(Grant(access="read"),), service_grants=(ServiceGrant(access="read"),)
    )
    await root.open(TEAM)
    page = await root.submit(**{f"grants.1.{column}": value})
    assert (root.status, roles["team"]) == (400, role)
    assert f'name="grants.1.{column}" aria-invalid' in page
    assert "Permission 2: " in page
    assert "<a b>" not in page


@pytest.mark.parametrize("detour", [{"step": "remove-0"}, {"step": "preview"}, {"grants.0.group": "a b"}])
async def test_a_concurrent_change_is_reported_even_after_the_form_is_redisplayed(
    registry, root, roles, detour
):
    await store(registry, grants=(Grant(access="read"),))
    await root.open(TEAM)
    changed = await store(registry, users=("ann",))
    await root.submit(**detour)
    page = await root.submit(grants__0__group="*")
    assert (root.status, roles["team"]) == (409, changed)
    assert "Show current values" in page


async def test_creating_never_replaces_an_existing_record(registry, root, roles):
    role = await store(registry, users=("ann",))
    await root.open("/console/new-namespace")
    await root.submit(namespace="shop", title="Shop")
    for kind, typed in (
        ("role", {"role": "team"}),
        ("user", {"username": "ann", "password": "another one", "administrator": "yes"}),
        ("namespace", {"namespace": "shop"}),
    ):
        await root.open(f"/console/new-{kind}")
        assert "already exists" in await root.submit(**typed)
    assert roles["team"] == role
    assert not registry.server.logins.users.is_administrator("ann")
    assert registry.catalog.durable_records.namespaces["shop"].title == "Shop"


async def test_removing_the_permission_of_a_built_in_role_is_rejected(root):
    await root.open("/console/roles/editor")
    await root.submit(step="remove-0")
    assert "remove its members" in await root.submit()


async def test_roles_are_assigned_on_the_users_page(registry, root, roles):
    await store(registry, users=("ann",))
    await root.open("/console/users/ann")
    assert root.form()["role.team"] == "yes"
    assert "_roles" not in root.text  # the curl command for an untouched form changes no roles
    await store(registry, users=("ann", "root"), description="changed in the meantime")
    await root.submit(role__team=None, role__viewer="yes")
    assert roles["team"] == RoleRecord(users=("root",), description="changed in the meantime")
    assert roles["viewer"] == RoleRecord(users=("ann",), grants=BUILT_IN_ROLES["viewer"].grants)

    await root.open("/console/new-user")
    await root.submit(username="eve", password=SECRET, role__team="yes")
    assert roles["team"].users == ("root", "eve")


async def test_an_outdated_user_form_changes_nothing(registry, root, roles):
    await root.open("/console/users/ann")
    await root.submit(administrator="yes", role__deleted="yes")
    assert (root.status, registry.server.logins.users.is_administrator("ann")) == (404, False)
    await store(registry, users=("ann",))
    await root.submit(administrator=None)
    assert (root.status, roles["team"].users) == (409, ("ann",))
    await root.open("/console/users/nobody")
    assert root.status == 404


async def test_regular_users_cannot_view_or_assign_roles(registry, roles):
    await store(registry, "secret-team")
    async with visitor(registry) as ann:
        await ann.log_in("ann", SECRET)
        for path in ("/console/new-user", "/console/users/ann"):
            assert "secret-team" not in await ann.open(path)
    token = (await registry.server.logins.log_in("ann", SECRET, peer="127.0.0.1")).access_token
    status, _, _ = await registry.request(
        "PUT", "/users/ann", json={"add_roles": ["editor"]}, headers={"Authorization": f"Bearer {token}"}
    )
    assert (status, "editor" in roles) == (403, False)


async def test_propose_access_is_offered_for_configurations_and_survives_an_edit(root, roles):
    await root.open("/console/new-role")
    assert '<option value="propose">' in await root.submit(role="team", step="add")
    page = await root.submit(
        grants__0__namespace="a", grants__0__access="propose", grants__0__type="services"
    )
    assert "applies only to configurations" in page
    assert "propose <code>a/*/*" in await root.submit(grants__0__type="configurations")
    await root.open(TEAM)
    await root.submit(description="Developers")
    assert (roles["team"].description, roles["team"].grants[0].level) == ("Developers", "propose")

"""Tests that concurrent writers do not undo each other's changes.

Each test holds one write just before its commit and lets a rival write in that window. The rival uses either
the same registry or another replica that shares its etcd.
"""

import base64
import contextlib
import functools
import json

import pytest
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.storage.fake_etcd import serve_scripted_etcd

pytestmark = pytest.mark.slow

SETTINGS = "/services/orders/settings"
INSTANCES = "/services/orders/instances"
KEY = "127.0.0.1:1:DEFAULT"
OVERRIDE = f"{INSTANCES}/{KEY}/override"
PAGE = "/console/services/public/DEFAULT_GROUP/orders"
INSTANCE = {"ip": "127.0.0.1", "port": 1, "ephemeral": False, "check": {"type": "none"}}
FIVE_PERCENT = {"balancing": {"split": [{"selector": "version=v2", "percent": 5}]}}
ROLLED_BACK = {"balancing": {"split": [{"selector": "version=v2", "percent": 0}]}}
TIMEOUT = {"proxy": {"timeout": 3}}
ROLL_BACK = ("split", "orders", "version=v2", "0%")
SET_TIMEOUT = ("settings", "set", "orders", "--proxy-timeout", "3s")


class Race:
    def __init__(self, cli, registry, rival, headers=None):
        self.registry, self.rival, self.headers = registry, rival, headers
        self.cli = functools.partial(cli, "--at", registry.url)

    async def write(self, method, path, body=None, *, through=None):
        """Write through one registry, and wait until the other has the change too."""
        data = None if body is None else json.dumps(body).encode()
        status, answer, _ = await (through or self.registry).exchange(
            method, path, data=data, headers=self.headers
        )
        assert status < 300, answer
        for each in (self.registry, self.rival):
            await each.server.record_service.require_current()

    @contextlib.contextmanager
    def interrupted_by(self, method, path, body=None):
        """Send the rival's request between the registry's checks and its next commit."""
        store = self.registry.server.record_store

        async def write_after_rival(*arguments, **options):
            del store.write_batch
            await self.write(method, path, body, through=self.rival)
            await store.write_batch(*arguments, **options)

        store.write_batch = write_after_rival
        yield
        assert "write_batch" not in vars(store), "nothing was written"

    async def read(self, path):
        return (await self.registry.request("GET", path, headers=self.headers))[1]

    async def read_namespace(self):
        return next(n["record"] for n in (await self.read("/namespaces"))["namespaces"] if n["record"])


@pytest.fixture(params=["one registry", "two replicas"])
async def race(request, cli, start, tmp_path):
    if request.param == "one registry":
        registry = await start()
        yield Race(cli, registry, registry)
        return
    async with serve_scripted_etcd() as (_, url):
        one, two = [await start(data_dir=tmp_path / name, etcd_endpoints=(url,)) for name in "ab"]
        yield Race(cli, one, two)
        for replica in (one, two):
            await replica.server.record_service.close()


# The large tables use two replicas only in the nightly run, because the smaller tests in this module already
# cover conflicts between replicas.
replicas_only_in_thorough_runs = pytest.mark.parametrize(
    "race", ["one registry", pytest.param("two replicas", marks=pytest.mark.thorough)], indirect=True
)


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize(("command", "rival"), [(SET_TIMEOUT, ROLLED_BACK), (ROLL_BACK, TIMEOUT)])
async def test_rollback_and_settings_change_both_take_effect(race, exists, command, rival):
    if exists:
        await race.write("PUT", SETTINGS, FIVE_PERCENT)
    with race.interrupted_by("PUT", SETTINGS, rival):
        await race.cli(*command)
    assert await race.read(SETTINGS) == ROLLED_BACK | TIMEOUT


async def test_rollback_takes_effect_even_if_the_settings_that_it_read_were_already_rolled_back(race):
    await race.write("PUT", SETTINGS, ROLLED_BACK)
    with race.interrupted_by("PUT", SETTINGS, FIVE_PERCENT):
        await race.cli(*ROLL_BACK)
    assert await race.read(SETTINGS) == ROLLED_BACK


async def test_clearing_a_split_does_not_delete_new_settings(race):
    await race.write("PUT", SETTINGS, FIVE_PERCENT)
    with race.interrupted_by("PUT", SETTINGS, FIVE_PERCENT | TIMEOUT):
        await race.cli("split", "orders", "--clear")
    assert await race.read(SETTINGS) == TIMEOUT


async def test_settings_change_does_not_restore_a_deleted_split(race):
    await race.write("PUT", SETTINGS, FIVE_PERCENT)
    with race.interrupted_by("DELETE", SETTINGS):
        await race.cli(*SET_TIMEOUT)
    assert await race.read(SETTINGS) == TIMEOUT


async def test_override_keeps_an_instance_offline(race):
    with race.interrupted_by("POST", f"{INSTANCES}/{KEY}/offline"):
        await race.cli("override", "set", "orders", "127.0.0.1:1", "--absent", "--weight", "2")
    override = (await race.read(OVERRIDE))["override"]
    assert (override["enabled"], override["weight"]) == (False, 2)


async def test_namespace_title_keeps_a_new_quota(race):
    with race.interrupted_by("PUT", "/namespaces/shop", {"max_services": 5}):
        await race.cli("namespace", "set", "shop", "--title", "Shop")
    assert await race.read_namespace() == {"title": "Shop", "max_services": 5}


@replicas_only_in_thorough_runs
@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize(
    ("manifest", "method", "path", "before", "rival"),
    [
        ("ServicePolicy, spec: {service: orders, protectThreshold: 0.5}", "PUT", SETTINGS, {}, ROLLED_BACK),
        (
            f"InstanceOverride, spec: {{service: orders, instance: '{KEY}', weight: 2}}",
            *("PUT", OVERRIDE, {"weight": 3}, {"enabled": False}),
        ),
        (
            "ExternalInstance, spec: {service: orders, ip: 127.0.0.1, port: 1, check: {type: none}}",
            *("POST", INSTANCES, INSTANCE | {"weight": 2}, INSTANCE | {"weight": 3}),
        ),
        ("Namespace, spec: {title: Shop}", "PUT", "/namespaces/shop", {}, {"max_services": 5}),
    ],
    ids=["settings", "override", "instance", "namespace"],
)
async def test_apply_stops_at_a_record_that_changed_after_planning(
    race, exists, manifest, method, path, before, rival
):
    document = f"{{apiVersion: rollbook.io/v1alpha1, metadata: {{name: shop}}, kind: {manifest}}}"
    if exists:
        await race.write(method, path, before)
    with race.interrupted_by(method, path, rival):
        result = await race.cli("apply", "-f", "-", input=document, status=1)
    assert "precondition_failed" in result.stderr
    assert "Review it with --dry-run first." in result.stderr
    assert "1 record changed" in (await race.cli("apply", "-f", "-", input=document)).stdout


@replicas_only_in_thorough_runs
@pytest.mark.parametrize(
    ("page", "typed", "path", "before", "rival"),
    [
        (f"{PAGE}/settings", {"proxy__timeout": "3"}, SETTINGS, FIVE_PERCENT, ROLLED_BACK),
        (f"{PAGE}/settings", {"proxy__timeout": "3"}, SETTINGS, None, ROLLED_BACK),
        (f"{PAGE}/settings/split", {"split__0__percent": "50"}, SETTINGS, FIVE_PERCENT, TIMEOUT),
        (f"{PAGE}/settings/clusters/east", {"metadata": "a=b"}, SETTINGS, FIVE_PERCENT, ROLLED_BACK),
        (f"{PAGE}/settings/delete", {}, SETTINGS, TIMEOUT, ROLLED_BACK),
        (f"{PAGE}/instances/{KEY}/override", {"weight": "2"}, OVERRIDE, None, {"enabled": False}),
        (f"{PAGE}/instances/{KEY}/override/delete", {}, OVERRIDE, {"weight": 2}, {"enabled": False}),
        ("/console/namespaces/shop", {"title": "Shop"}, "/namespaces/shop", {}, {"max_services": 5}),
        ("/console/namespaces/shop/delete", {}, "/namespaces/shop", {}, {"max_services": 5}),
        ("/console/new-namespace", {"namespace": "shop"}, "/namespaces/shop", None, {"max_services": 5}),
    ],
)
async def test_console_form_reports_a_concurrent_change(race, page, typed, path, before, rival):
    await race.write("POST", INSTANCES, INSTANCE)
    if before is not None:
        await race.write("PUT", path, before)
    async with visitor(race.registry) as ann:
        await ann.open(page)
        with race.interrupted_by("PUT", path, rival):
            assert "Show current values" in await ann.submit(**typed)
    found = await (race.read_namespace() if "namespace" in path else race.read(path))
    assert found.get("override", found).items() >= rival.items()


async def test_deletion_form_that_was_opened_before_a_change_deletes_nothing(race):
    await race.write("PUT", SETTINGS, TIMEOUT)
    async with visitor(race.registry) as ann:
        await ann.open(f"{PAGE}/settings/delete")
        await race.write("PUT", SETTINGS, ROLLED_BACK, through=race.rival)
        assert "Show current values" in await ann.submit()
    assert await race.read(SETTINGS) == ROLLED_BACK


async def test_nacos_service_creation_and_update_keep_a_split(race):
    service = "/nacos/v1/ns/service?serviceName=orders&protectThreshold=0.5"
    with race.interrupted_by("PUT", SETTINGS, FIVE_PERCENT):
        status, body, _ = await race.registry.exchange("POST", service)
    assert (status, b"already exists" in body) == (400, True)
    with race.interrupted_by("PUT", SETTINGS, ROLLED_BACK):
        await race.write("PUT", service)
    assert (await race.read(SETTINGS)).items() >= (ROLLED_BACK | {"protect_threshold": 0.5}).items()


async def test_nacos_namespace_update_keeps_a_new_quota(race):
    await race.write("PUT", "/namespaces/shop", {})
    with race.interrupted_by("PUT", "/namespaces/shop", {"max_services": 5}):
        await race.write("PUT", "/nacos/v1/console/namespaces?namespace=shop&namespaceShowName=Shop")
    assert await race.read_namespace() == {"title": "Shop", "max_services": 5}


async def test_nacos_registration_keeps_a_new_health_check(race):
    query = "serviceName=orders&ip=127.0.0.1&port=1&ephemeral=false&weight=2"
    with race.interrupted_by("POST", INSTANCES, INSTANCE):
        await race.write("POST", f"/nacos/v1/ns/instance?{query}")
    (stored,) = (await race.read("/persistent-instances"))["definitions"]
    assert (stored["entry"]["weight"], stored["check"]) == (2, {"type": "none"})


@pytest.fixture
async def race_with_logins(cli, start, tmp_path):
    registry = await start_with_users(functools.partial(start, service_roles=True))
    for user in ("root", "ann"):
        (tmp_path / user).write_text(f"{user}:{SECRET}")
    headers = {"Authorization": f"Basic {base64.b64encode(f'root:{SECRET}'.encode()).decode()}"}
    return Race(cli, registry, registry, headers)


async def test_replacing_a_role_notices_a_concurrent_change(race_with_logins, tmp_path):
    race = race_with_logins
    root = functools.partial(race.cli, "--token-file", tmp_path / "root")
    with race.interrupted_by("PUT", "/roles/team", {"description": "on call"}):
        result = await root("roles", "set", "team", "--read", "app.yaml")
    assert "description 'on call'" in result.stderr
    document = "{apiVersion: rollbook.io/v1alpha1, kind: Role, metadata: {name: team}, spec: {users: [ann]}}"
    with race.interrupted_by("PUT", "/roles/team", {"description": "on call"}):
        assert "precondition_failed" in (await root("apply", "-f", "-", input=document, status=1)).stderr


async def test_user_form_does_not_restore_revoked_privileges(race_with_logins):
    race = race_with_logins
    await race.write("PUT", "/users/ann", {"administrator": True})
    users = race.registry.server.logins.users
    update_user = users.update_user

    async def update_after_rival(name, *, by, **changes):
        await update_user(name, by=by, admin=False)
        await update_user(name, by=by, **changes)

    async with visitor(race.registry) as root:
        await root.log_in("root", SECRET)
        await root.open("/console/users/ann")
        users.update_user = update_after_rival
        assert "User ann saved" in await root.submit()
    assert not users.is_administrator("ann")


async def test_write_only_client_can_replace_a_record_that_it_cannot_see(race_with_logins, tmp_path):
    race = race_with_logins
    grant = {"access": "write-only", "namespace": "*"}
    await race.write("PUT", "/roles/deploy", {"users": ["ann"], "service_grants": [grant]})
    for weight in (3, 2):
        spec = f"{{service: orders, instance: '{KEY}', weight: {weight}}}"
        document = f"{{apiVersion: rollbook.io/v1alpha1, kind: InstanceOverride, spec: {spec}}}"
        await race.cli("--token-file", tmp_path / "ann", "apply", "-f", "-", input=document)
    assert (await race.read(OVERRIDE))["override"]["weight"] == 2


async def test_api_accepts_only_a_current_etag(registry):
    async def put(**headers):
        return (await registry.request("PUT", SETTINGS, json=TIMEOUT, headers=headers))[0]

    assert await put(**{"If-Match": "*"}) == 412
    await registry.request("PUT", SETTINGS, json=FIVE_PERCENT)
    etag = (await registry.request("GET", SETTINGS))[2]["ETag"]
    assert (await registry.request("GET", "/settings"))[1]["services"][0]["etag"] == etag
    assert await put(**{"If-None-Match": "*"}) == 412
    assert await put(**{"If-Match": f'"other", W/{etag}'}) == 200
    assert await put(**{"If-Match": etag}) == 412
    assert await put() == 200

"""Tests for registries that share durable records through etcd, including when etcd is unavailable."""

import asyncio
import contextlib

import pytest
from aiohttp import web
from tests.support.network.ports import free_port
from tests.support.registry.catalog import ORDERS
from tests.support.storage.fake_etcd import ScriptedEtcd
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook.model.balancing_settings import Balancing
from rollbook.model.records import ServiceSettings
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.naming.model.record_kinds import ServiceSettingsChange
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import KeyChange, StoreOpenError, StoreState
from rollbook_registry.storage.sqlite.store import SqliteStore
from rollbook_registry.storage.store_factory import RefusingStore, make_store

INSTANCES = "/services/orders/instances"
PERSISTENT = {"ip": "10.0.0.1", "port": 8080, "ephemeral": False, "check": {"type": "none"}}
LOGIN = "/nacos/v1/auth/users/login"


@pytest.fixture
async def etcd():
    """A fake etcd that starts listening when the test calls its ``serve()`` method."""
    etcd = ScriptedEtcd()
    etcd.port = free_port()
    etcd.url = f"http://127.0.0.1:{etcd.port}"
    async with contextlib.AsyncExitStack() as stack:

        async def serve():
            runner = web.AppRunner(etcd.application(), shutdown_timeout=0.1)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, "127.0.0.1", etcd.port).start()

        etcd.serve = serve
        yield etcd
        etcd.release()


@pytest.fixture
def replica(start, etcd, tmp_path):
    """Provide a function that starts a registry with its own data directory and the shared etcd."""

    async def replica(name, **settings):
        defaults = {"etcd_endpoints": (etcd.url,), "etcd_timeout": 0.5, "etcd_look_interval": 0.1}
        return await start(data_dir=tmp_path / name, **{**defaults, **settings})

    return replica


@pytest.mark.slow
async def test_record_written_by_one_replica_is_applied_by_all(etcd, replica):
    await etcd.serve()
    one, two = await replica("a"), await replica("b")
    status, body, _ = await one.request("POST", INSTANCES, json=PERSISTENT)
    assert status == 201, body
    await until(lambda: two.catalog.get_service(ORDERS))
    _, body, _ = await two.request("GET", "/services/orders")
    assert [i["ip"] for i in body["instances"]] == ["10.0.0.1"]
    status, _, _ = await two.request("POST", f"{INSTANCES}/10.0.0.1:8080:DEFAULT/offline")
    assert status == 200
    await until(lambda: one.catalog.durable_records.overrides)
    status, _, _ = await one.request("DELETE", f"{INSTANCES}/10.0.0.1:8080:DEFAULT?force=true")
    assert status == 204
    await until(
        lambda: (
            not two.catalog.durable_records.overrides and not two.catalog.durable_records.persistent_instances
        )
    )


async def test_nacos_update_preserves_a_concurrent_write_by_another_replica(etcd, replica):
    await etcd.serve()
    registry = await replica("a", etcd_timeout=60.0, store_timeout=60.0, etcd_look_interval=5.0)
    assert (await registry.request("PUT", "/services/orders/settings", json={}))[0] == 200
    etcd.watches_stalled = True
    settings = ServiceSettings(balancing=Balancing(strategy="random"))
    change = RECORD_CODEC.encode_record(ServiceSettingsChange(ORDERS, settings))
    etcd.commit({b"/rollbook/" + change.key.encode(): change.value})
    changing = asyncio.create_task(
        registry.request("PUT", "/nacos/v2/ns/service?serviceName=orders&protectThreshold=0.5")
    )
    request_count = len(etcd.asked)
    await until(lambda: len(etcd.asked) > request_count)
    etcd.watches_stalled = False
    etcd.wake_watches()
    assert (await changing)[0] == 200
    written = registry.catalog.durable_records.service_settings[ORDERS]
    assert (written.protect_threshold, written.balancing) == (0.5, settings.balancing)


@pytest.mark.slow
async def test_login_token_is_valid_on_every_replica(etcd, replica, tmp_path):
    await etcd.serve()
    password = tmp_path / "password"
    password.write_text("correct horse")
    both = {"nacos_auth": True, "nacos_admin_password_file": password}
    one, two = await asyncio.gather(replica("a", **both), replica("b", **both))
    status, body, _ = await one.request("POST", f"{LOGIN}?username=nacos&password=correct%20horse")
    assert status == 200, body
    token = body["accessToken"]
    await until(lambda: two.server.auth_records.signing_keys)
    assert two.server.logins.verify_token(token).name == "nacos"
    assert len(one.server.auth_records.users) == 1


@pytest.mark.slow
async def test_administrator_cannot_be_claimed_while_the_password_file_waits(etcd, replica, tmp_path):
    password = tmp_path / "password"
    password.write_text("correct horse")
    registry = await replica("a", etcd_start_wait=0.1, nacos_auth=True, nacos_admin_password_file=password)
    with pytest.raises(Problem, match="creates it from --nacos-admin-password-file"):
        await registry.server.logins.users.first_administrator.claim("claimed first", peer="127.0.0.1")
    await etcd.serve()
    await until(lambda: registry.server.auth_records.users)
    status, body, _ = await registry.request("POST", f"{LOGIN}?username=nacos&password=correct%20horse")
    assert status == 200, body


@pytest.mark.slow
async def test_only_ephemeral_instances_work_without_etcd_or_a_local_copy(etcd, replica, tmp_path):
    password = tmp_path / "password"
    password.write_text("correct horse")
    registry = await replica(
        "a", etcd_start_wait=0.1, nacos_auth=True, nacos_admin_password_file=password,
        heartbeat_interval=0.05, unhealthy_after=0.1, remove_after=0.2,
    )  # fmt: skip
    assert registry.server.record_service.store_state is StoreState.UNKNOWN
    status, _, _ = await registry.request("POST", INSTANCES, json={"ip": "10.0.0.9", "port": 1})
    assert status == 201
    problem = await registry.problem("POST", INSTANCES, json=PERSISTENT)
    assert problem["code"] == "store_unavailable"
    for path in ("/overrides", "/namespaces", "/services/orders/settings"):
        assert (await registry.problem("GET", path))["code"] == "store_unavailable"
    # A deletion must not report success now.
    definition = f"{INSTANCES}/10.0.0.1:8080:DEFAULT/definition"
    override = f"{INSTANCES}/10.0.0.1:8080:DEFAULT/override"
    for path in (definition, override, "/services/orders/settings", "/namespaces/dev"):
        assert (await registry.problem("DELETE", path))["code"] == "store_unavailable"
    with pytest.raises(Problem, match="not loaded yet"):
        await registry.server.logins.log_in("nacos", "correct horse", peer="127.0.0.1")
    with pytest.raises(Problem, match="not loaded yet"):
        registry.server.logins.verify_token("some.old.token")
    assert 'rollbook_store_state{state="unknown"} 1.0' in await registry.text("/metrics")
    # The initial sync stays incomplete past its timeout, because the records have not been loaded.
    await until(lambda: registry.core.now() - registry.core._started > 0.5)
    assert not registry.core.subscriptions.initial_sync_complete
    etcd.commit({b"/rollbook/namespace/dev": b'{"title":"d"}'})
    await etcd.serve()
    await until(lambda: registry.core.subscriptions.initial_sync_complete)
    await until(lambda: registry.server.auth_records.users)
    status, body, _ = await registry.request("GET", "/namespaces")
    assert "dev" in [found["namespace"] for found in body["namespaces"]]
    assert 'rollbook_store_state{state="current"} 1.0' in await registry.text("/metrics")


@pytest.mark.slow
async def test_a_restart_without_etcd_shows_the_last_known_records(etcd, replica):
    await etcd.serve()
    first = await replica("a")
    await first.request("POST", INSTANCES, json=PERSISTENT)
    await first.server.__aexit__(None, None, None)
    second = await replica("a", etcd_endpoints=(f"http://127.0.0.1:{free_port()}",), etcd_start_wait=0.1)
    _, body, _ = await second.request("GET", "/services/orders")
    assert [i["ip"] for i in body["instances"]] == ["10.0.0.1"]
    assert 'rollbook_store_state{state="last_known"} 1.0' in await second.text("/metrics")
    assert (await second.problem("POST", INSTANCES, json=PERSISTENT))["code"] == "store_unavailable"


# --- Store selection -----------------------------------------------------------------------------------


async def test_multiple_replicas_without_etcd_reject_record_writes(tmp_path):
    settings = RegistrySettings(data_dir=tmp_path, auth="none")
    assert isinstance(make_store(settings, lambda _: None), SqliteStore)
    store = make_store(settings, lambda _: None, replicas=3)
    assert isinstance(store, RefusingStore)
    await store.open_store(lambda changes: None)
    with pytest.raises(Problem, match=r"3 replicas.*--etcd-endpoints") as caught:
        await store.write_batch([KeyChange("a", b"1")])
    assert (caught.value.code, caught.value.status) == ("not_supported", 501)
    assert await store.read_value("a") is None
    await store.write_batch([KeyChange("a", None)])


async def test_multiple_replicas_do_not_start_with_unmigrated_sqlite_records(tmp_path):
    settings = RegistrySettings(data_dir=tmp_path, auth="none")
    alone = make_store(settings, lambda _: None)
    await alone.open_store(lambda changes: None)
    await alone.write_batch([KeyChange("a", b"1")])
    await alone.close()
    with pytest.raises(StoreOpenError, match=r"1 records.*rollbook-records"):
        await make_store(settings, lambda _: None, replicas=3).open_store(lambda changes: None)


@pytest.mark.parametrize(
    ("given", "flag"),
    [
        ({"etcd_endpoints": ("localhost:2379",)}, "--etcd-endpoints"),
        ({"etcd_endpoints": ("http://localhost",)}, "--etcd-endpoints"),
        ({"etcd_endpoints": ("http://localhost:2379/v3",)}, "--etcd-endpoints"),
        ({"etcd_endpoints": ("http://u:p@localhost:2379",)}, "--etcd-endpoints"),
        ({"etcd_endpoints": ("http://localhost:port",)}, "--etcd-endpoints"),
        ({"etcd_prefix": "rollbook"}, "--etcd-prefix"),
        ({"etcd_user": "a"}, "--etcd-password-file"),
        ({"etcd_certificate_file": "a"}, "--etcd-key-file"),
        ({"etcd_endpoints": ("http://localhost:2379",), "store_timeout": 1.0}, "--etcd-timeout"),
    ],
)
def test_error_for_invalid_etcd_settings_names_the_flag(given, flag):
    with pytest.raises(Problem) as caught:
        RegistrySettings(auth="none", **given)
    assert caught.value.field == flag


async def test_a_registry_without_its_certificate_files_does_not_start(tmp_path):
    settings = RegistrySettings(
        data_dir=tmp_path, auth="none", http_port=0, session_port=0, nacos_grpc=False,
        etcd_endpoints=("https://127.0.0.1:1",), etcd_ca_file=tmp_path / "nothing.pem",
    )  # fmt: skip
    with pytest.raises(StoreOpenError, match=r"nothing\.pem.*--etcd-ca-file"):
        await RegistryServer(settings).__aenter__()

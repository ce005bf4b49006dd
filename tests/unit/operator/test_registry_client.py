"""Tests for the operator's client for the registry HTTP API, using TLS and token authentication."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.network.certificates import Authority
from tests.support.registry.servers import starter

from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.balancing_settings import Balancing
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import (
    RESOURCE_METADATA_KEY,
    Check,
    PersistentInstance,
    ServiceSettings,
)
from rollbook_operator.core.config_source_field import PublishedConfig
from rollbook_operator.registry_client import RegistryClient
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.naming.model.leases import LeaseKind

pytestmark = pytest.mark.slow


@pytest.fixture
async def secured_registry(tmp_path):
    """A registry with TLS that requires tokens, and a function that connects to it."""
    key, authority = Key("k1"), Authority(tmp_path)
    async with ApiServer(key).server as server, starter(tmp_path, authority) as start:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        registry = await start(
            api,
            auth="kubernetes",
            operator_account="rollbook/operator",
            kubernetes_namespaces=("shop=public/orders-*",),
        )

        def connect(*, epoch=1, account="rollbook/operator", port=None):
            token = key.token(uid="op", account=account)
            session = f"wss://127.0.0.1:{registry.server.session_port}/session"
            return RegistryClient(
                lambda: session,
                port=port or registry.server.http_port,
                epoch=epoch,
                token=lambda: token,
                ssl_context=authority.trusted,
            )

        yield registry, connect


async def test_silent_pods_are_read(secured_registry):
    registry, connect = secured_registry
    entry = Entry(service="orders", ip="10.0.0.1", port=80, owner="u", ready=True, beats_required=True)
    registry.core.apply(
        lambda c, now: c.registrations.attach_lease(
            "o", kind=LeaseKind.OPERATOR, term=0, holder=None, now=now, epoch=1
        )
    )
    registry.core.apply(lambda c, now: c.registrations.register_entries("o", [entry], now - 90))
    async with connect() as client:
        ((uid, seconds),) = (await client.read_silent_pods()).items()
    assert uid == "u"
    assert seconds >= 90


ENTRY = {"ip": "fd00::1", "port": 5432, "cluster": "eu", "weight": 2.5, "enabled": False, "ephemeral": False}


async def test_written_records_are_read_back_for_any_service_name(secured_registry):
    _, connect = secured_registry
    for name in ["db", "providers:com.acme.Orders:1.0:", "a#b?c%2Fd&e=f", "订单", "a+b"]:
        await check_records_are_read_back(connect, name)


async def check_records_are_read_back(connect, name):
    definition = PersistentInstance(
        entry=Entry(service=name, namespace="n", group="g", metadata={"a": "ü"}, instance_id="x", **ENTRY),
        check=Check(type="none"),
    )
    key = ServiceKey("n", "g", name)
    settings = ServiceSettings(protect_threshold=0.5, balancing=Balancing(strategy="random"))
    async with connect() as client:
        await client.save_persistent_instance(definition)
        await client.save_service_settings(key, settings)
        records = await client.read_records()
        assert records.persistent_instances == {definition.entry.ref: definition}
        assert records.settings == {key: settings}
        for _ in range(2):  # deleting a missing record is not an error
            await client.discard_persistent_instance(definition.entry.ref)
            await client.save_service_settings(key, None)
        records = await client.read_records()
        assert (records.persistent_instances, records.settings) == ({}, {}), name


async def test_policy_keeps_the_ephemeral_setting_of_nacos_clients(secured_registry):
    registry, connect = secured_registry
    key = ServiceKey("public", "DEFAULT_GROUP", "db")
    known = registry.catalog.durable_records.service_settings
    async with connect() as client:
        assert (await client.read_records()).settings == {}
        # A Nacos client changes the settings after the operator has read them.
        given = "?serviceName=db&ephemeral=true&protectThreshold=0.1"
        status, _, _ = await registry.request("POST", f"/nacos/v2/ns/service{given}")
        assert (status, known[key].ephemeral) == (200, True)
        await client.save_service_settings(key, ServiceSettings(protect_threshold=0.5))
        assert (known[key].protect_threshold, known[key].ephemeral) == (0.5, True)
        await client.save_service_settings(key, None)
        assert known[key] == ServiceSettings(ephemeral=True)


async def test_resources_follow_the_namespace_rules(secured_registry):
    _, connect = secured_registry

    def definition(service, **metadata):
        return PersistentInstance(
            entry=Entry(service=service, metadata=metadata, **ENTRY), check=Check(type="none")
        )

    theirs = {RESOURCE_METADATA_KEY: "shop/a"}
    payments = ServiceKey("public", "DEFAULT_GROUP", "payments")
    async with connect() as client:
        await client.save_persistent_instance(definition("orders-eu", **theirs))
        await client.save_service_settings(
            ServiceKey("public", "DEFAULT_GROUP", "orders-eu"), ServiceSettings(metadata=theirs)
        )
        for attempt in (
            client.save_persistent_instance(definition("payments", **theirs)),
            client.save_service_settings(payments, ServiceSettings(metadata=theirs)),
        ):
            with pytest.raises(
                Problem, match="Kubernetes namespace shop is not allowed to register in"
            ) as caught:
                await attempt
            assert caught.value.code == "forbidden"
        records = await client.read_records()
        assert (
            [ref.service for ref in records.persistent_instances]
            == [key.name for key in records.settings]
            == ["orders-eu"]
        )


async def test_registry_errors_are_raised(secured_registry):
    registry, connect = secured_registry
    registry.core.apply(
        lambda c, now: c.registrations.attach_lease(
            "o", kind=LeaseKind.OPERATOR, term=0, holder=registry, now=now, epoch=5
        )
    )
    definition = PersistentInstance(entry=Entry(service="db", **ENTRY))
    for client, code in (
        (connect(epoch=4), "epoch_superseded"),
        (connect(epoch=5, account="shop/default"), "forbidden"),
        (connect(epoch=5, port=1), "registry_unreachable"),
    ):
        async with client:
            with pytest.raises(Problem) as caught:
                await client.save_persistent_instance(definition)
            assert caught.value.code == code
    assert not registry.catalog.durable_records.persistent_instances


NEWER_RESPONSES = {
    "/persistent-instances": {
        "definitions": [
            {
                "entry": {"service": "db", "ip": "10.0.0.1", "port": 1, "later": 1},
                "check": {"type": "none", "later": {"a": [1]}},
                "later": None,
            }
        ]
    },
    "/settings": {
        "services": [
            {
                "namespace": "public",
                "group": "g",
                "service": "db",
                "settings": {"check": {"type": "none", "later": 1}, "later": 1},
            }
        ]
    },
}


async def test_unknown_fields_from_a_newer_registry_are_ignored():
    application = web.Application()
    for path, answer in NEWER_RESPONSES.items():

        async def respond(_, answer=answer):
            return web.json_response(answer)

        application.router.add_get(path, respond)
    async with TestServer(application) as server:
        session = f"ws://127.0.0.1:{server.port}/session"
        async with RegistryClient(
            lambda: session, port=server.port, epoch=1, token=lambda: None, ssl_context=None
        ) as client:
            records = await client.read_records()
    entry, check = Entry(service="db", ip="10.0.0.1", port=1), Check(type="none")
    assert records.persistent_instances == {entry.ref: PersistentInstance(entry=entry, check=check)}
    assert records.settings == {ServiceKey("public", "g", "db"): ServiceSettings(check=check)}


async def test_config_maps_are_bound_by_the_rules_of_their_namespace(secured_registry):
    _, connect = secured_registry
    allowed, other = (ConfigKey("public", "DEFAULT_GROUP", name) for name in ("orders-1.yaml", "app.yaml"))
    config = PublishedConfig("configmap shop/a", compute_md5(b"1"), "json", ("x", "y"))
    async with connect() as client:
        await client.publish_config(allowed, b"1", config, replaced_md5="")
        assert await client.read_published_configs() == {allowed: config}
        with pytest.raises(Problem, match="shop is not allowed to publish public"):
            await client.publish_config(other, b"1", config)
        for replaced in ("", compute_md5(b"other")):
            with pytest.raises(Problem) as caught:
                await client.publish_config(allowed, b"2", config, replaced_md5=replaced)
            assert caught.value.code == "precondition_failed"
        successor = config._replace(source="configmap shop/b")
        await client.publish_config(allowed, b"1", successor)
        assert await client.read_published_configs() == {allowed: successor}
        for _ in range(2):
            await client.delete_config(allowed, successor.source)
        assert await client.read_published_configs() == {}
        assert await client.read_last_source(allowed) == successor.source
        assert await client.read_last_source(other) == ""

"""Tests for the restrictions on anonymous Nacos clients."""

import re

import msgspec
import pytest
import structlog
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import an_instance, connected
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import an_entry

from rollbook.model.identifiers import make_service_key
from rollbook.model.records import (
    EPOCH_HEADER,
    RESOURCE_METADATA_KEY,
    Check,
    PersistentInstance,
    ServiceSettings,
)
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.discovery.checks.persistent_instances import effective_health_check
from rollbook_registry.discovery.metrics import MAX_NAMESPACES
from rollbook_registry.naming.model.record_kinds import (
    Namespace,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.naming.reports.record_creators import is_administrator_record

pytestmark = pytest.mark.slow

INSTANCE = {"serviceName": "orders", "ip": "127.0.0.1", "port": 8080}
PERSISTENT = {**INSTANCE, "ephemeral": "false"}
SETTINGS = "/services/orders/settings"


@pytest.fixture(scope="module")
def key():
    return Key("k1")


@pytest.fixture
async def launch(start, key):
    """Return a factory for registries that require service account tokens, as in the Helm chart."""
    async with ApiServer(key).server as server:
        url = str(server.make_url("")).rstrip("/")

        async def launch(**settings):
            return await start(
                ApiServerClient(url, ssl_context=None, token="own"),
                **{"auth": "kubernetes", "administrator_accounts": ("ops/admin",), **settings},
            )

        yield launch


@pytest.fixture
def admin(key):
    return key.token(uid="", account="ops/admin")


async def register_persistent(registry, admin, **more):
    body = {"ip": "127.0.0.1", "port": 8080, "ephemeral": False, **more}
    status, answer, _ = await registry.request("POST", "/services/orders/instances", json=body, token=admin)
    assert status == 201, answer


# --- durable records -----------------------------------------------------------------------------------


async def test_anonymous_client_cannot_change_an_administrators_persistent_instance(launch, admin):
    registry = await launch()
    await register_persistent(registry, admin)
    nacos = Nacos(registry)
    for method, path, options in (
        ("DELETE", "/ns/instance", {}),
        ("POST", "/ns/instance", {"weight": "0"}),
        ("PUT", "/ns/instance", {"weight": "0"}),
        ("PATCH", "/ns/instance", {"enabled": "false"}),
    ):
        answer = await nacos.ask(method, path, **PERSISTENT, **options)
        assert (answer.status, "administrator" in answer.body) == (403, True), (method, answer)
    (instance,) = (await registry.request("GET", "/services/orders"))[1]["instances"]
    assert (instance.get("weight", 1.0), instance.get("enabled", True)) == (1.0, True)
    (found,) = (await registry.request("GET", "/persistent-instances", token=admin))[1]["definitions"]
    assert found["made_by"] == "administrator:ops/admin"


async def test_anonymous_client_cannot_change_an_administrators_settings(launch, admin):
    registry = await launch()
    assert (await registry.request("PUT", SETTINGS, json={"protect_threshold": 0.5}, token=admin))[0] == 200
    nacos = Nacos(registry)
    for method, options in (("PUT", {"protectThreshold": "0"}), ("DELETE", {})):
        assert (await nacos.ask(method, "/ns/service", serviceName="orders", **options)).status == 403
    shown = (await registry.request("GET", SETTINGS, token=admin))[1]
    assert shown == {"protect_threshold": 0.5, "made_by": "administrator:ops/admin"}
    # The body of a GET response is a valid PUT request.
    assert (await registry.request("PUT", SETTINGS, json=shown, token=admin))[0] == 200


async def test_operator_write_discards_health_checks_set_by_anonymous_clients(launch, admin):
    registry = await launch()
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    checker = {"clusterName": "DEFAULT", "checkPort": 22, "useInstancePort4Check": "false"}
    await nacos.ok("PUT", "/ns/cluster", serviceName="orders", healthChecker='{"type":"TCP"}', **checker)
    assert (await registry.request("GET", SETTINGS))[1]["clusters"]
    resource = {"json": {"protect_threshold": 0.5}, "headers": {EPOCH_HEADER: "1"}}
    assert (await registry.request("PUT", SETTINGS, token=admin, **resource))[0] == 200
    assert "clusters" not in (await registry.request("GET", SETTINGS))[1]


async def test_anonymous_client_cannot_change_an_administrators_namespace(launch, admin):
    registry = await launch()
    assert (await registry.request("PUT", "/namespaces/dev", json={"title": "Dev"}, token=admin))[0] == 200
    nacos = Nacos(registry)
    answer = await nacos.ask("PUT", "/console/namespaces", namespace="dev", namespaceShowName="mine")
    assert answer.status == 403
    assert (await nacos.ask("DELETE", "/console/namespaces", namespaceId="dev")).status == 403
    assert registry.catalog.durable_records.namespaces["dev"].title == "Dev"


async def test_anonymous_client_cannot_claim_the_registry_before_the_operator(launch):
    registry = await launch()
    claim = {"customNamespaceId": "_kubernetes-cluster", "namespaceName": "x", "namespaceDesc": "other"}
    await Nacos(registry).ask("POST", "/console/namespaces", **claim)
    assert not registry.catalog.durable_records.namespaces


async def test_anonymous_client_can_change_anonymously_created_records(launch):
    registry = await launch()
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/service", serviceName="bills", protectThreshold="0.1")
    await nacos.ok("PUT", "/ns/service", serviceName="bills", protectThreshold="0.2")
    await nacos.ok("DELETE", "/ns/service", serviceName="bills")
    await nacos.ok("POST", "/ns/instance", **PERSISTENT)
    (definition,) = registry.catalog.durable_records.persistent_instances.values()
    assert definition.made_by == "anonymous:127.0.0.1"
    await nacos.ok("PUT", "/ns/instance", **PERSISTENT, weight="2")
    await nacos.ok("DELETE", "/ns/instance", **PERSISTENT)
    assert not registry.catalog.durable_records.persistent_instances


async def test_anonymous_client_is_unrestricted_when_authentication_is_off(start):
    registry = await start(kubernetes_namespaces=("shop=public/orders",))
    await register_persistent(registry, None)
    nacos = Nacos(registry)
    await nacos.ok("PUT", "/ns/instance", **PERSISTENT, weight="2")
    await nacos.ok("DELETE", "/ns/instance", **PERSISTENT)


ENTRY = an_entry(ephemeral=False)


@pytest.mark.parametrize(
    ("record", "administrators"),
    [
        (PersistentInstance(entry=ENTRY), False),
        (PersistentInstance(entry=ENTRY, check=Check()), True),
        (
            PersistentInstance(
                entry=msgspec.structs.replace(ENTRY, metadata={RESOURCE_METADATA_KEY: "shop/db"})
            ),
            True,
        ),
        (PersistentInstance(entry=ENTRY, check=Check(), made_by="anonymous:10.0.0.7"), False),
        (PersistentInstance(entry=ENTRY, made_by="operator:rollbook/operator"), True),
        (ServiceSettings(ephemeral=True, protect_threshold=0.0), False),
        (ServiceSettings(protect_threshold=0.5), True),
        (ServiceSettings(ephemeral=False, metadata={RESOURCE_METADATA_KEY: "shop/orders"}), True),
        (Namespace(title="Dev"), False),
        (Namespace(title="Dev", max_instances=10), True),
    ],
)
def test_record_without_a_creator_is_protected_if_it_uses_non_nacos_fields(record, administrators):
    assert is_administrator_record(record) is administrators


async def test_anonymous_client_can_still_change_nacos_records_from_older_versions(launch):
    registry = await launch()
    entry = an_entry(ip="127.0.0.1", port=8080, ephemeral=False)
    marked = msgspec.structs.replace(entry, port=8081, metadata={RESOURCE_METADATA_KEY: "shop/db"})
    await registry.server.record_service.write_records(
        PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry)),
        PersistentInstanceChange(marked.ref, PersistentInstance(entry=marked)),
        ServiceSettingsChange(make_service_key("bills"), ServiceSettings(ephemeral=False)),
    )
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **PERSISTENT)
    await nacos.ok("DELETE", "/ns/instance", **PERSISTENT)
    assert (await nacos.ask("DELETE", "/ns/instance", **{**PERSISTENT, "port": 8081})).status == 403
    await nacos.ok("PUT", "/ns/service", serviceName="bills", protectThreshold="0.2")


async def test_startup_warns_about_records_with_an_unknown_creator(launch):
    registry = await launch()
    entry = an_entry(ephemeral=False)
    await registry.server.record_service.write_records(
        PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry)),
        ServiceSettingsChange(make_service_key("bills"), ServiceSettings(protect_threshold=0.5)),
    )
    await registry.server.__aexit__(None, None, None)
    with structlog.testing.capture_logs() as logged:
        await launch()
    (warning,) = [line for line in logged if line["event"] == "records_without_maker"]
    assert warning["records"] == 1


# --- namespace rules -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rules", "namespace", "name", "reserved"),
    [
        ((), "public", "orders", False),
        (("shop=public/orders-*",), "public", "orders-eu", True),
        (("shop=public/orders-*",), "public", "bills", False),
        (("shop=./*",), "shop", "bills", True),
        (("shop=./*",), "public", "bills", False),
        (("shop=*/*",), "public", "bills", True),
        (("shop=public/*", "*=public/legacy-*"), "public", "legacy-bills", False),
        (("*=public/*",), "public", "bills", False),
        (("*=./*",), "shop", "bills", True),
        (("*=./*",), "public", "bills", False),
        (("*=./*",), "Team_A", "bills", False),
        (("*=./*", "public=./*"), "public", "bills", True),
    ],
)
def test_service_is_reserved_if_a_rule_assigns_it_to_a_kubernetes_namespace(rules, namespace, name, reserved):
    scopes = NamespaceRules.parse_rules(rules, "--kubernetes-namespaces")
    assert scopes.is_service_reserved(make_service_key(name, namespace=namespace)) is reserved


async def test_anonymous_client_cannot_register_in_reserved_services_over_http(launch):
    registry = await launch(kubernetes_namespaces=("shop=public/orders",))
    for version in ("v1", "v2"):
        nacos = Nacos(registry, version)
        for method, path, options in (
            ("POST", "/ns/instance", {}),
            ("POST", "/ns/instance", {"ephemeral": "false"}),
            ("PUT", "/ns/instance/beat", {"serviceName": "DEFAULT_GROUP@@orders"}),
            ("DELETE", "/ns/instance", {}),
            ("POST", "/ns/service", {}),
        ):
            query = {**INSTANCE, **options}
            assert (await nacos.ask(method, path, **query)).status == 403, (method, path)
            assert (await nacos.ask(method, path, form=query)).status == 403, (method, path)
        await nacos.ok("GET", "/ns/instance/list", **INSTANCE)
        await nacos.ok("POST", "/ns/instance", **{**INSTANCE, "serviceName": "bills"})
    assert registry.catalog.get_service(make_service_key("orders")) is None


async def test_anonymous_client_has_the_same_restrictions_over_grpc(launch, admin):
    registry = await launch(kubernetes_namespaces=("shop=public/bills",), nacos_grpc=True, grpc_port=0)
    await register_persistent(registry, admin)
    async with connected(registry.server.grpc_port) as raw:
        for kind in ("registerInstance", "deregisterInstance"):
            for service, request in (
                ("orders", "PersistentInstanceRequest"),
                ("bills", "PersistentInstanceRequest"),
                ("bills", "InstanceRequest"),
            ):
                instance = {**an_instance(8080), "ip": "127.0.0.1"}
                answer = await raw.about(request, service, type=kind, instance=instance)
                assert (answer[0], answer[1]["errorCode"]) == ("InstanceResponse", 403), (
                    kind,
                    service,
                    request,
                )
        assert (await raw.batch(1, service="bills"))[1]["errorCode"] == 403
        assert (await raw.register(1, service="carts"))[0] == "InstanceResponse"
    assert len(registry.catalog.durable_records.persistent_instances) == 1


# --- disabling the Nacos APIs --------------------------------------------------------------------------


async def test_one_setting_disables_all_nacos_apis(start):
    registry = await start(nacos=False, nacos_grpc=True, grpc_port=0)
    server = registry.server
    assert (server.nacos_http, server.grpc_port, server.udp_port) == (None, 0, 0)
    assert (await registry.request("GET", "/nacos/v1/ns/service/list"))[0] == 404


# --- health checks -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("made_by", "settings", "kind"),
    [
        ("", None, None),
        ("anonymous:10.0.0.1", None, None),
        ("anonymous:10.0.0.9", None, "none"),
        ("anonymous:10.0.0.9", ServiceSettings(check=Check(type="http")), "none"),
        ("anonymous:10.0.0.1", ServiceSettings(check=Check(type="http")), "http"),
        ("user:ann", ServiceSettings(check=Check(type="http")), "http"),
        ("user:ann", ServiceSettings(check=Check(port=22), made_by="anonymous:10.0.0.9"), None),
        ("anonymous:10.0.0.1", ServiceSettings(check=Check(), made_by="anonymous:10.0.0.9"), None),
        ("anonymous:10.0.0.1", ServiceSettings(check=Check(), made_by="anonymous:10.0.0.1"), "tcp"),
    ],
)
def test_anonymous_client_gets_health_checks_only_for_its_own_address(made_by, settings, kind):
    definition = PersistentInstance(entry=an_entry(ip="10.0.0.1", ephemeral=False), made_by=made_by)
    check = effective_health_check(definition, settings)
    assert (check.type if check is not None else None) == kind


async def test_anonymous_client_cannot_probe_other_hosts_through_health_checks(launch, monkeypatch):
    registry = await launch()
    probed = []
    monkeypatch.setattr(registry.server.checker, "probe", probed.append)
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **{**PERSISTENT, "ip": "127.0.0.2"})
    (instance,) = await _hosts(nacos)
    assert instance["healthy"] is True
    assert registry.server.checker.checked_instances == 0


async def _hosts(nacos):
    return (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]


# --- quotas --------------------------------------------------------------------------------------------


async def test_anonymous_clients_cannot_exhaust_the_instance_quota(launch, admin, key):
    registry = await launch(max_instances=4)
    nacos = Nacos(registry)
    for port in (1, 2):
        await nacos.ok("POST", "/ns/instance", **{**INSTANCE, "port": port})
    assert (await nacos.ask("POST", "/ns/instance", **{**INSTANCE, "port": 3})).status == 429
    persistent = {**PERSISTENT, "serviceName": "bills", "port": 3}
    assert (await nacos.ask("POST", "/ns/instance", **persistent)).status == 429
    body = {"ip": "10.0.0.1", "port": 8080, "owner": "u"}
    status, _, _ = await registry.request(
        "POST", "/services/carts/instances", json=body, token=key.token(uid="u")
    )
    assert status == 201
    await register_persistent(registry, admin)


async def test_service_metadata_has_the_same_size_limit_as_instance_metadata(launch):
    registry = await launch()
    answer = await Nacos(registry).ask(
        "POST", "/ns/service", form={"serviceName": "a", "metadata": f"x={'y' * 33_000}"}
    )
    assert answer.status == 400


async def test_metrics_name_only_a_limited_number_of_namespaces(registry):
    nacos = Nacos(registry)
    for n in range(MAX_NAMESPACES + 5):
        registry.core.apply(
            lambda c, now, n=n: c.http_instances.register_http_instance(
                f"http/10.0.0.1:{n + 1}", an_entry(n + 1, namespace=f"n{n}"), term=0, now=now
            )
        )
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    text = await registry.text("/metrics")
    labels = set(re.findall(r'rollbook_instances\{.*namespace="([^"]*)"', text))
    assert len(labels) == MAX_NAMESPACES + 1
    assert {"public", "(others)"} <= labels
    assert 'healthy="true",namespace="(others)"} 6.0' in text

"""Tests which namespace the SDK uses when a program names none, using a real registry."""

import pytest
from tests.support.registry.fixtures import start, tls
from tests.support.timeouts import until

from rollbook import Client, Entry, Pattern, Problem, ServiceKey, _own_namespace
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES

__all__ = ["start", "tls"]

OWN = ("*=./*",)
POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}
ANNOTATED = POD | {"ROLLBOOK_POD_NAMESPACE": "staging"}
ORDERS = Entry(service="orders", ip="127.0.0.1", port=1)


@pytest.fixture
def enter(monkeypatch, tmp_path):
    """Return a function that sets the environment of a process in the Kubernetes namespace `shop`."""
    (tmp_path / "namespace").write_text("shop")
    monkeypatch.setattr(_own_namespace, "KUBERNETES_NAMESPACE_FILE", tmp_path / "namespace")

    def enter(variables):
        for name in (*ANNOTATED, "ROLLBOOK_NAMESPACE"):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    return enter


def list_ports(registry, namespace):
    service = registry.catalog.get_service(ServiceKey(namespace, "DEFAULT_GROUP", "orders"))
    return sorted(instance.port for instance in service.instances.values()) if service else []


@pytest.mark.parametrize(
    ("variables", "rules", "argument", "expected"),
    [
        ({}, ("*=retail/*",), None, "public"),
        ({"ROLLBOOK_NAMESPACE": "test"}, OWN, None, "test"),
        (POD, OWN, None, "shop"),
        (POD | {"ROLLBOOK_NAMESPACE": ""}, (), None, "public"),
        (POD, ("shop=public/*", *OWN), None, "public"),
        (POD, ("shop=retail/*", *OWN), None, "retail"),
        (ANNOTATED, OWN, None, "staging"),
        (ANNOTATED | {"ROLLBOOK_NAMESPACE": "test"}, OWN, None, "test"),
        (ANNOTATED | {"ROLLBOOK_NAMESPACE": "test"}, OWN, "public", "public"),
    ],
)
async def test_one_namespace_applies_to_every_call(start, enter, variables, rules, argument, expected):
    enter(variables)
    registry = await start(kubernetes_namespaces=rules)
    registry.core.complete_initial_sync()
    client = await registry.client(namespace=argument, http_port=registry.server.http_port)
    async with client.register(ORDERS):
        assert list_ports(registry, expected) == [1]
        orders = await client.subscribe("orders")
        assert orders.pick().port == 1
        assert client.follow(ORDERS.service_key) is orders
        matching = await client.subscribe_matching("*")
        assert [key.namespace for key in matching.services] == [expected]
        assert client.follow_matching(Pattern()) is matching
        assert len(await client.services()) == 1
        assert await client.barrier(ORDERS.service_key, timeout=60)
        await client.deregister(ORDERS.ref)
        assert list_ports(registry, expected) == []
    await client.publish_config("app.txt", "a")
    assert (await registry.exchange("GET", f"/configs/app.txt?namespace={expected}"))[1] == b"a"
    async with client.config("app.txt") as config:
        assert config.text == client.follow_config("app.txt").text == "a"
    assert await client.delete_config("app.txt")


@pytest.mark.parametrize("variables", [POD, ANNOTATED])
async def test_an_explicit_public_stays_public(start, enter, variables):
    enter(variables)
    registry = await start(kubernetes_namespaces=OWN)
    registry.core.complete_initial_sync()
    client = await registry.client(http_port=registry.server.http_port)
    async with client.register(ORDERS, Entry(namespace="public", service="orders", ip="127.0.0.1", port=2)):
        orders = await client.subscribe("orders", namespace="public")
        assert [instance.port for instance in orders.instances] == [2]
        # A name that the SDK returns is as explicit as a literal.
        assert await client.subscribe("orders", namespace=orders.service.namespace) is orders
    await client.publish_config("app.txt", "a", namespace="public")
    async with client.config("app.txt", namespace="public") as public, client.config("app.txt") as own:
        assert (public.text, own.text) == ("a", None)


async def test_changes_wait_in_order_until_the_registry_names_the_namespace(start, enter):
    enter(POD)
    registry = await start(kubernetes_namespaces=OWN)
    removed = Entry(service="orders", ip="127.0.0.1", port=2)
    async with Client(registry.address) as client:
        client.put(ORDERS, removed)
        client.remove(removed.ref)
        client.set_down(ORDERS.ref)
        with pytest.raises(RuntimeError, match="wait_connected"):
            client.follow_config("app.txt")
        await client.confirmed(ORDERS.ref)
        assert (list_ports(registry, "shop"), list_ports(registry, "public")) == ([1], [])
        orders = await client.subscribe("orders")
        await until(lambda: [instance.healthy for instance in orders.view.instances] == [False])


async def test_a_client_keeps_its_namespace_when_the_rules_change(start, enter):
    enter(POD)
    registry = await start(kubernetes_namespaces=OWN)
    client = await registry.client()
    await client.wait_connected()
    vars(registry.core.settings)["namespace_rules"] = NO_NAMESPACE_RULES
    events = []
    client.listen(events.append)
    await registry.server.sessions.close()
    await until(lambda: events and client.connected)
    async with client.register(ORDERS):
        assert list_ports(registry, "shop") == [1]


def test_an_invalid_variable_is_named_in_the_error(enter):
    enter({"ROLLBOOK_NAMESPACE": "a/b"})
    with pytest.raises(Problem, match="ROLLBOOK_NAMESPACE"):
        Client("127.0.0.1")

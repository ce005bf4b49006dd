"""Tests how an application reaches other Rollbook namespaces, using a real registry and sidecar."""

import contextlib

import pytest
from tests.support.registry.fixtures import start, tls
from tests.support.sidecar.proxy_peers import Backend, answer
from tests.support.timeouts import until

from rollbook.model import Entry

__all__ = ["start", "tls"]

HINT = "exists only in another namespace"


@pytest.fixture
async def registry(start):
    registry = await start()
    registry.core.complete_initial_sync()
    return registry


@pytest.fixture
async def serve(registry):
    """Return a function that registers a backend, which responds with its own namespace and service."""
    client = await registry.client()
    async with contextlib.AsyncExitStack() as stack:

        async def serve(namespace, service="orders", **fields):
            backend = await stack.enter_async_context(Backend(answer(f"{namespace}/{service}".encode())))
            entry = Entry(namespace=namespace, service=service, ip="127.0.0.1", port=backend.port, **fields)
            client.put(entry)
            await until(lambda: registry.catalog.get_service(entry.ref.service_key))
            return backend

        yield serve


@pytest.fixture
async def caller(run, registry):
    async with run(registry.address, namespace="staging") as caller:
        yield caller


async def read_errors(caller, service="orders", group="DEFAULT_GROUP"):
    """Return the error messages of a pick and of a proxied call."""
    paths = f"/services/{service}/pick?group={group}", f"/proxy/{group}@@{service}/"
    problems = [(await caller.get(path))[1] for path in paths]
    assert [problem["code"] for problem in problems] == ["no_instance"] * 2
    return [problem["detail"] for problem in problems]


async def test_a_prefix_selects_the_namespace(registry, serve, caller):
    for prefix, namespace in (("", "staging"), ("/namespaces/shop", "shop")):
        backend = await serve(namespace)
        await registry.request("PUT", f"/configs/app.txt?namespace={namespace}", data=namespace.encode())
        _, listed = await caller.get(f"{prefix}/services/orders")
        assert [instance["port"] for instance in listed["instances"]] == [backend.port]
        assert (await caller.get(f"{prefix}/services/orders/pick"))[1]["port"] == backend.port
        assert (await caller.get(f"{prefix}/configs/app.txt"))[1] == namespace
        assert (await caller.get(f"{prefix}/proxy/orders/items?a=1"))[1] == f"{namespace}/orders"
        assert backend.heads[-1].startswith(b"GET /items?a=1 ")


async def test_names_that_resemble_a_namespace_keep_their_meaning(serve, caller):
    await serve("shop")
    for service, path in (("orders.shop", ""), ("shop", "orders"), ("namespaces", "shop/proxy/orders/")):
        backend = await serve("staging", service)
        assert (await caller.get(f"/proxy/{service}/{path}"))[1] == f"staging/{service}"
        assert (await caller.get(f"/services/{service}/pick"))[1]["port"] == backend.port


@pytest.mark.parametrize(
    "path",
    [
        "/namespaces/a.b/services/orders",
        "/namespaces/*/services/orders",
        "/namespaces/a.b/proxy/orders/",
        "/namespaces/shop/services/orders?namespace=bank",
    ],
)
async def test_an_invalid_or_ambiguous_namespace_is_rejected(caller, path):
    assert (await caller.get(path))[0].status == 400


@pytest.mark.parametrize("group", ["DEFAULT_GROUP", "blue"])
async def test_the_error_for_a_service_in_another_namespace_shows_a_working_path(serve, caller, group):
    backend = await serve("shop", group=group)
    pick, proxied = await read_errors(caller, group=group)
    assert HINT in pick
    assert HINT in proxied
    assert (await caller.get(pick.split()[-1]))[1]["port"] == backend.port
    assert (await caller.get(proxied.split()[-1]))[1] == "shop/orders"


async def test_no_other_namespace_is_suggested_for_an_unknown_or_unavailable_service(serve, caller):
    await serve("shop")
    await serve("staging", enabled=False)
    await serve("shop", "stock", group="blue")
    for service in ("orders", "stock", "unknown"):
        assert HINT not in "".join(await read_errors(caller, service))


async def test_no_other_namespace_is_suggested_for_a_service_that_lost_its_instances(registry, serve, caller):
    await serve("shop")
    path = "/services/orders/instances"
    await registry.request("POST", f"{path}?namespace=staging", json={"ip": "127.0.0.1", "port": 1})
    assert (await registry.request("DELETE", f"{path}/127.0.0.1:1?namespace=staging"))[0] < 300
    assert HINT not in "".join(await read_errors(caller))

"""Tests for the HTTP endpoints for search, history, diffs, rollbacks and gray releases."""

import pytest

from rollbook.model.configs import compute_md5
from rollbook_common.net.http_fast_path import FastPathHead, FastPathRequest
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT

APP = "/configs/app.yaml"


async def put(registry, text, path=APP):
    status, body, _ = await registry.request("PUT", path, data=text)
    assert status in {200, 201}, body
    return body


async def get(registry, path, **headers):
    status, body, _ = await registry.exchange("GET", path, headers=headers)
    return status, body


async def names(registry, query):
    _, body, _ = await registry.request("GET", f"/configs?{query}")
    return [config["data_id"] for config in body["configs"]]


async def test_configurations_can_be_searched_by_metadata_and_content(registry):
    await put(registry, b"password: a", "/configs/orders.yaml?tags=x,y&app=orders")
    await put(registry, b"url: b", "/configs/stock-orders.properties?tags=y")
    await put(registry, b"[a]", "/configs/stock.toml?namespace=test&group=g")
    for query, found in {
        "": ["orders.yaml", "stock-orders.properties", "stock.toml"],
        "namespace=public": ["orders.yaml", "stock-orders.properties"],
        "group=g*": ["stock.toml"],
        "search=orders": ["orders.yaml", "stock-orders.properties"],
        "search=orders*": ["orders.yaml"],
        "type=toml,yaml": ["orders.yaml", "stock.toml"],
        "tags=x,y": ["orders.yaml"],
        "app=orders": ["orders.yaml"],
        "text=pass": ["orders.yaml"],
        "source=configmap": [],
    }.items():
        assert await names(registry, query) == found, query


async def test_long_lists_are_paginated(registry):
    for n in range(5):
        await put(registry, b"1", f"/configs/{n}")
    found, after = [], ""
    while True:
        _, page, _ = await registry.request("GET", f"/configs?size=2&after={after}")
        assert page["total"] == 5
        found += [config["data_id"] for config in page["configs"]]
        if not (after := page["next"]):
            break
    assert found == list("01234")


async def test_each_version_can_be_read_compared_and_restored(registry):
    await put(registry, b"a: 1\nb: 2\n", f"{APP}?description=first")
    await put(registry, b"a: 1\nb: 3\n", f"{APP}?description=second")
    assert (await registry.exchange("DELETE", APP))[0] == 204
    assert (await get(registry, APP))[0] == 404
    _, body, _ = await registry.request("GET", f"{APP}/history")
    assert [(v["version"], v["size"], v["description"]) for v in body["versions"]] == [
        (3, 0, ""),
        (2, 10, "second"),
        (1, 10, "first"),
    ]
    assert await get(registry, f"{APP}/history/1") == (200, b"a: 1\nb: 2\n")
    assert (await get(registry, f"{APP}/history/3"))[0] == 404
    status, restored, _ = await registry.request("POST", f"{APP}/rollback")
    assert (status, restored["version"], restored["description"]) == (200, 4, "second")
    _, restored, headers = await registry.request("POST", f"{APP}/rollback?version=1")
    assert (restored["description"], headers["ETag"]) == ("first", f'"{restored["md5"]}"')
    assert await get(registry, APP) == (200, b"a: 1\nb: 2\n")
    expected = (
        "--- public/DEFAULT_GROUP/app.yaml\tversion 4\n+++ public/DEFAULT_GROUP/app.yaml\tversion 5\n"
        "@@ -1,2 +1,2 @@\n a: 1\n-b: 3\n+b: 2\n"
    )
    assert await get(registry, f"{APP}/diff") == (200, expected.encode())
    assert await get(registry, f"{APP}/diff?from=1&to=5") == (200, b"")
    problem = await registry.problem("POST", f"{APP}/rollback?version=1", headers={"If-Match": '"0"'})
    assert problem["code"] == "precondition_failed"


async def test_namespaces_can_be_compared(registry):
    await put(registry, b"url: test\n", f"{APP}?namespace=test")
    await put(registry, b"url: live\n")
    _, text = await get(registry, f"{APP}/diff?from_namespace=test")
    assert text.decode().splitlines()[3:] == ["-url: test", "+url: live"]
    assert (await get(registry, f"{APP}/diff"))[0] == 404, "there is no previous version"


async def test_gray_release_is_served_only_to_matching_clients(registry):
    await put(registry, b"formal")
    shown = await put(registry, b"beta", f"{APP}/gray/beta?ips=10.0.0.7")
    assert (shown["gray"], shown["ips"], shown["version"]["size"]) == ("beta", ["10.0.0.7"], 4)
    assert (await get(registry, APP))[1] == b"formal"
    status, body, _ = await registry.request("PATCH", f"{APP}/gray/beta?ips=127.0.0.1,10.0.0.7")
    assert (status, body["ips"]) == (200, ["127.0.0.1", "10.0.0.7"])
    assert (await get(registry, APP))[1] == b"beta"
    assert (await registry.exchange("GET", APP))[2]["Config-Gray"] == "beta"
    assert await get(registry, f"{APP}/gray/formal") == (200, b"formal"), "editors need the formal version"
    await put(registry, b"blue", f"{APP}/gray/tag_blue")
    _, body, _ = await registry.request("GET", f"{APP}/gray")
    assert [version["gray"] for version in body["gray"]] == ["beta", "tag_blue"]
    assert await get(registry, f"{APP}/gray/beta") == (200, b"beta")
    assert b"-formal" in (await get(registry, f"{APP}/diff?to=beta"))[1]
    status, body, _ = await registry.request("POST", f"{APP}/gray/beta/promote")
    assert (status, body["md5"]) == (200, compute_md5(b"beta"))
    assert (await get(registry, f"{APP}/gray/beta"))[0] == 404
    assert (await get(registry, f"{APP}?tag=blue"))[1] == b"blue"
    assert (await registry.exchange("DELETE", f"{APP}/gray/tag_blue"))[0] == 204
    assert (await get(registry, f"{APP}?tag=blue"))[1] == b"beta"


async def test_gray_rules_normalize_ipv4_mapped_addresses(registry):
    await put(registry, b"formal")
    await put(registry, b"beta", f"{APP}/gray/beta?ips=::ffff:10.0.0.7")
    route = next(r for r in registry.server.routes() if r.operation_id == "config")
    values = route.parse_parameters({"dataId": "app.yaml"}, [])
    for peer, text in (("::ffff:10.0.0.7", b"beta"), ("10.0.0.7", b"beta"), ("10.0.0.8", b"formal")):
        request = FastPathRequest(b"", FastPathHead(0), b"", 0, peer)
        assert route.make_fast_path_handler(values)(request, UNRESTRICTED_CLIENT).body == text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path", "field"),
    [
        ("PUT", "/gray/beta", "ips"),
        ("PUT", "/gray/beta?ips=10.0.0", "ips"),
        ("PUT", "/gray/tag_blue?ips=10.0.0.1", "ips"),
        ("PUT", "/gray/formal", "gray"),
        ("GET", "/history/0", "version"),
        ("GET", "/diff?to=x", "to"),
        ("PATCH", "/gray/beta?ips=10.0.0.1", "gray"),
    ],
)
async def test_invalid_input_error_identifies_the_field(registry, method, path, field):
    await put(registry, b"1")
    assert (await registry.problem(method, APP + path, data=b"1"))["field"] == field

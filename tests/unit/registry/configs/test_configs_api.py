"""Tests for the configuration HTTP API: reads, writes, conditional requests and long polling."""

import asyncio
import random
import re

import aiohttp
import pytest
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook.model.configs import compute_md5
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.configs.core.write_validation import MAX_WRITES

APP = "/configs/app.yaml"


def etag(text):
    return f'"{compute_md5(text)}"'


async def publish(registry, text=b"a: 1\n", path=APP, status=(200, 201), **headers):
    found, body, _ = await registry.request("PUT", path, data=text, headers=headers)
    assert found in status, body
    return body


@pytest.mark.parametrize(
    "text",
    [
        b"a: 1\r\nb: 2\r\n\r\n  ",
        "\ufeffa: 1".encode(),
        "\U0001f600 e\u0301 \u2028 \x01\x00 end".encode(),
        b'{"a":1}',
    ],
)
async def test_content_is_returned_byte_for_byte(registry, text):
    stored = await publish(registry, text, status=(201,))
    assert (stored["version"], stored["md5"], stored["size"]) == (1, compute_md5(text), len(text))
    for headers in ({}, {"Connection": "close"}):  # first the fast path, then aiohttp
        status, body, found = await registry.exchange("GET", APP, headers=headers)
        assert (status, body) == (200, text)
        assert found["ETag"] == etag(text)
        assert (found["Config-Type"], found["Config-Version"]) == ("yaml", "1")
        assert found["Content-Type"] == "text/plain; charset=utf-8"


@pytest.mark.parametrize("text", [b"a: 1", b" \r\n", "\xe4".encode("latin-1")])
async def test_fast_path_and_aiohttp_return_the_same_publish_response(registry, text):
    """Requests with ``Connection: close`` bypass the fast path and are handled by aiohttp."""
    answers = []
    for path, headers in (("/configs/one.yaml", {}), ("/configs/two.yaml", {"Connection": "close"})):
        for _ in range(2):
            status, body, found = await registry.exchange("PUT", path, data=text, headers=headers)
            body = re.sub(rb'"(data_id|created_at|changed_at)":[^,]+,', b"", body)
            shown = {name: found.get(name) for name in ("ETag", "Content-Type", "Retry-After")}
            answers.append((status, body, shown))
    assert answers[:2] == answers[2:]
    assert [status for status, *_ in answers[:2]] == ([201, 200] if text == b"a: 1" else [400, 400])


@pytest.mark.slow
async def test_content_size_limit_is_exact(registry):
    text = bytes(random.Random(1).choices(range(33, 127), k=MAX_CONFIG_BYTES))
    await publish(registry, text)
    assert (await registry.exchange("GET", APP))[1] == text

    async def unsent():
        yield b"x"
        await asyncio.get_running_loop().create_future()

    # The request is rejected based on Content-Length, without waiting for the body.
    headers = {"Content-Length": str(MAX_CONFIG_BYTES + 1)}
    problem = await registry.problem("PUT", APP, data=unsent(), headers=headers)
    assert (problem["code"], problem["accepted"]) == ("too_large", f"at most {MAX_CONFIG_BYTES} bytes")

    async def without_length():
        yield text
        yield b"x"

    assert await registry.problem("PUT", APP, data=without_length()) == problem


@pytest.mark.slow
async def test_json_escapes_do_not_count_toward_the_size_limit(registry):
    write = {"data_id": "app.yaml", "text": 'a: "\n' * (MAX_CONFIG_BYTES // 5)}
    assert (await registry.request("POST", "/configs", json={"configs": [write]}))[0] == 200
    write["text"] *= 4
    problem = await registry.problem("POST", "/configs", json={"configs": [write]})
    assert (problem["code"], problem["field"]) == ("too_large", "configs[0].content")


async def test_metadata_from_query_parameters_is_preserved_across_updates(registry):
    query = "?description=of%20orders&tags=a,%20b&app=orders&type=json&namespace=test&group=g"
    await publish(registry, b"{}", APP + query, **{"Encrypted-Data-Key": "c2VjcmV0"})
    stored = await publish(registry, b"{ }", f"{APP}?namespace=test&group=g", status=(200,))
    assert (stored["namespace"], stored["group"], stored["data_id"]) == ("test", "g", "app.yaml")
    assert (stored["description"], stored["tags"], stored["app"]) == ("of orders", ["a", "b"], "orders")
    _, _, headers = await registry.exchange("GET", f"{APP}?namespace=test&group=g")
    assert (headers["Content-Type"], headers["Config-Type"]) == ("application/json", "json")
    assert "Encrypted-Data-Key" not in headers, "the key belonged to the previous content"
    assert (await registry.problem("GET", APP))["code"] == "not_found"


@pytest.mark.parametrize("key", ["a b", "a\u00e4"])
async def test_encrypted_data_key_must_be_safe_in_a_header(registry, key):
    problem = await registry.problem("PUT", APP, data=b"x", headers={"Encrypted-Data-Key": key})
    assert problem["field"] == "encrypted_data_key"


async def test_conditional_write_with_a_stale_etag_is_rejected(registry):
    first, second = b"a: 1", b"a: 2"
    await publish(registry, first, **{"If-None-Match": "*"})
    assert (await registry.problem("PUT", APP, data=second, headers={"If-None-Match": "*"}))["status"] == 412
    await publish(registry, second, **{"If-Match": etag(first)})
    for method in ("PUT", "DELETE"):
        problem = await registry.problem(method, APP, data=b"3", headers={"If-Match": etag(first)})
        assert (problem["code"], problem["accepted"]) == ("precondition_failed", etag(second))
    # Compressing proxies make ETags weak, and handwritten ETags may be unquoted or uppercase.
    for match in (f"W/{etag(second)}", compute_md5(second), "*", f'"0", {etag(second).upper()}'):
        await publish(registry, second, **{"If-Match": match})
    assert (await registry.exchange("DELETE", APP, headers={"If-Match": etag(second)}))[0] == 204
    assert (await registry.problem("PUT", APP, data=b"3", headers={"If-Match": "*"}))["status"] == 412
    assert (await registry.problem("DELETE", APP))["code"] == "not_found"


async def test_up_to_date_client_receives_304(registry):
    await publish(registry, b"1")
    for headers, query in (({"If-None-Match": etag(b"1")}, ""), ({}, f"?md5={compute_md5(b'1')}")):
        for more in ({}, {"Connection": "close"}):
            status, body, found = await registry.exchange("GET", APP + query, headers=headers | more)
            assert (status, body, found["ETag"]) == (304, b"", etag(b"1"))


async def test_long_poll_returns_when_the_content_changes(registry):
    subscriptions = registry.server.configs.subscriptions
    created = asyncio.create_task(registry.exchange("GET", f"{APP}?wait=30&md5="))
    await until(lambda: subscriptions.count == 1)
    await publish(registry, b"1")
    assert (await created)[:2] == (200, b"1")
    assert (await registry.exchange("GET", f"{APP}?wait=30"))[1] == b"1"
    changed = asyncio.create_task(
        registry.exchange("GET", f"{APP}?wait=30", headers={"If-None-Match": etag(b"1")})
    )
    await until(lambda: subscriptions.count == 1)
    await publish(registry, b"1", f"{APP}?description=new")  # a metadata change must not wake the poll
    await publish(registry, b"2")
    assert (await changed)[1] == b"2"
    assert (await registry.exchange("GET", f"{APP}?wait=10ms&md5={compute_md5(b'2')}"))[0] == 304
    deleted = asyncio.create_task(registry.exchange("GET", f"{APP}?wait=30&md5={compute_md5(b'2')}"))
    await until(lambda: subscriptions.count == 1)
    await registry.exchange("DELETE", APP)
    assert (await deleted)[0] == 404
    assert subscriptions.count == 0


async def test_long_polls_are_limited(start):
    registry = await start(max_long_polls=1)
    first = asyncio.create_task(registry.exchange("GET", f"{APP}?wait=30"))
    await until(lambda: registry.server.long_polls.count == 1)
    assert (await registry.problem("GET", f"{APP}?wait=1"))["code"] == "limit_reached"
    await publish(registry)
    assert (await first)[0] == 200
    assert registry.server.configs.subscriptions.count == 0


async def test_reads_use_the_fast_path(registry, connect):
    await publish(registry, b"1")
    raw = await connect(registry.server.http_port)
    await raw.say(b"GET /configs/app.yaml HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert (await raw.answer())[:2] == (200, b"1")
    assert any(c.aiohttp_protocol is None for c in registry.server.connection_monitor.limiter)


async def test_form_upload_is_rejected_with_a_curl_hint(registry):
    headers = {"Content-Type": "multipart/form-data; boundary=x"}
    problem = await registry.problem("PUT", APP, data=b"--x", headers=headers)
    assert "curl -T" in problem["accepted"]


async def test_managed_configuration_is_read_only_unless_force_deleted(registry, start):
    source = {"Rollbook-Source": "configmap shop/orders"}
    stored = await publish(registry, b"1", **source)
    assert stored["source"] == "configmap shop/orders"
    assert (await registry.problem("PUT", APP, data=b"2"))["code"] == "forbidden"
    await publish(registry, b"2", **source)
    assert (await registry.problem("DELETE", APP))["code"] == "forbidden"
    assert (await registry.exchange("DELETE", f"{APP}?force=true"))[0] == 204
    await publish(registry, b"3")


async def test_unsynced_registry_returns_503(registry, monkeypatch):
    async def not_current():
        return False

    monkeypatch.setattr(registry.server.configs, "confirm_current", not_current)
    monkeypatch.setattr(type(registry.server.configs), "needs_confirmation", True)
    assert (await registry.problem("GET", APP))["code"] == "store_unavailable"


async def test_configurations_can_be_disabled(start):
    registry = await start()
    await publish(registry, b"1")
    registry.server.configs.enabled = False
    for method in ("GET", "PUT", "DELETE"):
        assert (await registry.problem(method, APP, data=b"1"))["code"] == "not_supported"


async def test_batch_write_is_atomic(registry):
    await publish(registry, b"old", "/configs/old.yaml")
    notified = []
    registry.server.configs.subscriptions.notify_changes = lambda keys, **_: notified.append(len(keys))
    writes = [
        {"data_id": "a.yaml", "text": "a: 1", "md5": ""},
        {"data_id": "b.json", "text": "{}", "description": "b"},
        {"data_id": "old.yaml"},
    ]
    status, body, _ = await registry.request("POST", "/configs", json={"configs": writes})
    assert status == 200, body
    assert [(c["data_id"], c["type"], c["description"]) for c in body["configs"]] == [
        ("a.yaml", "yaml", ""),
        ("b.json", "json", "b"),
    ]
    assert notified == [3]
    assert (await registry.exchange("GET", "/configs/old.yaml"))[0] == 404
    writes = [{"data_id": "b.json", "text": "[]"}, {"data_id": "a.yaml", "text": "a: 2", "md5": ""}]
    problem = await registry.problem("POST", "/configs", json={"configs": writes})
    assert (problem["code"], problem["field"]) == ("precondition_failed", "configs[1].md5")
    assert (await registry.exchange("GET", "/configs/b.json"))[1] == b"{}", "a failed batch writes nothing"


@pytest.mark.parametrize(
    "writes",
    [[], [{"data_id": "a", "text": " "}], [{"data_id": "a", "text": "1"}] * 2, [{"data_id": "a b"}]],
)
async def test_invalid_batches_are_rejected(registry, writes):
    assert (await registry.problem("POST", "/configs", json={"configs": writes}))["code"] == "bad_value"


async def test_batch_size_limit_is_exact(registry):
    for text in ("x" * 20_000, "y" * 20_000):
        writes = [{"data_id": f"{n}.txt", "text": text} for n in range(MAX_WRITES)]
        assert (await registry.request("POST", "/configs", json={"configs": writes}))[0] == 200
    writes.append({"data_id": "more", "text": "1"})
    assert (await registry.problem("POST", "/configs", json={"configs": writes}))["field"] == "configs"


async def test_long_polls_return_304_on_shutdown(tmp_path):
    async with aiohttp.ClientSession() as http:
        settings = RegistrySettings(data_dir=tmp_path, http_port=0, session_port=0, auth="none", nacos=False)
        async with RegistryServer(settings) as server:
            url = f"http://127.0.0.1:{server.http_port}{APP}"
            await http.put(url, data=b"1")
            poll = asyncio.create_task(http.get(f"{url}?wait=60&md5={compute_md5(b'1')}"))
            await until(lambda: server.long_polls.count == 1)
        assert (await poll).status == 304


async def test_store_outage_serves_known_content_and_fails_uncertain_reads(registry, monkeypatch):
    await publish(registry, b"1")
    center = registry.server.configs

    async def not_current():
        return False

    async def refuse():
        raise Problem("store_unavailable", "the store is away")

    monkeypatch.setattr(center, "confirm_current", not_current)
    monkeypatch.setattr(type(center), "needs_confirmation", True)
    monkeypatch.setattr(center._record_service, "require_current", refuse)
    assert (await registry.exchange("GET", f"{APP}/history"))[0] == 200
    for path in ("history", "history/1", "diff", "gray", "gray/formal"):
        assert (await registry.problem("GET", f"/configs/none/{path}"))["code"] == "store_unavailable"
    assert (await registry.exchange("GET", APP))[:2] == (200, b"1"), "the last known content is served"
    assert (await registry.exchange("GET", APP, headers={"If-None-Match": etag(b"1")}))[0] == 304
    # The client's content may be newer than the registry's.
    for path in (f"{APP}?md5={compute_md5(b'2')}", f"{APP}?md5={compute_md5(b'2')}&wait=10ms"):
        assert (await registry.problem("GET", path))["code"] == "store_unavailable"

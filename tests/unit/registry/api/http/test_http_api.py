"""Tests for the native HTTP API and its error responses, over real sockets."""

import asyncio

import aiohttp
import msgspec
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.registry.tables import for_each
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.limits import MAX_BODY_BYTES
from rollbook_common.net.browser_origin import check_browser_origin
from rollbook_registry.naming.model.leases import http_lease_id

OPENMETRICS = "application/openmetrics-text"

INSTANCES = "/services/orders/instances"
KEY = "10.0.0.1:8080:DEFAULT"
BODY = {"ip": "10.0.0.1", "port": 8080}


async def test_registration_returns_the_instance_and_its_term(registry):
    status, body, _ = await registry.request(
        "POST", f"{INSTANCES}?namespace=n&group=g", json={**BODY, "weight": 2, "metadata": {"v": "1"}}
    )
    assert status == 201
    assert body["term"] == 1
    instance = body["instance"]
    assert (instance["key"], instance["weight"], instance["metadata"]) == (KEY, 2.0, {"v": "1"})
    assert instance["healthy"] is True
    _, again, _ = await registry.request("POST", f"{INSTANCES}?namespace=n&group=g", json=BODY)
    assert (again["term"], again["instance"]["weight"]) == (2, 1.0)
    _, listed, _ = await registry.request("GET", "/services/orders?namespace=n&group=g")
    assert [i["key"] for i in listed["instances"]] == [KEY]
    assert (await registry.request("GET", "/services/orders"))[1]["instances"] == []


async def test_services_are_listed_in_pages_with_counts(registry):
    speaker = await registry.open_raw_session()
    await speaker.attach()
    entries = [an_entry(n, service=f"s{n}") for n in range(1, 6)]
    await speaker.register(*entries, an_entry(9, service="s1", alive=False), an_entry(service="x", group="g"))
    _, page, _ = await registry.request("GET", "/services?size=2&page=2&group=DEFAULT_GROUP")
    assert (page["total"], page["page"], page["size"]) == (5, 2, 2)
    assert [s["service"] for s in page["services"]] == ["s3", "s4"]
    _, first, _ = await registry.request("GET", "/services")
    assert first["total"] == 6
    counts = {s["service"]: (s["instances"], s["healthy"]) for s in first["services"]}
    assert counts["s1"] == (2, 1)
    assert (await registry.request("GET", "/services?namespace=other"))[1]["services"] == []


async def test_list_can_be_filtered(registry):
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(
        an_entry(1, cluster="a", metadata={"version": "1"}),
        an_entry(2, cluster="b", alive=False, metadata={"version": "2"}),
        an_entry(3, cluster="c"),
    )
    for query, ports in {
        "": [1, 2, 3],
        "?cluster=a,c": [1, 3],
        "?healthy=true": [1, 3],
        "?healthy=false": [2],
        "?cluster=b&healthy=true": [],
        "?selector=version": [1, 2],
        "?selector=version!=1": [2, 3],
        "?selector=version+in+(1,2)&healthy=true": [1],
        "?selector=version=2&cluster=a": [],
    }.items():
        _, body, _ = await registry.request("GET", f"/services/orders{query}")
        assert [i["port"] for i in body["instances"]] == ports


async def test_unchanged_list_gets_304(registry):
    _, body, headers = await registry.request("GET", "/services/orders")
    assert headers["ETag"] == f'"{body["revision"]}"'
    for etag in (headers["ETag"], f"W/{headers['ETag']}", f'"x", {headers["ETag"]}'):
        status, nothing, again = await registry.request(
            "GET", "/services/orders", headers={"If-None-Match": etag}
        )
        assert (status, nothing, again["ETag"]) == (304, None, headers["ETag"])
    await registry.request("POST", INSTANCES, json=BODY)
    status, body, changed = await registry.request(
        "GET", "/services/orders", headers={"If-None-Match": headers["ETag"]}
    )
    assert (status, len(body["instances"])) == (200, 1)
    assert changed["ETag"] != headers["ETag"]


async def test_revision_changes_when_the_initial_sync_completes(registry):
    _, body, headers = await registry.request("GET", "/services/orders")
    assert body["settled"] is False
    registry.core.subscriptions.end_initial_sync()
    status, body, _ = await registry.request(
        "GET", "/services/orders", headers={"If-None-Match": headers["ETag"]}
    )
    assert (status, body["settled"]) == (200, True)


@pytest.mark.usefixtures("endless_long_polls")
async def test_long_poll_returns_when_the_list_changes(registry):
    _, body, _ = await registry.request("GET", "/services/orders")
    poll = asyncio.create_task(
        registry.request("GET", f"/services/orders?wait=30s&revision={body['revision']}")
    )
    await until(lambda: registry.core.subscriptions._watchers)
    await registry.request("POST", INSTANCES, json=BODY)
    _, changed, _ = await asyncio.wait_for(poll, TIMEOUT)
    assert len(changed["instances"]) == 1
    # A request with an outdated revision or with wait=0 returns immediately.
    assert (await registry.request("GET", "/services/orders?wait=30s&revision=old"))[0] == 200
    assert (await registry.request("GET", "/services/orders?wait=0&revision=old"))[0] == 200
    assert registry.core.subscriptions._watchers == {}


async def test_long_poll_times_out_and_is_cleaned_up(registry):
    _, body, _ = await registry.request("GET", "/services/orders")
    status, again, _ = await registry.request(
        "GET", f"/services/orders?wait=50ms&revision={body['revision']}"
    )
    assert (status, again["revision"]) == (200, body["revision"])
    assert registry.core.subscriptions._watchers == {}


async def test_heartbeat_gets_202(registry):
    _, body, _ = await registry.request("POST", INSTANCES, json=BODY)
    for query in ("", f"?term={body['term']}"):
        status, nothing, _ = await registry.request("PUT", f"{INSTANCES}/{KEY}/beat{query}")
        assert (status, nothing) == (202, None)
    status, _, _ = await registry.request("PUT", f"{INSTANCES}/{KEY}/beat", json={**BODY, "weight": 9})
    assert status == 202
    _, body, _ = await registry.request("GET", "/services/orders")
    assert body["instances"][0]["weight"] == 1.0


async def test_heartbeat_of_an_unknown_instance_gets_404(registry):
    problem = await registry.problem("PUT", f"{INSTANCES}/{KEY}/beat")
    assert (problem["status"], problem["code"]) == (404, "unknown_instance")


async def test_heartbeat_with_a_body_registers_an_unknown_instance(registry):
    deferred = []
    defer_command = registry.core.defer_command
    registry.core.defer_command = deferred.append
    status, _, _ = await registry.request("PUT", f"{INSTANCES}/{KEY}/beat", json={**BODY, "weight": 3})
    assert status == 202
    # The response is sent before the instance is registered.
    assert len(deferred) == 1
    assert registry.catalog.get_service(ORDERS) is None
    defer_command(deferred[0])
    service = await until(lambda: registry.catalog.get_service(ORDERS))
    assert service.instances[KEY].weight == 3.0


async def test_two_deferred_heartbeats_register_once(registry):
    for _ in range(3):
        await registry.request("PUT", f"{INSTANCES}/{KEY}/beat", json=BODY)
    await until(lambda: registry.catalog.get_service(ORDERS))
    assert registry.catalog.get_lease(http_lease_id(a_ref())).term == 1


async def test_late_heartbeat_after_removal_gets_409(registry):
    _, body, _ = await registry.request("POST", INSTANCES, json=BODY)
    assert (await registry.request("DELETE", f"{INSTANCES}/{KEY}"))[0] == 204
    for options in ({}, {"json": BODY}):
        problem = await registry.problem("PUT", f"{INSTANCES}/{KEY}/beat?term={body['term']}", **options)
        assert (problem["status"], problem["code"]) == (409, "lease_ended")
    _, again, _ = await registry.request("POST", INSTANCES, json=BODY)
    assert again["term"] > body["term"]
    problem = await registry.problem("PUT", f"{INSTANCES}/{KEY}/beat?term={body['term']}")
    assert (problem["status"], problem["code"]) == (409, "stale_term")


async def test_terminating_and_fenced_pods_get_410(registry):
    key = f"{KEY}:u"
    await registry.request("POST", INSTANCES, json={**BODY, "owner": "u"})
    registry.core.apply(lambda c, now: c.pod_removal.mark_pods_terminating(["u"], now))
    assert (await registry.request("GET", "/services/orders"))[1]["instances"] == []
    for code in ("pod_terminating", "pod_gone"):
        for method, path, options in (
            ("POST", INSTANCES, {"json": {**BODY, "owner": "u"}}),
            ("PUT", f"{INSTANCES}/{key}/beat", {}),
            ("PUT", f"{INSTANCES}/{key}/beat", {"json": {**BODY, "owner": "u"}}),
        ):
            problem = await registry.problem(method, path, **options)
            assert (problem["status"], problem["code"]) == (410, code)
        registry.core.apply(lambda c, now: c.pod_removal.fence_pods([protocol.GonePod(uid="u")], now))


async def test_patch_updates_only_the_given_fields(registry):
    _, body, _ = await registry.request("POST", INSTANCES, json={**BODY, "metadata": {"a": "1"}})
    status, changed, _ = await registry.request("PATCH", f"{INSTANCES}/{KEY}", json={"weight": 5})
    assert (status, changed["term"]) == (200, body["term"])
    assert (changed["instance"]["weight"], changed["instance"]["metadata"]) == (5.0, {"a": "1"})
    _, changed, _ = await registry.request(
        "PATCH", f"{INSTANCES}/{KEY}", json={"enabled": False, "metadata": {}}
    )
    assert (changed["instance"]["weight"], changed["instance"]["enabled"]) == (5.0, False)
    assert changed["instance"]["metadata"] == {}
    # The update does not change the term, so the client's heartbeats remain valid.
    assert (await registry.request("PUT", f"{INSTANCES}/{KEY}/beat?term={body['term']}"))[0] == 202


async def test_instances_of_sessions_are_not_changed_over_http(registry):
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(an_entry())
    problem = await registry.problem("PATCH", f"{INSTANCES}/{KEY}", json={"weight": 5})
    assert problem["code"] == "unknown_instance"


async def test_second_deregistration_gets_404(registry):
    await registry.request("POST", INSTANCES, json=BODY)
    status, nothing, _ = await registry.request("DELETE", f"{INSTANCES}/10.0.0.1:8080")
    assert (status, nothing) == (204, None)
    problem = await registry.problem("DELETE", f"{INSTANCES}/{KEY}")
    assert (problem["status"], problem["code"]) == (404, "unknown_instance")


async def test_ipv6_instance_is_supported(registry):
    _, body, _ = await registry.request("POST", INSTANCES, json={"ip": "2001:DB8::1", "port": 80})
    key = body["instance"]["key"]
    assert key == "[2001:db8::1]:80:DEFAULT"
    assert (await registry.request("PUT", f"{INSTANCES}/{key}/beat"))[0] == 202
    assert (await registry.request("PUT", f"{INSTANCES}/[2001:0DB8::1]:80/beat"))[0] == 202
    assert (await registry.request("DELETE", f"{INSTANCES}/{key}"))[0] == 204


async def test_each_publisher_gets_its_own_instance(registry):
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(an_entry(weight=7.0))
    _, body, _ = await registry.request("POST", INSTANCES, json=BODY)
    assert body["instance"]["weight"] == 1.0
    key = body["instance"]["key"]
    assert key.startswith(f"{KEY}~")
    assert (await registry.request("PUT", f"{INSTANCES}/{key}/beat"))[0] == 202


async def test_pod_instance_unknown_to_the_operator_is_rejected(registry):
    operator = await registry.open_raw_session()
    await operator.attach(kind="operator")
    await operator.register(an_entry(owner="u", cluster="eu-1"))
    for query in ("", "?dry_run=true"):
        unlisted = {**BODY, "port": 81, "owner": "u"}
        problem = await registry.problem("POST", INSTANCES + query, json=unlisted)
        assert problem["code"] == "forbidden"
    assert registry.catalog.get_lease(http_lease_id(a_ref(port=81, owner="u"))) is None
    # The cluster that the operator registered takes precedence over the one in the request.
    status, body, _ = await registry.request("POST", INSTANCES, json={**BODY, "owner": "u"})
    assert (status, body["instance"]["cluster"]) == (201, "eu-1")


# --- bad input ------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_errors_name_invalid_parameters(registry):
    for method, path, field in (
        ("GET", "/services?namspace=x", "query"),
        ("GET", "/services?page=0", "page"),
        ("GET", "/services?page=x", "page"),
        ("GET", "/services?page=0000000000001234567", "page"),
        ("GET", "/services?size=1001", "size"),
        ("GET", f"/services?size={'1' * 5000}", "size"),
        ("GET", "/services?size=1&size=2", "size"),
        ("GET", "/services?namespace=a%20b", "namespace"),
        ("GET", "/services/a%20b", "service"),
        ("GET", "/services/a@@b", "service"),
        ("GET", "/services/orders?group=", "group"),
        ("GET", "/services/orders?healthy=perhaps", "healthy"),
        ("GET", "/services/orders?cluster=a,,b", "cluster"),
        ("GET", "/services/orders?selector=a%20b", "selector"),
        ("GET", f"/services/orders?selector={'a' * 1025}", "selector"),
        ("GET", "/services/orders?slector=a", "query"),
        ("GET", "/services/orders?wait=soon&revision=x", "wait"),
        ("GET", "/services/orders?wait=61s&revision=x", "wait"),
        ("GET", "/services/orders?wait=1s", "revision"),
        ("PUT", f"{INSTANCES}/nonsense/beat", "key"),
        ("PUT", f"{INSTANCES}/10.0.0.1:65536/beat", "key"),
        ("PUT", f"{INSTANCES}/{KEY}/beat?term=-1", "term"),
        ("PUT", f"{INSTANCES}/{KEY}/beat?term={2**53 + 1}", "term"),
        ("PUT", f"{INSTANCES}/{KEY}/beat?term={'9' * 5000}", "term"),
        ("DELETE", f"{INSTANCES}/nonsense", "key"),
        ("PATCH", f"{INSTANCES}/nonsense", "key"),
        ("POST", f"{INSTANCES}?cluster=a", "query"),
        ("POST", f"{INSTANCES}?namespace=a@b", "namespace"),
    ):
        problem = await registry.problem(method, path, json=BODY if method in {"POST", "PATCH"} else None)
        assert (problem["status"], problem["code"], problem["field"]) == (400, "bad_value", field), path
        assert problem["accepted"]


async def test_query_values_accept_the_same_formats_as_settings(registry):
    for query in ("healthy=True", "healthy=yes", "healthy=1", "wait=0m%2010ms&revision=x"):
        assert (await registry.request("GET", f"/services/orders?{query}"))[0] == 200, query
    assert (await registry.request("GET", "/services?size=1,000"))[0] == 200
    problem = await registry.problem("GET", "/services/orders?wait=soon&revision=x")
    assert problem["detail"] == (
        "invalid wait 'soon': must be a duration such as 500ms, 15s, 1m30s, 2h or 1d, but no longer than 60s"
    )


async def test_body_may_begin_with_a_byte_order_mark(registry):
    data = b"\xef\xbb\xbf" + msgspec.json.encode(BODY)
    assert (await registry.request("POST", INSTANCES, data=data))[0] == 201


@pytest.mark.slow
@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH"])
async def test_invalid_body_registers_nothing(registry, method):
    path = {"POST": INSTANCES, "PUT": f"{INSTANCES}/{KEY}/beat", "PATCH": f"{INSTANCES}/{KEY}"}[method]
    if method == "PATCH":
        await registry.request("POST", INSTANCES, json=BODY)
    for body, field in (
        (b"{", "body"),
        (b"\xff\xfe", "body"),
        (b'{"metadata":{"a":"\xff"}}', "body"),
        (b"[]", "body"),
        (b"null", "body"),
        (b'{"weight":"heavy","ip":"10.0.0.1","port":8080}', "weight"),
        (b'{"enabled":1,"ip":"10.0.0.1","port":8080}', "enabled"),
        (b'{"metadata":{"a":1},"ip":"10.0.0.1","port":8080}', "metadata[...]"),
        (b'{"wieght":1,"ip":"10.0.0.1","port":8080}', "wieght"),
        (b'{"weight":-1,"ip":"10.0.0.1","port":8080}', "weight"),
        (b'{"weight":1e999,"ip":"10.0.0.1","port":8080}', "weight"),
        (b'{"metadata":' + b'{"a":' * 5000 + b"1" + b"}" * 5000 + b"}", "metadata[...]"),
    ):
        data = body.replace(b',"ip":"10.0.0.1","port":8080', b"") if method == "PATCH" else body
        problem = await registry.problem(method, path, data=data)
        assert (problem["status"], problem["code"], problem["field"]) == (400, "bad_value", field), data
        service = registry.catalog.get_service(ORDERS)
        if method == "PATCH":
            assert service.instances[KEY].weight == 1.0
        else:
            assert service is None


@pytest.mark.slow
@for_each(
    ("change", "field"),
    [
        ({"ip": None}, "ip"),
        ({"ip": "10.0.0.256"}, "ip"),
        ({"port": 0}, "port"),
        ({"port": 8080.5}, "port"),
        ({"port": True}, "port"),
        ({"cluster": "a b"}, "cluster"),
        ({"owner": "a:b"}, "owner"),
        ({"ephemeral": None}, "ephemeral"),
        ({"check": {"type": "tcp"}}, "check"),
        ({"ephemeral": False, "owner": "u"}, "owner"),
        ({"ephemeral": False, "check": {"type": "tcp", "timeout": 9.0}}, "check.timeout"),
        ({"ready": True}, "ready"),
        ({"service": "x"}, "service"),
        ({"metadata": {"preserved.heart.beat.timeout": "soon"}}, "metadata.preserved.heart.beat.timeout"),
    ],
)
async def test_errors_name_the_invalid_field_of_an_instance(registry, change, field):
    problem = await registry.problem("POST", INSTANCES, json={**BODY, **change})
    assert (problem["status"], problem["field"]) == (400, field)
    assert registry.catalog.lease_count == 0


async def test_errors_name_missing_fields_and_bodies(registry):
    assert (await registry.problem("POST", INSTANCES, json={"ip": "10.0.0.1"}))["field"] == "port"
    assert (await registry.problem("POST", INSTANCES))["field"] == "body"
    await registry.request("POST", INSTANCES, json=BODY)
    assert (await registry.problem("PATCH", f"{INSTANCES}/{KEY}"))["field"] == "body"


async def test_heartbeat_body_must_match_its_url(registry):
    problem = await registry.problem("PUT", f"{INSTANCES}/{KEY}/beat", json={**BODY, "port": 81})
    assert (problem["status"], problem["field"]) == (400, "body")
    assert registry.catalog.lease_count == 0


async def test_too_large_body_gets_413(registry):
    problem = await registry.problem("POST", INSTANCES, data=b" " * (MAX_BODY_BYTES + 1))
    assert (problem["status"], problem["code"]) == (413, "too_large")


@for_each("path", ["/", "/service", "/services/orders/instances/x/y/z", "/session/x"])
async def test_unknown_path_gets_404(registry, path):
    problem = await registry.problem("GET", path)
    assert (problem["status"], problem["code"]) == (404, "not_found")
    assert path in problem["detail"]


@for_each(
    ("method", "path", "allowed"),
    [("DELETE", "/services", "GET"), ("POST", "/services/orders", "GET"), ("GET", INSTANCES, "POST")],
)
async def test_wrong_method_gets_405_with_an_allow_header(registry, method, path, allowed):
    status, body, headers = await registry.request(method, path)
    assert (status, body["code"]) == (405, "method_not_allowed")
    assert headers["Content-Type"] == "application/problem+json"
    assert allowed in headers["Allow"]


@pytest.mark.slow
async def test_unexpected_error_is_a_problem_without_details(registry):
    registry.core.register_http_instance = None
    problem = await registry.problem("POST", INSTANCES, json=BODY)
    assert (problem["status"], problem["code"]) == (500, "internal")
    assert "NoneType" not in problem["detail"]


# --- health and metrics ---------------------------------------------------------------------------------


async def test_health_and_metrics_are_served(registry):
    await registry.request("POST", INSTANCES, json=BODY)
    await registry.request("PUT", f"{INSTANCES}/{KEY}/beat")
    await registry.problem("PUT", f"{INSTANCES}/10.0.0.9:1/beat")
    for path in ("/healthz", "/readyz"):
        async with registry._http.get(registry.url + path) as response:
            assert (response.status, await response.text()) == (200, "ok\n")
    async with registry._http.get(registry.url + "/metrics") as response:
        text = await response.text()
    lines = text.splitlines()
    assert 'rollbook_instances{ephemeral="true",healthy="true",namespace="public"} 1.0' in lines
    assert 'rollbook_beats_total{result="heard",transport="http"} 1.0' in lines
    assert 'rollbook_beats_total{result="refused",transport="http"} 1.0' in lines
    assert 'rollbook_refusals_total{code="unknown_instance"} 1.0' in lines
    assert "rollbook_leases 1.0" in lines
    assert "10.0.0.1" not in text


async def test_metrics_are_openmetrics_on_request(registry):
    await registry.request("POST", INSTANCES, json=BODY)
    for accept, media in [("application/openmetrics-text;version=1.0.0", OPENMETRICS), ("*/*", "text/plain")]:
        _, _, headers = await registry.request("HEAD", "/metrics", headers={"Accept": accept})
        assert headers["Content-Type"].startswith(media)
    async with registry._http.get(registry.url + "/metrics", headers={"Accept": OPENMETRICS}) as response:
        families = {f.name for f in text_string_to_metric_families(await response.text())}
    assert {"rollbook_instances", "rollbook_beats"} <= families


async def test_session_port_serves_only_sessions(registry):
    async with registry._http.get(f"http://{registry.address}/services") as response:
        assert response.status == 404


def test_refs_and_bodies_have_the_same_key():
    assert a_ref() == an_entry().ref


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"Origin": "https://evil.example"}, 403),
        ({"Origin": "null"}, 403),
        # DNS rebinding: the page's own host name resolves to 127.0.0.1.
        ({"Origin": "http://evil.example:8848", "Host": "evil.example:8848"}, 403),
        ({"Origin": "http://localhost:3000"}, 201),
        ({"Origin": "https://shop.example", "X-Forwarded-For": "192.0.2.1"}, 201),
        # A Host header as sent by a client that is not a browser.
        ({"Host": "registry.example"}, 201),
    ],
)
async def test_cross_origin_pages_cannot_write(registry, fields, status):
    assert (await registry.request("POST", INSTANCES, json=BODY, headers=fields))[0] == status
    _, listed, _ = await registry.request("GET", "/services/orders")
    assert len(listed["instances"]) == (status == 201)


async def test_dns_rebinding_cannot_be_used_to_read_instances(registry, connect):
    # The browser considers these requests same-origin, so it sends no Origin header.
    raw = await connect(registry.server.http_port)
    for path in ("/services/orders", "/nacos/v1/ns/instance/list?serviceName=orders"):
        await raw.say(f"GET {path} HTTP/1.1\r\nHost: evil.example:8848\r\n\r\n".encode())
        status, body, _ = await raw.answer()
        assert (status, b"evil.example" in body) == (403, True), path
        for host in ("registry", "host.docker.internal:8848", "10.0.0.7", "[::1]:1"):
            await raw.say(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            assert (await raw.answer())[0] == 200, host


async def test_allowed_hosts_admits_the_host_name_of_a_local_proxy(start):
    registry = await start(allowed_hosts=("Rollbook.example",))
    for host, status in (("rollbook.example", 200), ("evil.example", 403)):
        assert (await registry.request("GET", "/services", headers={"Host": host}))[0] == status


@for_each(
    ("path", "header"),
    [
        ("/services", b"Authorization: Bearer \xff"),
        ("/services", b"Expect: \xff"),
        ("/session", b"Sec-WebSocket-Key: x"),
        ("/session", b"Sec-WebSocket-Key: \xff"),
        ("/session", b"Sec-WebSocket-Version: \xff"),
        ("/session", b"Connection: \xff"),
        ("/nacos/v1/ns/instance/list?serviceName=a", b"Expect: \xff"),
    ],
)
async def test_undecodable_header_gets_400(registry, connect, path, header):
    raw = await connect(registry.server.http_port)
    lines = {
        b"Host": b"x",
        b"Upgrade": b"websocket",
        b"Connection": b"upgrade",
        b"Sec-WebSocket-Version": b"13",
        b"Sec-WebSocket-Key": b"dGhlIHNhbXBsZSBub25jZQ==",
        b"Sec-WebSocket-Protocol": b"rollbook.v1.json",
    }
    name, _, value = header.partition(b": ")
    lines = {**(lines if path == "/session" else {b"Host": b"x"}), name: value}
    head = b"".join(b"%b: %b\r\n" % line for line in lines.items())
    await raw.say(b"GET %b HTTP/1.1\r\n%b\r\n" % (path.encode(), head))
    assert (await raw.answer())[0] in ({200} if name == b"Authorization" else {400})


async def test_cross_origin_pages_cannot_open_sessions(registry):
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await registry.open_raw_session(origin="https://evil.example")
    assert refused.value.status == 403


def test_registry_on_a_non_loopback_address_accepts_any_host_name():
    own = {b"origin": b"https://rollbook.example", b"host": b"rollbook.example"}
    check_browser_origin(own, None)
    with pytest.raises(Problem):
        check_browser_origin({**own, b"origin": b"https://evil.example"}, None)

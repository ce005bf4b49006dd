"""Every API finds services with unusual names: native routes, Nacos, sidecar, SDK, command line."""

import asyncio
import json
import random
import re
from urllib.parse import quote, urlencode

import aiohttp
import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import an_entry
from yarl import URL

from rollbook.model import identifiers
from rollbook.model.identifiers import parse_service_name
from rollbook_cli.commands import main
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.proxy.core import request_target
from rollbook_sidecar.settings import SidecarSettings

NON_ASCII = "é订𝄞ß\u0301"
ALPHABET = [c for c in [*map(chr, range(128)), *NON_ASCII] if re.fullmatch(identifiers.SERVICE_REGEX, c)]
KEY = "10.0.0.1:8080:DEFAULT"


def make_unusual_names():
    """Return names that cover every allowed character, plus some that are tricky in URLs or templates."""
    shuffled = [c for c in ALPHABET if c != "@"] * 2
    random.Random(12).shuffle(shuffled)
    mixed = ["".join(shuffled[at : at + 12]) for at in range(0, len(shuffled), 12)]
    return [
        *mixed,
        "{service}",
        "{}",
        "a}",
        "%7B",
        "%2F",
        "a%",
        "+",
        "a+b=c&d",
        "?x=1",
        "#",
        "@a@",
        ";",
        "...",
    ]


def test_sample_names_are_valid_and_cover_every_allowed_character():
    found = [identifiers.check_service(name) for name in make_unusual_names()]
    assert set("".join(found)) == set(ALPHABET)


async def send_request(http, method, url, *, body=None, encode=True):
    """Send a request without re-encoding the URL, and return the status and the JSON body, if any."""
    data = None if body is None else json.dumps(body)
    async with http.request(method, URL(url, encoded=encode), data=data) as response:
        text = await response.text()
        return response.status, json.loads(text) if text else None


@pytest.mark.slow
async def test_native_routes_accept_unusual_names(registry):
    async with aiohttp.ClientSession() as http:
        for name in make_unusual_names():
            service = f"{registry.url}/services/{quote(name, safe='')}"
            one = f"{service}/instances/{quote(KEY, safe='')}"
            for method, url, body, status in (
                ("POST", f"{service}/instances", {"ip": "10.0.0.1", "port": 8080}, 201),
                ("GET", service, None, 200),
                ("PATCH", one, {"weight": 2}, 200),
                ("PUT", f"{one}/override", {"weight": 3}, 200),
                ("GET", f"{one}/override", None, 200),
                ("POST", f"{one}/offline", {"reason": "x"}, 200),
                ("POST", f"{one}/online", None, 204),
                ("DELETE", f"{one}/override", None, 204),
                ("GET", f"{one}/explain", None, 200),
                ("GET", f"{service}/events", None, 200),
                ("PUT", f"{service}/settings", {"protect_threshold": 0.5}, 200),
                ("GET", f"{service}/settings", None, 200),
                ("DELETE", f"{service}/settings", None, 204),
                ("DELETE", one, None, 204),
            ):
                assert (await send_request(http, method, url, body=body))[0] == status, (name, method, url)


async def test_braces_need_not_be_encoded(registry):
    async with aiohttp.ClientSession() as http:
        assert (await send_request(http, "GET", f"{registry.url}/services/{{a}}"))[1]["service"] == "{a}"


@pytest.mark.slow
@pytest.mark.parametrize("form", ["{}", "DEFAULT_GROUP@@{}"])
async def test_nacos_api_accepts_unusual_names(registry, form):
    nacos = Nacos(registry)
    for name in make_unusual_names():
        named = {"serviceName": form.replace("{}", name)}
        await nacos.ok("POST", "/ns/instance", ip="10.0.0.2", port=80, **named)
        found = await nacos.ok("GET", "/ns/instance/list", **named)
        assert [host["ip"] for host in found["hosts"]] == ["10.0.0.2"], name
        await nacos.ok("DELETE", "/ns/instance", ip="10.0.0.2", port=80, **named)
        assert (await nacos.ok("GET", "/ns/instance/list", **named))["hosts"] == [], name


@pytest.mark.slow
async def test_sdk_and_sidecar_accept_unusual_names(registry):
    client = await registry.client()
    settings = SidecarSettings(
        registry=(registry.address,), lookup_port=0, hooks_port=0, health_check="none", linger=0.0
    )
    sidecar = Sidecar(settings)
    entries = [an_entry(service=name) for name in make_unusual_names()]
    async with client.register(*entries), sidecar.running(), aiohttp.ClientSession() as http:
        for name in make_unusual_names():
            found = await client.subscribe(name)
            assert found.pick().port == 8080, name
            service = f"http://127.0.0.1:{sidecar.lookup_port}/services/{quote(name, safe='')}"
            assert (await send_request(http, "GET", service))[1]["service"] == name
            status, picked = await send_request(http, "GET", f"{service}/pick?report=true")
            assert status == 200, name
            report = {"key": picked["key"], "seconds": 0.1}
            assert (await send_request(http, "POST", f"{service}/report", body=report))[0] == 204, name
            assert parse_service_name(f"shop/a@@{name}", "", "public") == ("shop", "a", name)
            assert (
                request_target.parse_request_target(
                    "GET", f"/proxy/{quote(name, safe='')}/x", "public"
                ).service.name
                == name
            )


@pytest.mark.thorough
async def test_cli_accepts_unusual_names(registry):
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(*(an_entry(service=name) for name in make_unusual_names()))
    with structlog.testing.capture_logs():
        for name in make_unusual_names():
            for arguments in ("get",), ("explain", KEY), ("events",), ("offline", KEY), ("online", KEY):
                command = ["--at", registry.url, arguments[0], "--", name, *arguments[1:]]
                done = await asyncio.to_thread(CliRunner().invoke, main, command)
                assert (done.exit_code, "10.0.0.1:8080" in done.output) == (0, True), (command, done.output)


@pytest.mark.parametrize(
    ("ip", "cluster", "owner", "key"),
    [
        ("FD00::0:1", "eu-1", "", "[fd00::1]:80:eu-1"),
        ("Db_1.Example-x.org", "0", "", "db_1.example-x.org:80:0"),
        ("10.0.0.1", "A" * 64, "8f.2_b-1", f"10.0.0.1:80:{'A' * 64}:8f.2_b-1"),
    ],
)
async def test_native_routes_accept_every_instance_key_format(registry, ip, cluster, owner, key):
    scope = urlencode({"namespace": "n-_9Z", "group": "a.b:c-d_E"})
    service = f"{registry.url}/services/%7Ba%7D"
    async with aiohttp.ClientSession() as http:
        body = {"ip": ip, "port": 80, "cluster": cluster, "owner": owner}
        status, made = await send_request(http, "POST", f"{service}/instances?{scope}", body=body)
        assert (status, made["instance"]["key"]) == (201, key)
        for one in (
            f"{service}/instances/{quote(key, safe='')}",
            f"{service}/instances/{quote(key, safe=':[]')}",
        ):
            assert (await send_request(http, "POST", f"{one}/offline?{scope}"))[1]["instance"][
                "enabled"
            ] is False
            assert (await send_request(http, "POST", f"{one}/online?{scope}"))[0] == 204
            assert (await send_request(http, "GET", f"{one}/explain?{scope}"))[1]["key"] == key
        assert (await send_request(http, "DELETE", f"{one}?{scope}"))[0] == 204
        assert (await send_request(http, "GET", f"{service}?{scope}"))[1]["instances"] == []

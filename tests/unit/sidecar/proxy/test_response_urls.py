"""Tests that redirects and cookies work through the proxy as they do on a direct connection."""

import aiohttp
import pytest
from tests.support.sidecar.proxy_peers import Backend, answer, port_of

from rollbook_sidecar.proxy.core.request_target import parse_request_target
from rollbook_sidecar.proxy.core.response_urls import translate_header_lines


@pytest.mark.parametrize(
    ("prefix", "start"), [("", ""), ("", "/a/start"), ("/namespaces/public", "/a/start")]
)
async def test_redirects_and_cookies_match_a_direct_call(proxy, prefix, start):
    locations = ["/items/", "/healthz", "next?a=/b", "../../../healthz", "/../x", "http://{}/y", "//{}", ".."]
    cookies = ["Set-Cookie: root=1; Path=/", "Set-Cookie: items=1; path=/items", "Set-Cookie: default=1"]

    async def respond(head, reader, writer):
        if b"X-Location: " not in head or len(backend.heads) > 1:
            return answer(b"done")
        location = head.partition(b"X-Location: ")[2].partition(b"\r")[0].decode()
        return answer(b"", f"Location: {location}", *cookies, status="302 Found")

    async def follow(base, location):
        backend.heads.clear()
        async with (
            aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as http,
            http.get(base + start, headers={"X-Location": location}) as response,
        ):
            assert await response.text() == "done"
        first, *fields = backend.heads[-1].split(b"\r\n")
        return first, [sorted(line[8:].split(b"; ")) for line in fields if line.startswith(b"Cookie")]

    async with Backend(respond) as backend, proxy(backend) as caller:
        authority = f"127.0.0.1:{backend.port}"
        for location in (each.format(authority) for each in locations):
            proxied = await follow(f"http://127.0.0.1:{port_of(caller)}{prefix}/proxy/orders", location)
            assert proxied == await follow(f"http://{authority}", location), location


@pytest.mark.parametrize(
    ("target", "line", "expected"),
    [
        ("/proxy/t%2Fg@@s/", "location: /a//b?#c", "location: /proxy/t%2Fg@@s/a//b?#c"),
        ("/namespaces/n/proxy/s/", "Location: /x", "Location: /namespaces/n/proxy/s/x"),
        ("/namespaces/n/proxy/s/", "Location: /namespaces/n/proxy/s/x", None),
        ("/namespaces/n/proxy/s/", "Set-Cookie: a=1; Path=/", "Set-Cookie: a=1; Path=/namespaces/n/proxy/s"),
        ("/proxy/s/", "Location: /namespaces/x", "Location: /proxy/s/namespaces/x"),
        ("/proxy/s/", "Location: /%2E%2e/x", "Location: /proxy/s/x"),
        ("/proxy/s/", "Location: HTTP://Instance.test/x", "Location: /proxy/s/x"),
        ("/proxy/s/", "Content-Location: /x", "Content-Location: /proxy/s/x"),
        ("/proxy/s/", "Refresh: 0; url=/x", "Refresh: 0; url=/proxy/s/x"),
        ("/proxy/s/", "Location: /proxy/s/x", None),
        ("/proxy/s/", "Location: /proxy/s?x", None),
        ("/proxy/s/", "Location: /proxy/other/x", None),
        ("/proxy/DEFAULT_GROUP@@s/", "Location: /proxy/s/x", None),
        ("/proxy/s/", "Location: http://instance.test/proxy/s/x", "Location: /proxy/s/x"),
        ("/proxy/s/", "Location: /proxy/s/../../healthz", "Location: /proxy/s/healthz"),
        ("/proxy/s/", "Location: /proxy-status", "Location: /proxy/s/proxy-status"),
        ("/proxy/s/", "Location: proxy/x", "Location: /proxy/s/proxy/x"),
        ("/proxy/s/proxy/8080", "Location: /proxy/8080/", "Location: /proxy/s/proxy/8080/"),
        ("/proxy/s/", "Set-Cookie: a=1; Path=/proxy/s", None),
        ("/proxy/s/", "Set-Cookie: a=1; Path=/proxy/s/x", None),
        ("/proxy/s/", "Set-Cookie: a=1; Path=/proxy", None),
        ("/proxy/s/", "Location: ?page=2", None),
        ("/proxy/s/", "Location: ", None),
        ("/proxy/s/", "Location: https://instance.test/x", None),
        ("/proxy/s/", "Location: http://instance.test:81/x", None),
        ("/proxy/s/", "Location: //other.test/x", None),
        ("/proxy/s/", "Location: mailto:a@other.test", None),
        ("/proxy/s/", "X-Location: /x", None),
        ("/proxy/s/", "Set-Cookie: path=/; Domain=instance.test", "Set-Cookie: path=/"),
        ("/proxy/s/", "Set-Cookie: a=1;PATH=/;HttpOnly", "Set-Cookie: a=1;HttpOnly; Path=/proxy/s"),
        ("/proxy/s/", "Set-Cookie: __Host-a=1; Path=/; Secure", None),
        ("/proxy/s", "Set-Cookie: a=1", "Set-Cookie: a=1; Path=/proxy/s"),
        ("http://s.rollbook/", "Location: /x", None),
        ("http://s.rollbook/", "Location: http://instance.test/x", "Location: http://s.rollbook/x"),
        ("http://s.rollbook/", "Set-Cookie: a=1; Path=/", None),
    ],
)
def test_header_translation(target, line, expected):
    parsed = parse_request_target("GET", target, "public")
    translated = translate_header_lines(f"{line}\r\n".encode(), parsed, "instance.test:80")
    assert translated.decode() == f"{expected or line}\r\n"

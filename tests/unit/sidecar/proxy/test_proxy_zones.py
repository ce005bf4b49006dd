"""Tests for instances whose IPv6 zone ID refers to an interface on another machine."""

import asyncio

from tests.support.sidecar.proxy_peers import GET, OK, at, connected, port_of

LOOPS = ("uvloop",)


async def test_zone_is_left_out_of_the_connection_and_the_host_header(proxy):
    heads = []

    async def respond(reader, writer):
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(OK)
        writer.close()

    async with await asyncio.start_server(respond, "::1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with proxy(at(port, "::1%elsewhere0")) as caller, connected(port_of(caller)) as client:
            assert (await client.ask(GET))[1] == b"ok"
    assert f"Host: [::1]:{port}\r\n".encode() in heads[0]

"""Tests the options of the HTTP fast path. The registry's test_fast_path.py covers request parsing."""

import asyncio
import socket

import pytest

from rollbook_common.net.http_fast_path import FastPathConnection, FastPathParser

HEAD = b"GET /x HTTP/1.1\r\nHost: a\r\n%b\r\n"


@pytest.mark.parametrize(
    ("line", "last"),
    [(b"", False), (b"Connection: keep-alive\r\n", False), (b"Connection: Close\r\n", True)],
)
def test_connection_close_can_be_allowed(line, last):
    assert FastPathParser(max_body=0, allow_close=True).parse_request(HEAD % line).head.should_close is last
    assert (FastPathParser(max_body=0).parse_request(HEAD % line) is None) is last


async def test_response_is_not_deferred_if_its_request_asks_to_close():
    class Deferring(FastPathConnection):
        def handle_request(self, request):
            return b"response"

        def write_response(self, transport, response):
            self.unsent_response = response

    served, asking = socket.socketpair()
    connection = Deferring(FastPathParser(max_body=0, allow_close=True))
    await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, served)
    reader, writer = await asyncio.open_connection(sock=asking)
    writer.write(HEAD % b"Connection: close\r\n")
    assert await reader.read() == b"response"
    writer.close()
    await writer.wait_closed()


def test_extra_header_is_kept():
    reader = FastPathParser(max_body=0, extra_header=b"x-key")
    assert reader.parse_request(HEAD % b"X-KEY: 0123\r\nX-Other: 1\r\n").head.extra_header == "0123"
    assert reader.parse_request(HEAD % b"X-Other: 1\r\n").head.extra_header == ""
    assert FastPathParser(max_body=0).parse_request(HEAD % b"X-Key: 0123\r\n").head.extra_header == ""

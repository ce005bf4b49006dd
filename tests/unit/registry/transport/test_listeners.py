"""Which addresses the registry's ports listen on."""

import socket

import pytest

from rollbook_registry.transport import sockets


@pytest.mark.parametrize(("host", "serves_both"), [("::", True), ("::1", False), ("127.0.0.1", False)])
async def test_only_the_ipv6_wildcard_address_is_dual_stack(monkeypatch, host, serves_both):
    options = []

    def create_loopback_server(address, **given):
        options.append((address[0], given["dualstack_ipv6"]))
        return socket.socket()

    monkeypatch.setattr(socket, "create_server", create_loopback_server)
    for listener in await sockets.open_listeners(host, 0, 1):
        listener.close()
    assert options == [(host, serves_both and socket.has_dualstack_ipv6())]

import ctypes
import socket

import pytest

from rollbook.net import dns
from rollbook_common.net.local_address import find_address_facing_registry
from rollbook_sidecar.lifecycle.own_address import choose_local_address, is_local_address


def resolve(monkeypatch, answers):
    async def resolve(host, port, **_):
        found = answers[host]
        if isinstance(found, OSError):
            raise found
        return [(family, socket.SOCK_DGRAM, 17, "", (ip, port)) for family, ip in found]

    monkeypatch.setattr(dns, "lookup_host", resolve)


async def test_loopback_registry_yields_the_loopback_address():
    assert await find_address_facing_registry(["127.0.0.1:7848"]) == "127.0.0.1"


async def test_address_follows_the_route_to_the_registry():
    # The source address for any destination in 127.0.0.0/8 is 127.0.0.1.
    assert await find_address_facing_registry(["127.9.9.9"]) == "127.0.0.1"


async def test_ipv4_is_preferred(monkeypatch):
    resolve(monkeypatch, {"both": [(socket.AF_INET6, "::1"), (socket.AF_INET, "127.0.0.1")]})
    assert await find_address_facing_registry(["both"]) == "127.0.0.1"


async def test_next_registry_is_tried_if_one_is_unknown(monkeypatch):
    resolve(monkeypatch, {"gone": socket.gaierror(-2, "unknown"), "here": [(socket.AF_INET, "127.0.0.1")]})
    assert await find_address_facing_registry(["gone", "here"]) == "127.0.0.1"


async def test_resolution_error_includes_the_reason(monkeypatch):
    resolve(monkeypatch, {"gone": socket.gaierror(-2, "unknown host")})
    with pytest.raises(OSError, match=r"gone: .*unknown host"):
        await find_address_facing_registry(["gone"])


async def test_preferred_network_needs_no_registry(monkeypatch):
    resolve(monkeypatch, {"gone": socket.gaierror(-2, "unknown host")})
    assert await choose_local_address(["gone"], ["127.0.0.0/8"]) == "127.0.0.1"
    with pytest.raises(OSError, match=r"no local address is in 203\.0\.113\.0/24 \(found: .*127\.0\.0\.1"):
        await choose_local_address(["gone"], ["203.0.113.0/24"])


def test_local_addresses_are_recognized():
    assert is_local_address("127.0.0.1")
    assert not is_local_address("203.0.113.7")


def test_repeated_address_checks_do_not_leak_memory():
    is_local_address("127.0.0.1")
    # ctypes never frees a Structure subclass once it has created a pointer type for it.
    before = len(ctypes.Structure.__subclasses__())
    is_local_address("127.0.0.1")
    assert len(ctypes.Structure.__subclasses__()) == before

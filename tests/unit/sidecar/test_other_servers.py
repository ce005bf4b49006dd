"""How the sidecar finds connections to other Nacos servers in the kernel's socket tables."""

import ipaddress
import socket
import struct

import pytest
from tests.support.platforms.markers import requires_proc

from rollbook_common.net.nacos_servers import NacosServer
from rollbook_sidecar import other_servers
from rollbook_sidecar.other_servers import find_other_servers

ESTABLISHED, LISTEN = "01", "0A"


def make_row(local_port, ip, port, state=ESTABLISHED):
    packed = ipaddress.ip_address(ip).packed
    address = "".join(f"{word:08X}" for word in struct.unpack(f"={len(packed) // 4}I", packed))
    return f"  12: {'0' * len(address)}:{local_port:04X} {address}:{port:04X} {state} 00000000:00000000\n"


@pytest.fixture
def find(tmp_path, monkeypatch):
    def find(*rows, watched=()):
        (tmp_path / "tcp").write_text("  sl  local_address rem_address   st\n" + "".join(rows))
        return list(map(str, find_other_servers(watched, ["10.96.0.9"])))

    monkeypatch.setattr(other_servers, "_SOCKET_TABLES", (tmp_path / "missing", tmp_path / "tcp"))
    return find


def test_outgoing_connections_to_nacos_ports_are_found_in_both_address_families(find):
    rows = [
        make_row(40000, *each) for each in (("10.0.0.1", 8848), ("::ffff:10.0.0.2", 31848), ("fd00::1", 9848))
    ]
    assert find(*rows) == ["10.0.0.1:8848", "10.0.0.2:31848", "[fd00::1]:9848"]


def test_callers_the_relay_and_rollbook_itself_are_not_reported(find):
    callers = [make_row(8080, "10.0.0.1", port) for port in range(1024, 20_000)]
    own = [make_row(40000, ip, 9848) for ip in ("127.0.0.1", "::1", "::ffff:127.0.0.1", "10.96.0.9")]
    assert find(make_row(8080, "0.0.0.0", 0, LISTEN), *callers, *own) == []


def test_an_unusual_port_is_reported_only_at_a_watched_address(find):
    rows = [make_row(40000, ip, 1080) for ip in ("10.0.0.1", "10.0.0.2")]
    assert find(*rows) == []
    assert find(*rows, watched=[NacosServer("10.0.0.2", 80)]) == ["10.0.0.2:1080"]


@requires_proc
def test_the_tables_of_this_kernel_are_understood():
    with socket.create_server(("127.0.0.5", 0)) as server, socket.create_connection(server.getsockname()):
        port = server.getsockname()[1]
        assert NacosServer("127.0.0.5", port) in other_servers._list_destinations([port])

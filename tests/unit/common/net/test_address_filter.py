"""Tests that the address filter blocks dangerous addresses unless they are explicitly allowed."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook.errors import Problem
from rollbook_common.net.address_filter import BLOCKED_NETWORKS, AddressFilter


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1",
        "127.8.9.10",
        "0.0.0.0",
        "169.254.169.254",
        "100.100.100.200",
        "224.0.0.1",
        "255.255.255.255",
        "::",
        "::1",
        "::127.0.0.1",
        "fe80::1",
        "fe80::1%2",
        "ff02::1",
        "fd00:ec2::254",
        "::ffff:127.0.0.1",
        "::ffff:169.254.169.254",
        "64:ff9b::7f00:1",
        "64:ff9b::169.254.169.254",
        "2002:7f00:1::1",
    ],
)
def test_loopback_and_metadata_addresses_are_blocked_in_every_form(address):
    assert AddressFilter().find_blocking_network(address)
    assert AddressFilter(allow=("0.0.0.0/0", "::/0")).find_blocking_network(address), "needs an explicit rule"


@pytest.mark.parametrize(
    "address", ["10.0.0.1", "100.100.100.201", "192.168.1.1", "8.8.8.8", "fd00::1", "2001:db8::1"]
)
def test_other_addresses_are_allowed(address):
    assert AddressFilter().find_blocking_network(address) == ""


def test_most_specific_network_takes_precedence():
    address_filter = AddressFilter(
        allow=("127.0.0.0/8", "10.1.0.0/16", "::1/128"), deny=("10.0.0.0/8", "10.1.2.0/24")
    )
    answers = {
        "127.0.0.1": "",
        "::1": "",
        "::ffff:127.0.0.1": "",
        "10.2.0.1": "10.0.0.0/8",
        "10.1.0.1": "",
        "10.1.2.3": "10.1.2.0/24",
        "::ffff:10.2.0.1": "10.0.0.0/8",
        "169.254.169.254": "169.254.0.0/16",
        "172.16.0.1": "",
    }
    assert {address: address_filter.find_blocking_network(address) for address in answers} == answers


def test_allowed_networks_override_deny_all():
    address_filter = AddressFilter(allow=("10.0.0.0/8",), deny=("0.0.0.0/0", "::/0"))
    assert address_filter.find_blocking_network("10.9.9.9") == ""
    assert address_filter.find_blocking_network("8.8.8.8") == "0.0.0.0/0"
    assert address_filter.find_blocking_network("2001:db8::1") == "::/0"


@pytest.mark.parametrize(
    ("lists", "field"),
    [
        ({"allow": ("10.0.0.1/8",)}, "--check-allow"),
        ({"allow": ("localhost",)}, "--check-allow"),
        ({"deny": ("10.0.0.0/33",)}, "--check-deny"),
        ({"allow": ("10.0.0.0/8",), "deny": ("10.0.0.0/8",)}, "--check-allow"),
    ],
)
def test_invalid_or_conflicting_network_error_names_the_flag(lists, field):
    with pytest.raises(Problem) as refused:
        AddressFilter(**lists)
    assert refused.value.field == field
    assert refused.value.accepted


@given(st.ip_addresses(v=4), st.ip_addresses(v=6))
def test_blocked_networks_are_blocked_entirely(four, six):
    address_filter = AddressFilter()
    networks = [ipaddress.ip_network(n) for n in BLOCKED_NETWORKS]
    assert bool(address_filter.find_blocking_network(str(four))) == any(
        four in n for n in networks if n.version == 4
    )
    assert bool(address_filter.find_blocking_network(f"::ffff:{four}")) == bool(
        address_filter.find_blocking_network(str(four))
    )
    assert bool(address_filter.find_blocking_network(str(six))) >= any(
        six in n for n in networks if n.version == 6
    )

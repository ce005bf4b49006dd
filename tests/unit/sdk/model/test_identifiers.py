"""Tests for the validation of names, addresses, and keys."""

import contextlib
import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook.errors import Problem
from rollbook.model import identifiers

CHECKS = [
    (
        identifiers.check_namespace,
        "namespace",
        ["public", "a-b_9", "x" * 128],
        ["", "a b", "a/b", "x" * 129, "ä"],
    ),
    (
        identifiers.check_group,
        "group",
        ["DEFAULT_GROUP", "a.b:c-d", "x" * 128],
        ["", "a b", "a@@b", "x" * 129],
    ),
    (
        identifiers.check_service,
        "service",
        ["orders", "providers:org.demo.Orders:1.0:", "ä", "x" * 512, "..."],
        ["", "a b", "a/b", "a@@b", "x" * 513, "a\n", "a\x00", "a\x85", "a\ufeff", ".", ".."],
    ),
    (
        identifiers.check_cluster,
        "cluster",
        ["DEFAULT", "eu-1", "x" * 64],
        ["", "a.b", "a,b", "x" * 65, "a_b"],
    ),
    (
        identifiers.check_ip,
        "ip",
        ["10.0.0.1", "::1", "db.example.org", "localhost", "10a.0.0.1", "order_db"],
        ["", "10.0.0", "10.0.0.256", "_a", "-a", "a-", "a..b", "[::1]", "fe80::1%a b", "x" * 254, "a b"],
    ),
    (identifiers.check_owner, "owner", ["8f2b-1", "x" * 256], ["", "a:b", "a/b", "a b", "x" * 257]),
]


@pytest.mark.parametrize(
    ("check", "value"), [(check, value) for check, _, good, _ in CHECKS for value in good]
)
def test_valid_names_are_accepted(check, value):
    assert check(value) == value


@pytest.mark.parametrize(
    ("check", "field", "value"), [(check, field, value) for check, field, _, bad in CHECKS for value in bad]
)
def test_invalid_name_error_includes_the_field_and_accepted_form(check, field, value):
    with pytest.raises(Problem) as refused:
        check(value)
    problem = refused.value
    assert (problem.code, problem.status, problem.field) == ("bad_value", 400, field)
    assert problem.accepted
    assert problem.accepted in problem.detail
    with pytest.raises(Problem) as elsewhere:
        check(value, f"entries[3].{field}")
    assert elsewhere.value.field == f"entries[3].{field}"


@pytest.mark.parametrize("port", [0, -1, 65536])
def test_invalid_port_is_rejected(port):
    with pytest.raises(Problem, match=r"invalid port .*: must be an integer between 1 and 65535"):
        identifiers.check_port(port)


@pytest.mark.parametrize(
    ("given", "stored"),
    [("2001:DB8:0::1", "2001:db8::1"), ("Db.Example.ORG", "db.example.org"), ("::0001", "::1")],
)
def test_address_has_one_canonical_form(given, stored):
    assert identifiers.check_ip(given) == stored


@pytest.mark.slow
@given(st.from_regex(r"[0-9]{1,4}(\.[0-9]{1,4}){2,4}\n?", fullmatch=True))
def test_dotted_numbers_must_be_a_valid_ipv4_address(text):
    try:
        address = ipaddress.IPv4Address(text)
    except ValueError:
        with pytest.raises(Problem):
            identifiers.check_ip(text)
    else:
        assert identifiers.check_ip(text) == str(address)


def test_service_key_has_namespace_group_and_name():
    assert identifiers.make_service_key("orders") == ("public", "DEFAULT_GROUP", "orders")
    assert str(identifiers.make_service_key("orders", namespace="n", group="g")) == "n/g@@orders"
    with pytest.raises(Problem) as refused:
        identifiers.make_service_key("orders", group="")
    assert refused.value.field == "group"


addresses = st.one_of(
    st.ip_addresses(v=4).map(str),
    st.ip_addresses(v=6).map(str),
    st.from_regex(r"[a-z][a-z0-9]{0,8}(\.[a-z][a-z0-9]{0,8}){0,2}", fullmatch=True),
)
clusters = st.from_regex(r"[0-9A-Za-z-]{1,64}", fullmatch=True)
owners = st.one_of(st.just(""), st.uuids().map(str), st.from_regex(r"[0-9A-Za-z._-]{1,40}", fullmatch=True))


@pytest.mark.slow
@given(ip=addresses, port=st.integers(1, 65535), cluster=clusters, owner=owners)
def test_formatted_key_can_be_parsed(ip, port, cluster, owner):
    identifiers.check_ip(ip)
    identifiers.check_cluster(cluster)
    if owner:
        identifiers.check_owner(owner)
    key = identifiers.format_instance_key(
        ip=identifiers.check_ip(ip), port=port, cluster=cluster, owner=owner
    )
    assert identifiers.parse_instance_key(key) == (identifiers.check_ip(ip), port, cluster, owner)


@given(st.ip_addresses(v=6))
def test_ipv6_address_has_brackets_in_keys(address):
    key = identifiers.format_instance_key(ip=str(address), port=80, cluster="DEFAULT")
    assert key == f"[{address}]:80:DEFAULT"
    # Every notation of an address identifies the same instance.
    assert identifiers.parse_instance_key(f"[{ipaddress.IPv6Address(address).exploded}]:80").ip == str(
        address
    )


def test_cluster_of_a_key_is_optional():
    assert identifiers.parse_instance_key("10.0.0.1:80") == ("10.0.0.1", 80, "DEFAULT", "")


@pytest.mark.parametrize(
    "key",
    [
        "",
        "10.0.0.1",
        "10.0.0.1:",
        ":80",
        "10.0.0.1:65536",
        "::1:80",
        "10.0.0.1:8a",
        "10.0.0.1:80:a_b",
        "[10.0.0.1:80",
        "10.0.0.1:80:c:o:x",
        "10.0.0.300:80",
        "10.0.0.1:٨٠",
    ],
)
def test_invalid_key_is_rejected(key):
    with pytest.raises(Problem) as refused:
        identifiers.parse_instance_key(key)
    assert refused.value.code == "bad_value"
    assert refused.value.field == "key"
    assert refused.value.accepted


@pytest.mark.slow
@given(st.text(max_size=40))
def test_arbitrary_input_raises_no_exception_other_than_problem(text):
    for check, *_ in CHECKS:
        with contextlib.suppress(Problem):
            assert check(text) == text or check is identifiers.check_ip
    try:
        parts = identifiers.parse_instance_key(text)
    except Problem:
        return
    assert identifiers.parse_instance_key(identifiers.format_instance_key(**parts._asdict())) == parts

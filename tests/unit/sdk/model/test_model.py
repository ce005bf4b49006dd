"""Tests for entry validation."""

import msgspec
import pytest
from tests.support.registry.catalog import a_ref, an_entry

from rollbook import model
from rollbook.errors import Problem
from rollbook.model import limits

UNHEALTHY_TIMEOUT, REMOVAL_TIMEOUT, HEARTBEAT_INTERVAL = (
    "preserved.heart.beat.timeout",
    "preserved.ip.delete.timeout",
    "preserved.heart.beat.interval",
)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("namespace", "a b"),
        ("group", ""),
        ("service", "a/b"),
        ("cluster", "a_b"),
        ("port", 0),
        ("ip", "nowhere else"),
        ("weight", -1.0),
        ("weight", 10000.5),
        ("weight", float("nan")),
        ("weight", float("inf")),
        ("owner", "a:b"),
        ("instance_id", "x" * 257),
        ("metadata", {str(n): "" for n in range(1025)}),
        ("metadata", {"a": "x" * 32_768}),
    ],
)
def test_error_for_an_invalid_entry_shows_the_field_and_expected_format(field, value):
    with pytest.raises(Problem) as refused:
        model.check_entry(an_entry(**{field: value}), "entries[3].")
    assert refused.value.field == f"entries[3].{field}"
    assert refused.value.accepted
    assert len(refused.value.detail) < 400


def test_entry_at_every_limit_is_accepted():
    entry = an_entry(
        weight=limits.MAX_WEIGHT,
        instance_id="x" * 256,
        metadata={f"{n:04}": "x" * 28 for n in range(limits.MAX_METADATA_PAIRS)},
    )
    assert model.check_entry(entry) == entry
    assert model.check_entry(an_entry(weight=0.0)).weight == 0


def test_metadata_is_limited_in_bytes():
    with pytest.raises(Problem, match=r"invalid metadata \(32770 bytes\): must be at most 32768 bytes"):
        model.check_entry(an_entry(metadata={"aa": "ä" * 16_384}))


def test_address_is_stored_in_canonical_form():
    entry = model.check_entry(an_entry(ip="2001:DB8::0"))
    assert entry.ip == "2001:db8::"
    assert model.check_entry_ref(a_ref(ip="2001:DB8::0")) == entry.ref
    assert model.check_entry_ref(a_ref()) == a_ref()
    with pytest.raises(Problem) as refused:
        model.check_entry_ref(a_ref(ip="x y"), "down[2].")
    assert refused.value.field == "down[2].ip"


@pytest.mark.parametrize("key", [UNHEALTHY_TIMEOUT, REMOVAL_TIMEOUT, HEARTBEAT_INTERVAL])
@pytest.mark.parametrize(
    "value",
    ["", "0", "-1", "1.5", "5s", " 5", "\u0665", "86400001", "0000000001", "000000000100000000", "9" * 5000],
)
def test_timing_in_metadata_is_whole_milliseconds_of_at_most_a_day(key, value):
    with pytest.raises(Problem) as refused:
        model.check_entry(an_entry(metadata={key: value}))
    assert refused.value.field == f"metadata.{key}"
    assert refused.value.accepted == "an integer between 1 and 86400000 (milliseconds)"


def test_valid_timings_are_read():
    metadata = {UNHEALTHY_TIMEOUT: "3000", REMOVAL_TIMEOUT: "86400000", HEARTBEAT_INTERVAL: "1"}
    assert model.check_entry(an_entry(metadata=metadata)).metadata == metadata
    assert model.read_timing_ms(metadata, REMOVAL_TIMEOUT) == 86_400_000
    assert model.read_timing_ms({}, REMOVAL_TIMEOUT) is None


def test_instance_cannot_be_removed_before_it_is_unhealthy():
    with pytest.raises(Problem) as refused:
        model.check_entry(an_entry(metadata={UNHEALTHY_TIMEOUT: "9000", REMOVAL_TIMEOUT: "8000"}))
    assert refused.value.field == f"metadata.{UNHEALTHY_TIMEOUT}"
    assert "8000" in refused.value.accepted
    model.check_entry(an_entry(metadata={UNHEALTHY_TIMEOUT: "9000", REMOVAL_TIMEOUT: "9000"}))


def test_url_host_of_an_ipv6_instance_has_brackets():
    assert model.Instance(key="k", ip="::1", port=80).url_host == "[::1]:80"
    assert model.Instance(key="k", ip="10.0.0.1", port=80).url_host == "10.0.0.1:80"


def test_unknown_fields_of_an_entry_are_rejected():
    with pytest.raises(msgspec.ValidationError, match="unknown field `wieght`"):
        msgspec.json.decode(b'{"service":"a","ip":"10.0.0.1","port":1,"wieght":2}', type=model.Entry)

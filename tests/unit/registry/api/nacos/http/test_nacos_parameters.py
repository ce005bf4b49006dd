"""Tests for parsing the parameters of Nacos HTTP requests."""

import json
from urllib.parse import parse_qsl, quote, quote_plus, urlencode

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rollbook.errors import Problem
from rollbook_registry.api.nacos.http.errors import NacosError
from rollbook_registry.api.nacos.http.instance_parameters import read_instance_entry, read_instance_query
from rollbook_registry.api.nacos.http.parameters import (
    Parameters,
    is_form_content,
    parse_nacos_metadata,
)
from rollbook_registry.api.nacos.http.response_formats import ENVELOPE, V1

pytestmark = pytest.mark.slow

TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
NAMES = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=8)


def normalize(text):
    return text.strip() or ""


@given(pairs=st.lists(st.tuples(NAMES, TEXT), max_size=6), split=st.integers(0, 6))
def test_encoded_parameters_are_decoded_from_query_and_form(pairs, split):
    read = Parameters(urlencode(pairs[:split]), urlencode(pairs[split:], quote_via=quote))
    first = {}
    for name, value in pairs:
        first.setdefault(name, value)
    for name, value in first.items():
        assert read.get_text(name) == normalize(value)
        assert (name in read) is bool(normalize(value))


@given(
    text=st.text(st.sampled_from('ab=&%+2f \u00e9\u4e2d;"\\\n\0'), max_size=24).map(
        lambda t: t.encode().decode("latin-1")
    )
)
@example(text="a=%")
@example(text="a=%f")
@example(text="a=%ff")
@example(text="a=%2%32")
@example(text='a=%5C"\\n%0A\n')
@example(text="a=b%26c&a=d")
@example(text="=b&c&&d==")
def test_any_text_is_parsed_like_a_form_or_rejected(text):
    try:
        read = Parameters(text)
    except NacosError:
        return
    expected = {}
    for name, value in parse_qsl(text, keep_blank_values=True, encoding="latin-1"):
        if name:
            # Latin-1 maps each character to one byte. After unquoting, those bytes are decoded as UTF-8.
            expected.setdefault(*(part.encode("latin-1").decode() for part in (name, value)))
    assert {name: read.get_text(name) for name in expected} == {n: normalize(v) for n, v in expected.items()}


@given(metadata=st.dictionaries(NAMES, TEXT, max_size=5))
def test_metadata_as_json(metadata):
    assert parse_nacos_metadata(json.dumps(metadata)) == metadata
    assert parse_nacos_metadata(json.dumps(metadata, ensure_ascii=False)) == metadata


WORD = st.text(
    st.characters(exclude_characters=",={", exclude_categories=["Cs", "Z", "Cc"]), min_size=1, max_size=8
)


@given(metadata=st.dictionaries(WORD.filter(lambda w: w[0] != "n"), WORD, min_size=1, max_size=5))
def test_metadata_as_pairs(metadata):
    assert parse_nacos_metadata(",".join(f"{name}={value}" for name, value in metadata.items())) == metadata


def test_metadata_values_are_converted_to_strings():
    assert parse_nacos_metadata('{"a":1,"b":true,"c":1.5,"d":null,"e":"x"}') == {
        "a": "1",
        "b": "true",
        "c": "1.5",
        "e": "x",
    }
    assert parse_nacos_metadata("null") == {}
    assert parse_nacos_metadata("") == {}


@pytest.mark.parametrize("text", ["a", "a=", "a=1=2", "a=1,b", "[1]", '{"a":[]}', '{"a"', "{" * 5000])
def test_invalid_metadata_is_rejected(text):
    with pytest.raises(NacosError, match="metadata format incorrect"):
        parse_nacos_metadata(text)


def test_booleans_numbers_and_ratios():
    read = Parameters("a=TRUE&b=yes&c=1&d=&e=-5&f=0.5&enabled=&enable=false&weight=0")
    assert [read.get_boolean(name, default=True) for name in "abcdz"] == [True, True, False, True, True]
    assert [read.get_integer(name, 7) for name in "cedz"] == [1, -5, 7, 7]
    assert read.get_ratio("f", None) == 0.5
    assert read.get_enabled() is False
    assert Parameters("enabled=true&enable=false").get_enabled() is True
    assert Parameters("").get_enabled(None) is None
    assert read.get_weight(1.0) == 0.0
    for text in ("1.5", "x", "1e3", "99999999999", "\u0661"):
        with pytest.raises(NacosError):
            Parameters(f"n={quote(text)}").get_integer("n", 0)
    for text in ("inf", "nan", "-0.1", "1.1", "x"):
        with pytest.raises(NacosError):
            Parameters(f"n={text}").get_ratio("n", None)
    for text in ("-1", "10001", "inf", "x"):
        with pytest.raises(NacosError):
            Parameters(f"weight={text}").get_weight(1.0)


@pytest.mark.parametrize("name", ["serviceName=a b", "serviceName=a/b", "serviceName=a&groupName=a/b"])
def test_invalid_service_names_its_parameter(name):
    with pytest.raises(Problem) as caught:
        Parameters(quote_plus(name, safe="=&")).get_target_service()
    assert caught.value.field in {"serviceName", "groupName"}


@pytest.mark.parametrize(
    ("media", "form"),
    [
        ("application/x-www-form-urlencoded", True),
        ("Application/X-WWW-Form-Urlencoded; charset=UTF-8", True),
        ("application/json", False),
        ("multipart/form-data", False),
        ("", False),
    ],
)
def test_only_forms_have_parameters(media, form):
    assert is_form_content(media) is form


PARAMETER_VALUES = {
    "ip": ["10.0.0.1", "fd00::1", "FD00:0::1", "Host", "1.2.3", " 10.0.0.2 ", ""],
    "port": ["80", "0", "65536", "x", "+80", " 8080", ""],
    "serviceName": ["orders", "g@@orders", "@@orders", "a/b", "o" * 700, ""],
    "groupName": ["g", "g g", ""],
    "namespaceId": ["public", "n", "n/n", ""],
    "clusterName": ["a", "a_b", ""],
    "weight": ["2", "-1", "nan", "20000", ""],
    "enabled": ["false", "yes"],
    "healthy": ["false", ""],
    "ephemeral": ["false", "true"],
    "metadata": ['{"a":"1"}', "a=1,b=2", "a", '{"preserved.heart.beat.timeout":"x"}', "{}"],
}


@given(
    parameters=st.fixed_dictionaries(
        {}, optional={name: st.sampled_from(of) for name, of in PARAMETER_VALUES.items()}
    ),
    tail=st.sampled_from(["", "&", "&ip", "&port&port=1", "&%69p=10.0.0.9", "&x?ip=1", "&a=%", "&+ip=1"]),
    codec=st.sampled_from([V1, ENVELOPE]),
)
@example(
    parameters={"ip": "10.0.0.1", "port": "80", "serviceName": "orders", "metadata": '{"a":"1"}'},
    tail="",
    codec=V1,
)
@example(
    parameters={"ip": "10.0.0.1", "port": "80", "serviceName": "orders", "ephemeral": "1"},
    tail="",
    codec=ENVELOPE,
)
def test_registration_query_describes_the_same_instance_as_its_parameters(parameters, tail, codec):
    query = urlencode(parameters) + tail
    try:
        expected = read_instance_entry(codec.normalize(Parameters(query)))
    except NacosError, Problem:
        expected = None
    for _ in range(2):
        try:
            read = read_instance_query(query, codec)
        except Problem:
            read = None
        assert read is None or read[0] == expected


def test_typical_registration_queries_share_their_parsed_common_fields():
    (first, common), (second, common_too) = (
        read_instance_query(f"weight=2&ip=10.0.0.{n}&serviceName=g%40%40s{n}&port=8{n}", V1) for n in (1, 2)
    )
    assert (first.ip, first.port, first.service_key) == (
        "10.0.0.1",
        81,
        ("public", "g", "s1"),
    )
    assert second.weight == 2
    assert common_too is common

"""Tests for decoding JSON with the same type coercions as Jackson."""

import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook.errors import Problem
from rollbook_registry.api.nacos import lenient_json


class Instance(msgspec.Struct, rename="camel"):
    ip: str | None = None
    port: int = 0
    weight: float = 1.0
    ephemeral: bool = True
    cluster_name: str | None = None
    metadata: dict[str, str | None] | None = None


class Request(msgspec.Struct):
    instances: list[Instance]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"port":"8080"}', {"port": 8080}),
        ('{"port":" 8080 "}', {"port": 8080}),
        ('{"port":8080.0}', {"port": 8080}),
        ('{"port":8080.9}', {"port": 8080}),
        ('{"port":8.08e3}', {"port": 8080}),
        ('{"port":null}', {}),
        ('{"port":""}', {}),
        ('{"weight":"1"}', {"weight": 1.0}),
        ('{"weight":"2.5"}', {"weight": 2.5}),
        ('{"weight":"1e1"}', {"weight": 10.0}),
        ('{"weight":null}', {}),
        ('{"ephemeral":"false"}', {"ephemeral": False}),
        ('{"ephemeral":"False"}', {"ephemeral": False}),
        ('{"ephemeral":0}', {"ephemeral": False}),
        ('{"ephemeral":2}', {"ephemeral": True}),
        ('{"ephemeral":"null"}', {}),
        ('{"clusterName":5}', {"cluster_name": "5"}),
        ('{"metadata":{"version":2,"x":true}}', {"metadata": {"version": "2", "x": "true"}}),
        # Numbers keep their original spelling, because version 1.50 is not version 1.5.
        ('{"metadata":{"a":1.50,"b":1e3}}', {"metadata": {"a": "1.50", "b": "1e3"}}),
        ('{"metadata":{"a":null,"b":1}}', {"metadata": {"a": None, "b": "1"}}),
        ('{"port":"1","other":[{}]} and more', {"port": 1}),
        ('\n {"port":"1"}', {"port": 1}),
    ],
)
def test_values_are_converted_like_jackson(text, expected):
    assert lenient_json.decode_lenient_json(text, Instance) == Instance(**expected)
    assert lenient_json.decode_lenient_json(b"\xef\xbb\xbf" + text.encode(), Instance) == Instance(**expected)


@pytest.mark.parametrize(
    ("text", "field", "accepted"),
    [
        ('{"port":"x"}', "port", "an integer"),
        ('{"port":"8080.5"}', "port", "an integer"),
        ('{"port":true}', "port", "an integer"),
        ('{"port":[1]}', "port", "an integer"),
        ('{"port":1e999}', "port", "an integer"),
        ('{"weight":"heavy"}', "weight", "a number"),
        ('{"weight":"1_0"}', "weight", "a number"),
        ('{"ephemeral":"no"}', "ephemeral", "true or false"),
        ('{"ephemeral":0.5}', "ephemeral", "true or false"),
        ('{"ip":{}}', "ip", "a string"),
        ('{"metadata":[]}', "metadata", "an object"),
        ('{"metadata":{"a":{}}}', "metadata.a", "a string"),
        ('{"metadata":{"a":"\\ud800","b":1}}', "metadata.a", "a string"),
        ("[]", "body", "an object"),
        ("null", "body", "an object"),
        ("{", "body", "JSON"),
        ("", "body", "JSON"),
        ('{"weight":NaN}', "body", "JSON"),
        ("[" * 100_000, "body", "JSON"),
    ],
)
def test_unconvertible_values_are_named_with_the_accepted_type(text, field, accepted):
    with pytest.raises(Problem) as caught:
        lenient_json.decode_lenient_json(text, Instance)
    assert (caught.value.code, caught.value.field, caught.value.accepted) == ("bad_value", field, accepted)
    assert caught.value.detail


def test_error_names_the_index_in_a_list():
    for item, field in [('{"port":"x"}', "instances[1].port"), ("null", "instances[1]")]:
        with pytest.raises(Problem) as caught:
            lenient_json.decode_lenient_json(f'{{"instances":[{{}},{item}]}}', Request)
        assert caught.value.field == field


@given(st.from_type(Instance).filter(lambda i: abs(i.port) < 2**31 and math.isfinite(i.weight)))
def test_values_of_the_right_type_are_kept(instance):
    encoded = msgspec.json.encode(instance)
    assert lenient_json.decode_lenient_json(encoded, Instance) == instance
    # Trailing text makes the strict decoder fail, which forces the lenient path.
    assert lenient_json.decode_lenient_json(encoded + b" .", Instance) == instance

"""Problems as RFC 9457 details and as exceptions."""

import pickle
from typing import Annotated, Literal

import msgspec
import pytest

from rollbook import errors
from rollbook.errors import Problem


@pytest.mark.parametrize("code", errors.HTTP_STATUS_BY_CODE)
def test_problem_survives_encoding(code):
    problem = Problem(code, "what happened", field="ip", accepted="another")
    sent = msgspec.json.encode(problem.details())
    details = msgspec.json.decode(sent, type=errors.ProblemDetails)
    assert details.status == errors.HTTP_STATUS_BY_CODE[code]
    assert details.type == f"urn:rollbook:problem:{code}"
    again = errors.problem_from_details(details)
    assert (again.code, again.detail, again.field, again.accepted) == (code, "what happened", "ip", "another")


def test_problem_survives_pickling():
    again = pickle.loads(pickle.dumps(Problem("forbidden", "no", field="owner")))
    assert (again.code, again.detail, again.field, str(again)) == ("forbidden", "no", "owner", "no")


def test_unknown_error_code_maps_to_status_500():
    assert Problem("teapot", "short and stout").status == 500


def test_long_value_is_shortened():
    problem = errors.bad_value("ip", "x" * 10_000, "an address")
    assert len(problem.detail) < 130
    assert problem.detail.startswith("invalid ip 'xxx")


class Inner(msgspec.Struct, forbid_unknown_fields=True):
    interval: float = 1.0


class Body(msgspec.Struct, forbid_unknown_fields=True):
    port: int
    inner: dict[str, int] = {}
    more: list[int] = []
    kind: Literal["tcp", "http"] = "tcp"
    check: Inner | None = None
    share: Annotated[float, msgspec.Meta(le=1.5)] | None = None
    loud: bool = False


@pytest.mark.parametrize(
    ("text", "field", "detail"),
    [
        (b'{"port":"x"}', "port", "invalid port: must be an integer, not a string"),
        (b'{"port":true}', "port", "invalid port: must be an integer, not a boolean"),
        (b"{}", "port", "port is required"),
        (
            b'{"port":1,"prot":2}',
            "prot",
            "unknown field prot: expected one of port, inner, more, kind, check, share, loud",
        ),
        (
            b'{"port":1,"inner":{"a":"b"}}',
            "inner[...]",
            "invalid inner[...]: must be an integer, not a string",
        ),
        (b'{"port":1,"more":[1,"b"]}', "more[1]", "invalid more[1]: must be an integer, not a string"),
        (b'{"port":1,"kind":"udp"}', "kind", "invalid kind 'udp': must be tcp or http"),
        (b'{"port":1,"check":{"i":1}}', "check.i", "unknown field check.i: expected interval"),
        (b'{"port":1,"share":"1"}', "share", "invalid share: must be a number or null, not a string"),
        (b'{"port":1,"share":2}', "share", "invalid share: must be a number <= 1.5"),
        (b'{"port":1,"loud":"yes"}', "loud", "invalid loud: must be true or false, not a string"),
        (b"[]", "body", "invalid body: must be an object, not a list"),
        (b"{", "body", "invalid body (Input data was truncated): must be a complete, well-formed document"),
    ],
)
def test_wrong_type_names_path_and_accepted_types(text, field, detail):
    with pytest.raises(msgspec.DecodeError) as error:
        msgspec.json.decode(text, type=Body)
    problem = errors.problem_from_validation(error.value, Body)
    assert (problem.field, problem.detail) == (field, detail)
    assert problem.accepted
    # The field is identified even without the target type.
    assert errors.problem_from_validation(error.value).field == field

"""The structured fields of errors."""

import pickle

import msgspec
import pytest

from rollbook import protocol
from rollbook.errors import (
    Problem,
    bad_value,
    copy_problem,
    prefix_problem_field,
    problem_from_details,
    problem_from_validation,
)
from rollbook.model import Entry

FULL = Problem("limit_reached", "no", field="f", accepted="a", setting="--max-x", limit=0, subject="s")


def read_fields(problem):
    return problem.setting, problem.limit, problem.subject


@pytest.mark.parametrize("encoding", [msgspec.json, msgspec.msgpack])
def test_the_fields_are_sent_in_session_messages(encoding):
    frame = encoding.decode(encoding.encode(protocol.Refused(problem=FULL.details())), type=protocol.Refused)
    assert problem_from_details(frame.problem).details() == FULL.details()
    assert read_fields(problem_from_details(frame.problem)) == ("--max-x", 0, "s")


def test_unset_fields_are_not_sent():
    sent = msgspec.to_builtins(Problem("conflict", "no").details())
    assert sent.keys() == {"type", "title", "status", "code", "detail"}


def test_copies_keep_the_fields():
    for copy in pickle.loads(pickle.dumps(FULL)), copy_problem(FULL), FULL.replace(detail="other"):
        assert read_fields(copy) == read_fields(FULL)
    assert read_fields(prefix_problem_field("spec.", FULL)) == read_fields(FULL)


@pytest.mark.parametrize(
    ("problem", "expected"),
    [
        (bad_value("invalid", 1, "2"), "invalid a.b.invalid 1: must be 2"),
        (bad_value("", 1, "2"), "invalid a.b. 1: must be 2"),
        (Problem("bad_value", "a valid id is required", field="id"), "a valid a.b.id is required"),
    ],
)
def test_a_field_is_qualified_wherever_the_message_names_it(problem, expected):
    qualified = prefix_problem_field("a.", copy_problem(prefix_problem_field("b.", problem)))
    assert (qualified.detail, qualified.field) == (expected, f"a.b.{problem.field}")


def test_a_field_can_have_the_name_of_a_word_in_the_message():
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.convert({"field": 1}, Entry)
    problem = prefix_problem_field("spec.", problem_from_validation(caught.value))
    assert problem.detail == "unknown field spec.field"


def test_the_hint_does_not_repeat_the_message():
    assert bad_value("port", 0, "a port").hint == ""
    assert Problem("bad_value", "no", accepted="a port").hint == "a port"

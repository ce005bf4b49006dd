"""A session's configurations on the client's side, and the parsed values."""

from __future__ import annotations

import time

import pytest
from rich.pretty import pretty_repr

from rollbook import events, protocol
from rollbook._last_valid_config import ParsedValue
from rollbook._session.core.state import SessionState
from rollbook.configs import ConfigRef, ConfigVersion
from rollbook.errors import Problem
from rollbook.model.configs import compute_md5, make_config_key
from rollbook.model.identifiers import LeaseId
from rollbook.parsers.values import parse_config_value

APP = ConfigRef(make_config_key("app.yaml"))
CODEC = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


def config(text, version=1, *, with_text=True, **fields):
    md5 = compute_md5(text.encode()) if text is not None else ""
    return protocol.Config(
        data_id="app.yaml", version=version, md5=md5, text=text if with_text else None, **fields
    )


class Session:
    def __init__(self):
        self.state = SessionState(LeaseId("lease"))
        self.view = self.state.config_watches.follow_config(APP)

    def connect(self):
        self.state.on_connected(0.0)
        return self.state.take_outgoing_frames()

    def receive(self, *frames):
        """Return the frames that are sent, and the events."""
        for frame in frames:
            self.state.on_frame_received(frame, 0.0)
        return self.state.take_outgoing_frames(), self.state.take_session_events()


def test_a_reconnection_offers_the_text_that_the_client_has():
    session = Session()
    (request,) = session.connect()
    assert (request.data_id, request.md5) == ("app.yaml", "")
    (ack,), (changed,) = session.receive(config("a: 1"))
    assert ack == protocol.AckConfig(data_id="app.yaml", md5=compute_md5(b"a: 1"))
    assert (changed.old, changed.new.text) == (None, "a: 1")
    session.state.on_disconnected()
    assert (session.view.current.text, session.view.confirmed) == ("a: 1", False)
    (request,) = session.connect()
    assert request.md5 == compute_md5(b"a: 1")
    assert session.receive(config("a: 1", 3, with_text=False)) == ([], [events.ConfigConfirmed(APP)])
    assert (session.view.current.text, session.view.current.version, session.view.confirmed) == (
        "a: 1",
        3,
        True,
    )


def test_an_answer_without_a_text_that_has_changed_meanwhile_is_asked_again():
    session = Session()
    session.connect()
    session.receive(config("a: 1"))
    session.state.config_watches.refresh_config(APP)
    session.state.take_outgoing_frames()
    session.receive(config("a: 2", 2))
    (request,), seen = session.receive(config("a: 1", 3, with_text=False))
    assert (request.md5, seen) == ("", [])
    _, (changed,) = session.receive(config("a: 1", 3))
    assert (changed.old.text, changed.new.text) == ("a: 2", "a: 1")


def test_a_restored_older_version_is_taken():
    session = Session()
    session.connect()
    session.receive(config("a: 7", 7))
    session.receive(config("a: 5", 5))
    assert session.view.current.text == "a: 5"


def test_an_ended_subscription_keeps_its_text_and_is_asked_again():
    session = Session()
    session.connect()
    session.receive(config("a: 1"))
    forbidden = Problem("forbidden", "no")
    sent, (refused,) = session.receive(protocol.Config(data_id="app.yaml", problem=forbidden.details()))
    assert (sent, refused.problem.code) == ([], "forbidden")
    assert (session.view.current.text, session.view.problem.code) == ("a: 1", "forbidden")
    assert not session.view.confirmed
    session.state.config_watches.refresh_config(APP)
    (request,) = session.state.take_outgoing_frames()
    session.receive(protocol.Refused(id=request.id, problem=forbidden.details()))
    session.receive(config("a: 1", with_text=False))
    assert session.view.problem is None


def test_a_registry_of_a_version_without_configurations():
    session = Session()
    other = ConfigRef(make_config_key("other.yaml"))
    session.state.config_watches.follow_config(other)
    assert len(session.connect()) == 2
    # What the released version answers.
    try:
        CODEC.decode_client_frame(
            protocol.msgspec.msgpack.encode({"type": "subscribeconfigs", "id": 1, "data_id": "app.yaml"})
        )
    except Problem as problem:
        details = Problem("bad_frame", problem.detail.replace("configs'", "config'"), field="type").details()
    refusal = protocol.Refused(id=0, problem=details)
    sent, seen = session.receive(refusal, refusal)
    assert sent == []
    assert {(e.config, e.problem.code) for e in seen} == {(APP, "not_supported"), (other, "not_supported")}
    assert session.state.lease_problem is None
    # Nothing else is sent that it doesn't know.
    session.state.config_watches.unfollow_config(other)
    session.state.config_watches.refresh_config(APP)
    assert session.state.take_outgoing_frames() == []
    session.state.on_disconnected()
    (request,) = session.connect()
    session.receive(config("a: 1"))
    assert (request.data_id, session.view.problem) == ("app.yaml", None)


def test_texts_are_in_no_representation():
    session = Session()
    session.connect()
    frame = config("password: hunter2")
    _, (changed,) = session.receive(frame)
    for each in (frame, changed, session.view.current):
        assert "hunter2" not in repr(each) + pretty_repr(each)


# --- values ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("format_", "text", "value"),
    [
        ("json", '\ufeff{"a": 1}', {"a": 1}),
        ("yaml", "\ufeffa: 1\r\nb: [x]\r\n", {"a": 1, "b": ["x"]}),
        ("yaml", "a: 1\n---\na: 2\n", [{"a": 1}, {"a": 2}]),
        ("yaml", "# nothing\n", None),
        ("toml", "[a]\r\nb = 1\r\n", {"a": {"b": 1}}),
        ("text", " a ", " a "),
        ("xml", "<a/>", "<a/>"),
        (
            "properties",
            ("# comment\n! comment\na = 1\r\nb:two words \nc  three\nd=x\\\n   y\ne\\ f=\\u00e9\\t\ng\n"
            "h=\\ud83d\\ude00\na=9\npath=C\\:\\\\x"),
            {"a": "9", "b": "two words ", "c": "three", "d": "xy", "e f": "é\t", "g": "", "h": "😀",
             "path": "C:\\x"},
        ),
    ],
)  # fmt: skip
def test_values(format_, text, value):
    assert parse_config_value(text, format_) == value


@pytest.mark.parametrize(
    ("format_", "text", "position"),
    [
        ("json", '{"a": 1,\n "b" hunter2}', "line 2, column 6"),
        ("yaml", "a: 1\nb: *hunter2\n", "line 2, column 4"),
        ("yaml", "a: 1\nb: [hunter2\n\n", "line 2, column 4"),
        ("yaml", "a: 1\nb: \x01hunter2", "line 2, column 4"),
        ("toml", "a = 1\nb = hunter2", "line 2, column 5"),
        ("toml", "a = 1\nb = ", "line 2, column 5"),
        ("properties", "a=1\n b=\\uhunter2", "line 2, column 4"),
        ("yaml", "a: !!bool hunter2", "contains an invalid value"),
        ("yaml", "a: !!int ''", "contains an invalid value"),
        ("yaml", "a: !!timestamp hunter2", "contains an invalid value"),
        ("json", "[" * 200_000, ""),
        ("yaml", "[" * 200_000, "nested too deeply"),
        ("yaml", "- " * 200_000 + "a", "nested too deeply"),
        ("yaml", "a: b\nfiles: *hunter2", "line 2, column 8"),
    ],
)
def test_errors_name_the_position_but_no_text(format_, text, position):
    with pytest.raises(Problem) as error:
        parse_config_value(text, format_)
    assert error.value.code == "bad_value"
    assert position in error.value.detail
    assert "hunter2" not in str(error.value.details())
    assert error.value.__cause__ is None


def test_many_continued_lines_take_no_time():
    start = time.process_time()
    value = parse_config_value("k=" + "a\\\n" * 340_000, "properties")
    assert (len(value["k"]), time.process_time() - start < 4) == (340_000, True)


def a_version(number, text):
    return ConfigVersion(text=text, md5=compute_md5(text.encode()), version=number, format="json")


def test_the_last_good_value_is_found_although_nobody_had_asked_for_it():
    parsed = ParsedValue()
    good, bad, worse = a_version(1, "1"), a_version(2, "x"), a_version(3, "y z")
    parsed.add_replaced_version(good)
    parsed.add_replaced_version(bad)
    value, problem = parsed.parse_newest(worse)
    assert (value, problem.detail) == (1, "line 1, column 1: invalid JSON")
    assert parsed.parse_newest(worse) == (value, problem)
    assert parsed.parse_newest(a_version(4, "4")) == (4, None)


def test_a_text_that_was_rolled_back_is_not_the_last_good_value():
    parsed = ParsedValue()
    good, mistake, bad = a_version(1, "1"), a_version(2, "2"), a_version(4, "x")
    parsed.parse_newest(good)
    for replaced in (good, mistake, a_version(3, "1")):
        parsed.add_replaced_version(replaced)
    assert parsed.parse_newest(bad)[0] == 1


def test_without_any_good_text_there_is_no_value():
    parsed = ParsedValue()
    assert parsed.parse_newest(a_version(1, "x"))[0] is None
    assert not parsed.has_value

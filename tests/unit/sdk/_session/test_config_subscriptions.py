"""Tests for client-side configuration subscriptions and for parsing configuration values."""

import pytest
from rich.pretty import pretty_repr
from tests.support.programs.cpu_time import assert_linear_time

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
        """Deliver the frames, and return the resulting outgoing frames and events."""
        for frame in frames:
            self.state.on_frame_received(frame, 0.0)
        return self.state.take_outgoing_frames(), self.state.take_session_events()


def test_reconnection_sends_the_md5_of_the_cached_content():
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


def test_omitted_content_is_requested_again_if_the_cache_has_changed():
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


def test_the_status_precedes_the_subscriptions_on_each_connection():
    state = SessionState(LeaseId("lease"))
    state.config_watches.follow_config(APP)
    state.config_watches.set_config_status([], "")
    for _ in range(2):
        state.on_connected(0.0)
        sent = [type(frame) for frame in state.take_outgoing_frames()]
        assert sent == [protocol.ConfigStatus, protocol.SubscribeConfig]
        state.on_disconnected()


def test_restored_older_version_is_accepted():
    session = Session()
    session.connect()
    session.receive(config("a: 7", 7))
    session.receive(config("a: 5", 5))
    assert session.view.current.text == "a: 5"


def test_revoked_subscription_keeps_its_content_and_can_be_retried():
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


def test_repr_does_not_reveal_content():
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
def test_content_is_parsed_according_to_its_format(format_, text, value):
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
def test_parse_errors_include_the_position_but_not_the_content(format_, text, position):
    with pytest.raises(Problem) as error:
        parse_config_value(text, format_)
    assert error.value.code == "bad_value"
    assert position in error.value.detail
    assert "hunter2" not in str(error.value.details())
    assert error.value.__cause__ is None


@pytest.mark.slow
def test_many_continuation_lines_are_parsed_in_linear_time():
    def parse(lines):
        assert len(parse_config_value("k=" + "a\\\n" * lines, "properties")["k"]) == lines

    assert_linear_time(parse, 340_000)


def make_version(number, text):
    return ConfigVersion(text=text, md5=compute_md5(text.encode()), version=number, format="json")


def test_last_good_value_is_found_even_if_it_was_never_read():
    parsed = ParsedValue()
    good, bad, worse = make_version(1, "1"), make_version(2, "x"), make_version(3, "y z")
    parsed.add_replaced_version(good)
    parsed.add_replaced_version(bad)
    value, problem = parsed.parse_newest(worse)
    assert (value, problem.detail) == (1, "line 1, column 1: invalid JSON")
    assert parsed.parse_newest(worse) == (value, problem)
    assert parsed.parse_newest(make_version(4, "4")) == (4, None)


def test_rolled_back_content_is_not_the_last_good_value():
    parsed = ParsedValue()
    good, mistake, bad = make_version(1, "1"), make_version(2, "2"), make_version(4, "x")
    parsed.parse_newest(good)
    for replaced in (good, mistake, make_version(3, "1")):
        parsed.add_replaced_version(replaced)
    assert parsed.parse_newest(bad)[0] == 1


def test_value_is_missing_if_no_version_is_valid():
    parsed = ParsedValue()
    assert parsed.parse_newest(make_version(1, "x"))[0] is None
    assert not parsed.has_value

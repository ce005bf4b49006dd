"""Addresses, secrets and clocks of replicas."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook.errors import Problem
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.replication.core import peer_handshake
from rollbook_registry.replication.core.hybrid_clock import HybridClock
from rollbook_registry.replication.core.peer_addresses import PeerAddress, parse_ordinal, parse_peer_addresses

SECRET = b"sixteen bytes or more"


def expect_problem(call, *args, **kwargs):
    with pytest.raises(Problem) as caught:
        call(*args, **kwargs)
    return caught.value


# --- Addresses -----------------------------------------------------------------------------------------


def test_peers_are_a_list_or_a_pattern():
    listed = parse_peer_addresses("0=a:7848, 2=10.0.0.7:1,1=[fd00::1]:65535", 1)
    assert listed == {
        0: PeerAddress("a", 7848),
        2: PeerAddress("10.0.0.7", 1),
        1: PeerAddress("fd00::1", 65535),
    }
    named = parse_peer_addresses("rollbook-{ordinal}.peers.shop.svc:7848", 3)
    assert named == {n: PeerAddress(f"rollbook-{n}.peers.shop.svc", 7848) for n in range(3)}


@pytest.mark.parametrize(
    "text",
    [
        "a",
        "a:1",
        "0=a",
        "0=a:0",
        "0=a:65536",
        "0=a:1,0=b:1",
        "0=a:1,",
        "x=a:1",
        "0=a b:1",
        "{ordinal}",
        "-1=a:1",
    ],
)
def test_error_for_invalid_peers_shows_the_expected_format(text):
    problem = expect_problem(parse_peer_addresses, text, 1)
    assert problem.field == "--peers"
    assert "ordinal=host:port" in problem.accepted


def test_a_list_that_contradicts_replicas_is_rejected():
    assert expect_problem(parse_peer_addresses, "0=a:1,1=b:1,2=c:1", 2).field == "--replicas"
    assert expect_problem(parse_peer_addresses, ",".join(f"{n}=a:1" for n in range(16)), 1).field == "--peers"


@pytest.mark.parametrize(
    ("host", "ordinal"),
    [
        ("rollbook-0", 0),
        ("a-b-12", 12),
        ("rollbook-1.peers.svc", 1),
        ("rollbook", None),
        ("r1", None),
        ("", None),
    ],
)
def test_the_ordinal_is_at_the_end_of_the_host_name(host, ordinal):
    assert parse_ordinal(host) == ordinal


@pytest.mark.parametrize(
    ("given_", "field"),
    [
        ({"replicas": 3}, "--peers"),
        ({"peers": "0=a:1,1=b:1"}, "--ordinal"),
        ({"peers": "0=a:1,1=b:1", "ordinal": 2}, "--ordinal"),
        ({"peers": "0=a:1,1=b:1", "ordinal": 1}, "--peer-secret-file"),
        (
            {"peers": "0=a:1", "ordinal": 0, "peer_secret_file": "x", "peer_timeout": 1.0},
            "--peer-timeout",
        ),
        (
            {"peers": "0=a:1", "ordinal": 0, "peer_secret_file": "x", "orphan_ttl": 6.0},
            "--orphan-ttl",
        ),
    ],
)
def test_contradictory_settings_are_rejected(given_, field, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "here")
    assert expect_problem(RegistrySettings, **given_).field == field


def test_the_host_name_determines_the_replica(monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "rollbook-registry-2")
    settings = RegistrySettings(peers="r-{ordinal}.p:7848", replicas=3, peer_secret_file="x")
    assert settings.replica_ordinal == 2
    assert RegistrySettings().replica_ordinal == 0


# --- Secrets -------------------------------------------------------------------------------------------


def test_a_secret_file_has_one_secret_per_line(tmp_path):
    path = tmp_path / "secret"
    path.write_bytes(b"  " + SECRET + b"\r\n\n" + SECRET + b"2\n")
    assert peer_handshake.read_peer_secrets(path) == (SECRET, SECRET + b"2")


def test_a_binary_secret_is_rejected_with_the_cause(tmp_path):
    (tmp_path / "secret").write_bytes(b"\xff" * 20)
    assert "not valid UTF-8" in expect_problem(peer_handshake.read_peer_secrets, tmp_path / "secret").detail


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_marks_do_not_change_a_secret(tmp_path, encoding):
    marked = tmp_path / "marked"
    marked.write_text(SECRET.decode() + "\r\n", encoding=encoding, newline="")
    assert peer_handshake.read_peer_secrets(marked) == (SECRET,)


@pytest.mark.parametrize("content", [None, b"", b"\n", b"short", SECRET + b"\nshort"])
def test_error_for_an_unusable_secret_file_names_the_flag(tmp_path, content):
    path = tmp_path / "secret"
    if content is not None:
        path.write_bytes(content)
    problem = expect_problem(peer_handshake.read_peer_secrets, path)
    assert problem.field == "--peer-secret-file"
    assert "short" not in str(problem).replace("short secret", "")


@given(
    parts=st.tuples(st.binary(max_size=40), st.binary(max_size=40), st.integers(0, 99), st.text(max_size=9)),
    other=st.tuples(st.binary(max_size=40), st.binary(max_size=40), st.integers(0, 99), st.text(max_size=9)),
    word=st.sampled_from(["dial", "answer", "answerordinal_taken"]),
)
def test_a_proof_is_valid_for_one_secret_purpose_and_message(parts, other, word):
    proof = peer_handshake.compute_proof(SECRET, word, *parts)
    assert peer_handshake.verify_proof((b"x" * 20, SECRET), proof, word, *parts)
    assert not peer_handshake.verify_proof((b"x" * 20,), proof, word, *parts)
    assert not peer_handshake.verify_proof((SECRET,), proof, "another", *parts)
    assert peer_handshake.verify_proof((SECRET,), proof, word, *other) is (parts == other)


# --- Time ----------------------------------------------------------------------------------------------


def test_hybrid_clock_advances_to_the_latest_peer_time():
    wall = {"a": 100.0, "b": 5000.0}
    a, b = HybridClock(lambda: wall["a"]), HybridClock(lambda: wall["b"])
    a.merge_peer_time(b.read_milliseconds())
    assert a.read_milliseconds() == b.read_milliseconds() == 5_000_000
    b.merge_peer_time(a.read_milliseconds())
    assert b.offset == 0
    wall["a"] += 1.5
    wall["b"] += 1.5
    assert a.read_milliseconds() == b.read_milliseconds() == 5_001_500
    a.merge_peer_time(7)
    assert a.read_milliseconds() == 5_001_500

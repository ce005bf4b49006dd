"""Tests for the chart's bundled etcd: cluster membership, certificates, and configuration."""

import asyncio
import json
import ssl

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from rollbook_registry.tools.etcd.certificate_authority import DerivedAuthority, make_ca_bundle
from rollbook_registry.tools.etcd.cli import main
from rollbook_registry.tools.etcd.joining import (
    EtcdMember,
    JoinExistingCluster,
    MemberAnswers,
    MembershipSteps,
    StartNewCluster,
    WaitForMembers,
    choose_bootstrap,
    make_etcd_config,
    make_initial_cluster,
    make_member_addresses,
    plan_membership_steps,
)

ADDRESSES = make_member_addresses("etcd-{ordinal}.etcd", 3, client_port=2379, peer_port=2380)
URLS = [address.peer_url for address in ADDRESSES]


def make_member(ordinal, *, started=True, id_=0):
    address = ADDRESSES[ordinal]
    return EtcdMember(
        id=id_ or ordinal + 1,
        name=address.host if started else "",
        peer_urls=[address.peer_url],
        client_urls=[address.client_url] if started else [],
    )


UNSTARTED = [make_member(n, started=False) for n in range(3)]
RUNNING = [make_member(0), make_member(1), make_member(2)]


def test_without_other_members_a_new_cluster_is_started():
    assert choose_bootstrap(MemberAnswers([], [])) == StartNewCluster()


def test_member_bootstraps_if_no_other_member_has_started():
    assert choose_bootstrap(MemberAnswers([UNSTARTED], [])) == StartNewCluster()


def test_no_new_cluster_is_started_while_a_member_is_unreachable():
    for lists in ([], [UNSTARTED]):
        found = choose_bootstrap(MemberAnswers(lists, [URLS[2]]))
        assert isinstance(found, WaitForMembers)
        assert URLS[2] in found.reason


def test_a_running_cluster_is_joined_although_a_member_is_unreachable():
    found = choose_bootstrap(MemberAnswers([UNSTARTED, RUNNING], [URLS[2]]))
    assert found == JoinExistingCluster(tuple(address.client_url for address in ADDRESSES))


def test_a_member_that_lost_its_data_is_removed_and_added_again():
    assert plan_membership_steps(URLS[1], RUNNING) == MembershipSteps(2, must_add=True)


def test_a_member_that_was_added_but_never_started_just_starts():
    assert plan_membership_steps(URLS[1], [make_member(0), make_member(1, started=False)]) == MembershipSteps(
        None, must_add=False
    )


def test_a_new_member_is_added():
    assert plan_membership_steps("https://etcd-3.etcd:2380", RUNNING) == MembershipSteps(None, must_add=True)


def test_no_member_is_added_while_another_one_has_not_started():
    entering = [*RUNNING[:2], make_member(2, started=False)]
    assert plan_membership_steps("https://etcd-3.etcd:2380", entering) == MembershipSteps(
        None, must_add=True, start_first=(URLS[2],)
    )
    assert plan_membership_steps(URLS[1], entering) == MembershipSteps(
        2, must_add=True, start_first=(URLS[2],)
    )
    # Initial members do not wait for each other, because starting them does not change the membership.
    assert plan_membership_steps(URLS[1], [make_member(0), *UNSTARTED[1:]]) == MembershipSteps(
        None, must_add=False
    )


def test_initial_cluster_includes_all_members():
    assert make_initial_cluster(ADDRESSES, None) == {address.host: address.peer_url for address in ADDRESSES}
    stranger = EtcdMember(id=9, name="by-hand", peer_urls=["https://elsewhere:2380"])
    assert make_initial_cluster(ADDRESSES, [make_member(0), make_member(2, started=False), stranger]) == {
        "etcd-0.etcd": URLS[0],
        "etcd-2.etcd": URLS[2],
        "by-hand": "https://elsewhere:2380",
    }


def test_user_settings_take_precedence():
    config = make_etcd_config(
        ADDRESSES[0],
        make_initial_cluster(ADDRESSES, None),
        is_new_cluster=True,
        listen={"peer": "https://0.0.0.0:2380"},
        data="/data",
        files={"cert-file": "/tls"},
        settings={"auto-compaction-retention": "2h", "quota-backend-bytes": 1},
    )
    assert config["initial-cluster-state"] == "new"
    assert (config["auto-compaction-retention"], config["quota-backend-bytes"]) == ("2h", 1)
    assert config["peer-transport-security"] == {"cert-file": "/tls", "client-cert-auth": True}


def test_a_deprecated_setting_name_replaces_the_default_instead_of_conflicting_with_it():
    config = make_etcd_config(
        ADDRESSES[0],
        make_initial_cluster(ADDRESSES, None),
        is_new_cluster=False,
        listen={},
        data="/data",
        files={},
        settings={"experimental-snapshot-catch-up-entries": 500, "snapshot-count": 1000},
    )
    assert {name: value for name, value in config.items() if "snapshot" in name} == {
        "experimental-snapshot-catch-up-entries": 500,
        "snapshot-count": 1000,
    }


# --- certificates ------------------------------------------------------------------------------------------


@given(st.binary(min_size=16))
def test_the_same_secret_gives_the_same_authority(secret):
    one, other = DerivedAuthority(secret), DerivedAuthority(secret)
    assert one._key.private_numbers() == other._key.private_numbers()
    assert one._name == other._name


async def handshake_succeeds(server, client):
    """Return whether a mutual TLS handshake between the two SSL contexts succeeds."""
    listening = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=server)
    port = listening.sockets[0].getsockname()[1]
    try:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client, server_hostname="etcd-0.etcd"
        )
        # With TLS 1.3, the client learns that its certificate was rejected only after the handshake.
        await reader.read()
        writer.close()
    except ssl.SSLError, ConnectionError:
        return False
    finally:
        listening.close()
    return True


def make_ssl_context(directory, name, *, hosts, signs, trusts):
    identity = DerivedAuthority(signs).issue_certificate(name, hosts)
    (directory / f"{name}.pem").write_bytes(identity.certificate + identity.key)
    (directory / f"{name}.ca").write_bytes(make_ca_bundle(trusts))
    context = ssl.create_default_context(
        ssl.Purpose.CLIENT_AUTH if hosts else ssl.Purpose.SERVER_AUTH, cafile=str(directory / f"{name}.ca")
    )
    context.verify_mode = ssl.CERT_REQUIRED
    # Python 3.13 and later set this flag by default.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(directory / f"{name}.pem")
    return context


OLD, NEW, OTHER = b"the old secret of all", b"the new secret of all", b"somebody else's secret"


@pytest.mark.parametrize(
    ("server", "client", "connected"),
    [
        ([OLD], [OLD], True),
        ([OLD], [OTHER], False),
        # Secret rotation: append the new secret, move it to the front, and then remove the old one.
        ([OLD], [OLD, NEW], True),
        ([NEW, OLD], [OLD, NEW], True),
        ([NEW, OLD], [NEW], True),
    ],
)
async def test_peers_that_share_a_secret_trust_each_other(tmp_path, server, client, connected):
    server_context = make_ssl_context(
        tmp_path, "server", hosts=["etcd-0.etcd"], signs=server[0], trusts=server
    )
    client_context = make_ssl_context(tmp_path, "client", hosts=[], signs=client[0], trusts=client)
    assert await handshake_succeeds(server_context, client_context) is connected


# --- the command -------------------------------------------------------------------------------------------


def run_member_command(tmp_path, *more, status=0):
    (tmp_path / "secret").write_text("what they all know\n")
    arguments = [
        *("member", str(tmp_path / "out"), "--peer-secret-file", str(tmp_path / "secret")),
        *("--data-dir", str(tmp_path / "data"), "--hosts", "etcd-{ordinal}.etcd", "--members", "3"),
        *more,
    ]
    done = CliRunner().invoke(main, arguments)
    assert done.exit_code == status, done.output
    return done


def test_a_member_with_data_sends_no_requests(tmp_path):
    (tmp_path / "data/member/wal").mkdir(parents=True)
    (tmp_path / "data/member/wal/0.wal").touch()
    run_member_command(tmp_path, "--ordinal", "1")
    config = json.loads((tmp_path / "out/etcd.json").read_text())
    assert config["name"] == "etcd-1.etcd"
    assert config["initial-cluster"] == ",".join(
        f"{address.host}={address.peer_url}" for address in ADDRESSES
    )
    for path in (tmp_path / "out").iterdir():
        assert path.stat().st_mode & 0o777 == 0o600, path


@pytest.mark.parametrize(
    ("more", "message"),
    [
        (("--ordinal", "3"), "must be less than the number of members (3)"),
        (("--ordinal", "0", "--settings", "{"), "must be valid JSON"),
        (("--ordinal", "0", "--settings", "[]"), "must be a JSON object"),
    ],
)
def test_invalid_options_are_reported(tmp_path, more, message):
    assert message in run_member_command(tmp_path, *more, status=2).output

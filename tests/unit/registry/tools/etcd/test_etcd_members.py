"""The members of the chart's own etcd: joining a cluster, certificates, configuration."""

from __future__ import annotations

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

THERE = make_member_addresses("etcd-{ordinal}.etcd", 3, client_port=2379, peer_port=2380)
URLS = [place.peer_url for place in THERE]


def listed(ordinal, *, started=True, id_=0):
    place = THERE[ordinal]
    return EtcdMember(
        id=id_ or ordinal + 1,
        name=place.host if started else "",
        peer_urls=[place.peer_url],
        client_urls=[place.client_url] if started else [],
    )


UNSTARTED = [listed(n, started=False) for n in range(3)]
RUNNING = [listed(0), listed(1), listed(2)]


def test_without_other_members_a_new_cluster_is_started():
    assert choose_bootstrap(MemberAnswers([], [])) == StartNewCluster()


def test_a_starting_cluster_without_a_majority_is_joined_by_starting_too():
    assert choose_bootstrap(MemberAnswers([UNSTARTED], [])) == StartNewCluster()


def test_no_new_cluster_is_started_while_a_member_is_unreachable():
    for lists in ([], [UNSTARTED]):
        found = choose_bootstrap(MemberAnswers(lists, [URLS[2]]))
        assert isinstance(found, WaitForMembers)
        assert URLS[2] in found.reason


def test_a_running_cluster_is_joined_although_a_member_is_unreachable():
    found = choose_bootstrap(MemberAnswers([UNSTARTED, RUNNING], [URLS[2]]))
    assert found == JoinExistingCluster(tuple(place.client_url for place in THERE))


def test_a_member_that_lost_its_data_is_removed_and_added_again():
    assert plan_membership_steps(URLS[1], RUNNING) == MembershipSteps(2, must_add=True)


def test_a_member_that_was_added_but_never_started_just_starts():
    assert plan_membership_steps(URLS[1], [listed(0), listed(1, started=False)]) == MembershipSteps(
        None, must_add=False
    )


def test_a_new_member_is_added():
    assert plan_membership_steps("https://etcd-3.etcd:2380", RUNNING) == MembershipSteps(None, must_add=True)


def test_no_member_is_added_while_another_one_has_not_started():
    entering = [*RUNNING[:2], listed(2, started=False)]
    assert plan_membership_steps("https://etcd-3.etcd:2380", entering) == MembershipSteps(
        None, must_add=True, start_first=(URLS[2],)
    )
    assert plan_membership_steps(URLS[1], entering) == MembershipSteps(
        2, must_add=True, start_first=(URLS[2],)
    )
    # Those who belong to it from its beginning need not wait for each other: nothing changes.
    assert plan_membership_steps(URLS[1], [listed(0), *UNSTARTED[1:]]) == MembershipSteps(
        None, must_add=False
    )


def test_a_joining_member_knows_all_members():
    assert make_initial_cluster(THERE, None) == {place.host: place.peer_url for place in THERE}
    stranger = EtcdMember(id=9, name="by-hand", peer_urls=["https://elsewhere:2380"])
    assert make_initial_cluster(THERE, [listed(0), listed(2, started=False), stranger]) == {
        "etcd-0.etcd": URLS[0],
        "etcd-2.etcd": URLS[2],
        "by-hand": "https://elsewhere:2380",
    }


def test_settings_of_the_user_take_precedence():
    made = make_etcd_config(
        THERE[0],
        make_initial_cluster(THERE, None),
        is_new_cluster=True,
        listen={"peer": "https://0.0.0.0:2380"},
        data="/data",
        files={"cert-file": "/tls"},
        settings={"auto-compaction-retention": "2h", "quota-backend-bytes": 1},
    )
    assert made["initial-cluster-state"] == "new"
    assert (made["auto-compaction-retention"], made["quota-backend-bytes"]) == ("2h", 1)
    assert made["peer-transport-security"] == {"cert-file": "/tls", "client-cert-auth": True}


def test_a_deprecated_setting_name_replaces_the_default_instead_of_conflicting_with_it():
    made = make_etcd_config(
        THERE[0],
        make_initial_cluster(THERE, None),
        is_new_cluster=False,
        listen={},
        data="/data",
        files={},
        settings={"experimental-snapshot-catch-up-entries": 500, "snapshot-count": 1000},
    )
    assert {name: value for name, value in made.items() if "snapshot" in name} == {
        "experimental-snapshot-catch-up-entries": 500,
        "snapshot-count": 1000,
    }


# --- certificates ------------------------------------------------------------------------------------------


@given(st.binary(min_size=16))
def test_the_same_secret_gives_the_same_authority(secret):
    one, other = DerivedAuthority(secret), DerivedAuthority(secret)
    assert one._key.private_numbers() == other._key.private_numbers()
    assert one._name == other._name


async def shaken(server, client):
    """Say whether two connect, each holding the other's certificate against what it trusts."""
    listening = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=server)
    port = listening.sockets[0].getsockname()[1]
    try:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client, server_hostname="etcd-0.etcd"
        )
        # With TLS 1.3 a server's refusal comes only after the handshake.
        await reader.read()
        writer.close()
    except (ssl.SSLError, ConnectionError):
        return False
    finally:
        listening.close()
    return True


def written(directory, name, *, hosts, signs, trusts):
    identity = DerivedAuthority(signs).issue_certificate(name, hosts)
    (directory / f"{name}.pem").write_bytes(identity.certificate + identity.key)
    (directory / f"{name}.ca").write_bytes(make_ca_bundle(trusts))
    context = ssl.create_default_context(
        ssl.Purpose.CLIENT_AUTH if hosts else ssl.Purpose.SERVER_AUTH, cafile=str(directory / f"{name}.ca")
    )
    context.verify_mode = ssl.CERT_REQUIRED
    # What Python checks by default from 3.13 on.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(directory / f"{name}.pem")
    return context


OLD, NEW, OTHER = b"the old secret of all", b"the new secret of all", b"somebody else's secret"


@pytest.mark.parametrize(
    ("server", "client", "connected"),
    [
        ([OLD], [OLD], True),
        ([OLD], [OTHER], False),
        # A new secret is rolled out: behind the old one, then before it, then alone.
        ([OLD], [OLD, NEW], True),
        ([NEW, OLD], [OLD, NEW], True),
        ([NEW, OLD], [NEW], True),
    ],
)
async def test_certificates_are_trusted_by_everybody_with_the_secret(tmp_path, server, client, connected):
    serving = written(tmp_path, "server", hosts=["etcd-0.etcd"], signs=server[0], trusts=server)
    asking = written(tmp_path, "client", hosts=[], signs=client[0], trusts=client)
    assert await shaken(serving, asking) is connected


# --- the command -------------------------------------------------------------------------------------------


def prepared(tmp_path, *more, status=0):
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
    prepared(tmp_path, "--ordinal", "1")
    made = json.loads((tmp_path / "out/etcd.json").read_text())
    assert made["name"] == "etcd-1.etcd"
    assert made["initial-cluster"] == ",".join(f"{place.host}={place.peer_url}" for place in THERE)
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
def test_wrong_options_are_named(tmp_path, more, message):
    assert message in prepared(tmp_path, *more, status=2).output

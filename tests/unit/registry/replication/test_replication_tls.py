"""TLS between replicas: the shared secret verifies their certificates."""

import asyncio
import contextlib
import ssl

import pytest
from tests.support.network.certificates import Authority
from tests.support.registry.replicas import replicas
from tests.support.timeouts import until

pytestmark = pytest.mark.timeout(300, method="thread")  # uvloop swallows exceptions from signal handlers
LOOPS = ("uvloop",)


@pytest.fixture
async def cluster(tmp_path):
    async with replicas(tmp_path, 2) as cluster:
        yield cluster


def certificate(tmp_path, name):
    """Return TLS settings with a certificate from a new CA, issued for a name that matches no replica."""
    authority = Authority(tmp_path, name)
    certificate_file, key_file = authority.issue("nobody.example.com", into=tmp_path / name)
    return {"tls_certificate_file": certificate_file, "tls_key_file": key_file}


def plaintext_count(replica):
    return replica.server.connection_monitor.plaintext_counts["session"]


async def wait_until_connected(*pair):
    await until(lambda: all(len(r.replication.serving_replicas()) == len(pair) for r in pair))


async def test_replicas_with_the_secret_accept_any_certificate(cluster, tmp_path):
    pair = [await cluster.start(n, **certificate(tmp_path, f"of-{n}")) for n in range(2)]
    for replica in pair:
        await replica.wait_until_started()
    await wait_until_connected(*pair)
    assert plaintext_count(pair[0]) == 0


@pytest.mark.slow
async def test_replicas_switch_to_tls_one_by_one_without_losing_connection(cluster, tmp_path):
    """Enable and then disable TLS as a rolling update would, restarting the highest ordinal first."""
    pair = await cluster.ready()
    steps = [
        {**certificate(tmp_path, "first"), "tls_required": False},
        {**certificate(tmp_path, "second"), "tls_required": True},
        {**certificate(tmp_path, "third"), "tls_required": False},
        {},
    ]
    for settings in steps:
        for ordinal in (1, 0):
            await pair[ordinal].stop()
            pair[ordinal] = await cluster.start(ordinal, **settings)
            await pair[ordinal].wait_until_started()
            await wait_until_connected(*pair)
    assert plaintext_count(pair[0]) == 0


async def test_plain_connections_are_rejected_where_tls_is_required(cluster, tmp_path):
    lower = await cluster.start(0, **certificate(tmp_path, "it"))
    await cluster.start(1)
    failures = cluster.running[1].server._peers._logged_failures
    await until(lambda: failures.get(0))
    assert "400" in failures[0]
    assert not lower.replication.serving_replicas() - {0}


async def test_a_replica_that_requires_tls_does_not_connect_without_it(cluster, tmp_path):
    await cluster.start(0)
    higher = await cluster.start(1, **certificate(tmp_path, "it"))
    failures = higher.server._peers._logged_failures
    await until(lambda: failures.get(0))
    assert "TLS handshake failed and --tls-required is set" in failures[0]


@pytest.mark.slow
@pytest.mark.parametrize("strips", [False, True], ids=["another certificate", "none"])
async def test_man_in_the_middle_between_replicas_is_detected(cluster, tmp_path, strips):
    """A man in the middle terminates TLS with another certificate, and connects to the other replica."""
    lower = await cluster.start(0, **certificate(tmp_path, "it"), tls_required=False)
    spy = certificate(tmp_path, "spy")
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(spy["tls_certificate_file"], spy["tls_key_file"])
    client_context = ssl._create_unverified_context()

    async def intercept(reader, writer):
        upstream = await asyncio.open_connection("127.0.0.1", lower.server.session_port, ssl=client_context)

        async def forward(source, sink):
            with contextlib.suppress(ConnectionError):
                while data := await source.read(65536):
                    sink.write(data)
            sink.close()

        await asyncio.gather(forward(reader, upstream[1]), forward(upstream[0], writer))

    listener = await asyncio.start_server(intercept, "127.0.0.1", 0, ssl=None if strips else server_context)
    port = listener.sockets[0].getsockname()[1]
    async with listener:
        higher = await cluster.start(
            1,
            **certificate(tmp_path, "other"),
            tls_required=False,
            peers=f"0=127.0.0.1:{port},1=127.0.0.1:{cluster.session_ports[1]}",
        )
        failures = higher.server._peers._logged_failures
        await until(lambda: "the connection between them is being intercepted" in failures.get(0, ""))
        assert lower.server._peers.find_peer_connection(1) is None
        await higher.stop()

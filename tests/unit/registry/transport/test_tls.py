"""TLS of the registry: certificates, handshakes, and connections without TLS.

Other modules test the APIs with and without TLS (``TLS_TOO``).
"""

import asyncio
import hashlib
import json
import socket
import ssl
import time

import pytest
from cryptography.hazmat.primitives import serialization
from tests.support.network.certificates import Authority
from tests.support.network.raw_clients import GET, read_metric_value
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.storage.core.interface import StoreOpenError
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess, EtcdTlsContext
from rollbook_registry.transport.tls import ServerCertificateFiles, get_served_fingerprint

pytestmark = pytest.mark.timeout(300, method="thread")  # uvloop swallows exceptions from signal handlers
LOOPS = ("asyncio", "uvloop")


@pytest.fixture
def tls(tmp_path):
    return Authority(tmp_path)


class MountedSecret:
    """A Secret volume as the kubelet mounts it, with symlinks into a directory that is swapped atomically."""

    def __init__(self, directory, authority):
        self._directory, self._authority = directory, authority
        self._generation = 0
        directory.mkdir()
        self.certificate_file, self.key_file = directory / "tls.crt", directory / "tls.key"
        self.renew()
        for file in (self.certificate_file, self.key_file):
            file.symlink_to(f"..data/{file.name}")

    def renew(self, **options):
        self._generation += 1
        version_dir = self._directory / f"..life-{self._generation}"
        self._authority.issue(into=version_dir, **options)
        self.point_to(version_dir.name)

    def point_to(self, name):
        beside = self._directory / "..data_tmp"
        beside.symlink_to(name)
        beside.replace(self._directory / "..data")

    @property
    def settings(self):
        return {"tls_certificate_file": self.certificate_file, "tls_key_file": self.key_file}


@pytest.fixture
def mounted(tmp_path, tls):
    return MountedSecret(tmp_path / "secret", tls)


def peer_certificate(raw):
    """The certificate that a client received."""
    return raw.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)


# --- Unusable files ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "field", "message"),
    [
        (lambda c, k: c.unlink(), "--tls-certificate-file", "No such file"),
        (lambda c, k: c.write_text("hello"), "--tls-certificate-file", "no certificate found"),
        (lambda c, k: k.unlink(), "--tls-key-file", "No such file"),
        (lambda c, k: k.write_text("hello"), "--tls-key-file", "key is missing or encrypted"),
        (lambda c, k: k.write_bytes(other_key(k)), "--tls-key-file", "key does not match the certificate"),
        (lambda c, k: c.write_text(c.read_text(), "utf-16"), "--tls-certificate-file", "UTF-16"),
        (lambda c, k: k.write_text(k.read_text(), "utf-16"), "--tls-key-file", "UTF-16"),
    ],
    ids=["no certificate", "no PEM", "no key", "no PEM as key", "another key", "UTF-16", "UTF-16 as key"],
)
def test_error_for_an_unusable_file_names_the_file_and_flag(tls, change, field, message):
    files = tls.issue()
    change(*files)
    with pytest.raises(Problem) as caught:
        ServerCertificateFiles(*files)
    assert caught.value.field == field
    assert message in caught.value.detail
    assert str(files[field == "--tls-key-file"]) in caught.value.detail


@pytest.mark.parametrize("end", ["", "\n-----END CERTIFICATE-----\n"])
def test_truncated_intermediate_is_not_blamed_on_the_key(tls, end):
    certificate, key = tls.issue()
    certificate.write_text(certificate.read_text() + tls.pem[:200] + end)
    with pytest.raises(Problem, match="a certificate is truncated"):
        ServerCertificateFiles(certificate, key)


def make_etcd_context(certificate, key):
    return EtcdTlsContext(EtcdAccess(endpoints=(), certificate_file=certificate, key_file=key))


def test_error_says_that_the_etcd_key_is_encrypted(tls):
    certificate, key = tls.issue()
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    loaded = serialization.load_pem_private_key(key.read_bytes(), None)
    key.write_bytes(loaded.private_bytes(*form, serialization.BestAvailableEncryption(b"secret")))
    with pytest.raises(StoreOpenError, match="key is encrypted"):
        make_etcd_context(certificate, key).check_certificate_files()


def other_key(key_file):
    return Authority(key_file.parent, "other").issue(into=key_file.parent / "other")[1].read_bytes()


@pytest.mark.parametrize("given", ["tls_certificate_file", "tls_key_file"])
def test_certificate_and_key_must_be_set_together(tmp_path, given):
    with pytest.raises(Problem) as caught:
        RegistrySettings(**{given: tmp_path / "x"})
    assert caught.value.field.startswith("--tls-")
    assert caught.value.field != f"--{given.replace('_', '-')}"


# --- Certificates --------------------------------------------------------------------------------------


async def test_a_new_certificate_is_used_for_new_connections(start, connect, mounted):
    registry = await start(**mounted.settings)
    before = await connect(registry.server.http_port)
    speaker = await registry.open_raw_session()
    mounted.renew()
    after = await connect(registry.server.http_port)
    assert peer_certificate(before) != peer_certificate(after)
    assert peer_certificate(after) == ssl.PEM_cert_to_DER_cert(mounted.certificate_file.read_text())
    for raw in (before, after):
        await raw.say(GET)
        assert (await raw.answer())[0] == 200
    await speaker.ask(protocol.Ping(), protocol.Pong)


@pytest.mark.slow
async def test_an_unusable_new_certificate_is_logged_once_and_ignored(
    start, connect, mounted, tmp_path, capsys
):
    registry = await start(**mounted.settings)
    before = await connect(registry.server.http_port)
    (tmp_path / "secret" / "..broken").mkdir()
    (tmp_path / "secret" / "..broken" / "tls.crt").write_text("hello")
    mounted.point_to("..broken")
    for _ in range(3):
        assert peer_certificate(await connect(registry.server.session_port)) == peer_certificate(before)
    logged = [line for line in capsys.readouterr().out.splitlines() if "certificate_unusable" in line]
    assert len(logged) == 1
    assert "tls.crt (no certificate found)" in logged[0]
    mounted.renew()
    assert peer_certificate(await connect(registry.server.http_port)) != peer_certificate(before)


@pytest.mark.parametrize("user", ["server", "etcd"])
@pytest.mark.parametrize("dates", [{"days": -1}, {"age": -1}], ids=["expired", "not valid yet"])
def test_a_new_certificate_is_used_only_once_it_is_valid(tls, monkeypatch, capsys, user, dates):
    if user == "server":
        get_current = ServerCertificateFiles(*tls.issue()).get_server_certificate
    else:
        get_current = make_etcd_context(*tls.issue()).get_tls_context
    before = get_current()
    tls.issue(**dates)
    assert get_current() is get_current() is before
    assert capsys.readouterr().out.count("certificate_unusable") == 1
    later = time.time() + 2 * 86400
    monkeypatch.setattr(time, "time", lambda: later)
    assert (get_current() is before) == ("days" in dates)


async def test_cluster_view_has_the_served_certificate_without_its_key(start, tls, tmp_path):
    certificate, key = tls.issue(into=tmp_path / "own")
    served = certificate.read_text()
    certificate.write_text(served + key.read_text())
    registry = await start(tls_certificate_file=certificate, tls_key_file=key)
    tls.issue(days=-1, into=tmp_path / "own")
    assert json.loads(await registry.text("/cluster"))["certificates"] == [served]


def test_a_certificate_that_expires_in_use_is_logged_once(tls, monkeypatch, capsys):
    certificates = ServerCertificateFiles(*tls.issue(days=1))
    later = time.time() + 2 * 86400
    monkeypatch.setattr("rollbook_registry.transport.tls.time.time", lambda: later)
    assert "certificate_expired" not in capsys.readouterr().out
    for _ in range(2):
        certificates.get_server_certificate()
    assert capsys.readouterr().out.count("certificate_expired") == 1


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1_1")
async def test_accepted_protocol_versions(start, connect, tls):
    registry = await start()
    offering = tls.trusted()
    offering.set_alpn_protocols(["h2", "http/1.1"])
    raw = await connect(registry.server.http_port, ssl=offering)
    session = raw.writer.get_extra_info("ssl_object")
    assert (session.version(), session.selected_alpn_protocol()) == ("TLSv1.3", "http/1.1")
    (connection,) = registry.server.connection_monitor.limiter
    assert (
        await until(lambda: get_served_fingerprint(connection.transport))
        == hashlib.sha256(peer_certificate(raw)).digest()
    )
    old = tls.trusted()
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_1
    old.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await connect(registry.server.http_port, ssl=old)


async def test_certificate_expiry_is_exported_as_a_metric(start, tls):
    registry = await start()
    ends = tls.certificate.not_valid_after_utc.timestamp() - 20 * 86400
    assert abs(read_metric_value(registry, "rollbook_certificate_expiry_timestamp_seconds") - ends) < 60


# --- Slow handshakes -----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("begun", [b"", b"\x16", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"])
async def test_unfinished_handshake_counts_as_a_connection_and_times_out(start, connect, begun):
    registry = await start(request_timeout=0.4)
    limiter = registry.server.connection_monitor.limiter
    for port, kind in ((registry.server.http_port, "http"), (registry.server.session_port, "session")):
        raw = await connect(port, ssl=None)
        raw.writer.write(begun)
        await until(lambda kind=kind: limiter.counts[kind] == 1)
        assert await raw.closed() == b""
    assert read_metric_value(registry, "rollbook_connections_closed_total", reason="never_asked") == 2
    assert len(limiter) == 0


async def test_rejected_connections_get_no_certificate(start, connect):
    registry = await start(max_connections=2, max_sessions=1)
    held = [await connect(registry.server.http_port, ssl=None)]
    limiter = registry.server.connection_monitor.limiter
    await until(lambda: limiter.counts["http"] == 1)
    spare = limiter.limits.max_refused
    held += [await connect(registry.server.http_port, ssl=None) for _ in range(spare + 5)]
    await until(
        lambda: (
            read_metric_value(registry, "rollbook_connections_refused_total", reason="http_full") == spare + 5
        )
    )
    assert len(limiter) <= spare + 1
    await (await registry.open_raw_session()).ask(protocol.Ping(), protocol.Pong)


@pytest.mark.slow
async def test_client_that_rejects_the_certificate_does_not_leak_a_connection(start, connect):
    registry = await start()
    for port in (registry.server.http_port, registry.server.session_port):
        with pytest.raises(ssl.SSLCertVerificationError):
            await connect(port, ssl=ssl.create_default_context())
    await until(lambda: len(registry.server.connection_monitor.limiter) == 0)


async def test_a_stopping_registry_does_not_wait_for_handshakes(start, connect, tmp_path):
    registry = await start(request_timeout=600.0)
    raw = await connect(registry.server.http_port, ssl=None)
    raw.writer.write(b"\x16")
    await until(lambda: len(registry.server.connection_monitor.limiter) == 1)
    async with asyncio.timeout(TIMEOUT):
        await registry.server.__aexit__()
        assert await raw.closed() == b""


# --- Connections without TLS ---------------------------------------------------------------------------


async def test_clients_without_tls_get_an_explanation(start, connect):
    registry = await start()
    for port in (registry.server.http_port, registry.server.session_port):
        for path in (b"/services", b"/healthz", b"/session"):
            raw = await connect(port, ssl=None)
            await raw.say(b"GET " + path + b" HTTP/1.1\r\nHost: x\r\n\r\n")
            problem, last = await raw.problem()
            assert (problem["code"], problem["status"], last) == ("tls_required", 400, True)
            assert "rollbooks://" in problem["accepted"]
            assert await raw.closed() == b""
    assert read_metric_value(registry, "rollbook_refusals_total", code="tls_required") == 6


async def test_optional_tls_serves_and_counts_plaintext_connections(start, connect):
    registry = await start(tls_required=False)
    port = registry.server.http_port
    plain, secure = await connect(port, ssl=None), await connect(port)
    for raw in (plain, secure):
        await raw.say(GET)
        assert (await raw.answer())[0] == 200
    session = await connect(registry.server.session_port, ssl=None)
    await session.say(b"GET /session HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (await session.problem())[0]["code"] == "bad_value"

    def plaintext_count(port):
        return read_metric_value(registry, "rollbook_connections_in_clear", port=port)

    assert (plaintext_count("http"), plaintext_count("session"), plaintext_count("grpc")) == (1, 1, 0)
    plain.writer.close()
    await until(lambda: plaintext_count("http") == 0)


async def test_error_for_a_port_in_use_names_the_port_and_flag(start, tls, tmp_path):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(OSError, match=rf"127.0.0.1 port {port} \(--session-port\)"):
            await start(session_port=port)

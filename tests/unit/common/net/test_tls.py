"""Tests loading CA certificates and reloading files when they change."""

import asyncio
import datetime as dt
import os
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from tests.support.network.certificates import Authority

from rollbook.errors import Problem
from rollbook_common.net.tls import FileReloader, make_tls_context_factory


def write(path, text, at):
    """Write a file with an explicit modification time, independent of the file system's resolution."""
    path.write_text(text)
    os.utime(path, ns=(at, at))


class VersionedFiles:
    """A ``FileReloader`` for two files that must contain the same version number."""

    def __init__(self, directory):
        self.files = directory / "a", directory / "b"
        self.count = 0
        self.failures = []
        self.between_reads = lambda: None
        self.reloader = FileReloader(*self.files, load=self.make, on_failure=self.failures.append)

    def make(self):
        self.count += 1
        first = int(self.files[0].read_text())
        self.between_reads()
        if int(self.files[1].read_text()) != first:
            raise ValueError("they do not belong together")
        return first

    def write(self, number):
        for file in self.files:
            write(file, str(number), number)


@pytest.fixture
def versioned(tmp_path):
    return VersionedFiles(tmp_path)


def test_unchanged_files_are_loaded_once(versioned):
    versioned.write(1)
    assert [versioned.reloader.load_current() for _ in range(3)] == [1, 1, 1]
    versioned.write(2)
    assert [versioned.reloader.load_current() for _ in range(3)] == [2, 2, 2]
    assert versioned.count == 2


def test_initial_load_failure_raises_and_is_retried(versioned):
    for _ in range(2):
        with pytest.raises(FileNotFoundError):
            versioned.reloader.load_current()
    versioned.write(1)
    assert versioned.reloader.load_current() == 1
    assert versioned.failures == []


def test_reload_failure_is_reported_once_and_keeps_the_last_value(versioned):
    versioned.write(1)
    versioned.reloader.load_current()
    write(versioned.files[0], "x", 2)
    assert [versioned.reloader.load_current() for _ in range(3)] == [1, 1, 1]
    assert len(versioned.failures) == 1
    versioned.files[1].unlink()
    assert [versioned.reloader.load_current() for _ in range(3)] == [1, 1, 1]
    assert len(versioned.failures) == 2
    versioned.write(3)
    assert versioned.reloader.load_current() == 3


def test_permission_change_triggers_a_reload(versioned):
    versioned.write(1)
    versioned.reloader.load_current()
    write(versioned.files[0], "x", 2)
    assert versioned.reloader.load_current() == 1
    count = versioned.count
    versioned.files[0].chmod(0o600)
    versioned.reloader.load_current()
    assert versioned.count == count + 1


def test_files_that_change_while_they_are_read_are_read_again(versioned):
    versioned.write(1)
    versioned.reloader.load_current()
    versioned.write(2)

    def exchange():
        versioned.between_reads = lambda: None
        versioned.write(3)

    versioned.between_reads = exchange
    assert versioned.reloader.load_current() == 3
    assert versioned.failures == []


def test_empty_ca_setting_uses_the_system_trust_store():
    assert make_tls_context_factory("", "--registry-ca") is None


def subjects(context):
    return [dict(pair[0] for pair in found["subject"])["commonName"] for found in context.get_ca_certs()]


def test_ca_is_a_file_or_pem_text(tmp_path):
    first, second = Authority(tmp_path, "first"), Authority(tmp_path, "second")
    both = f"# Möglichkeiten\n{first.pem}\nmore\n{second.pem}"
    (tmp_path / "both").write_text(both)
    for given in (both, str(tmp_path / "both")):
        context = make_tls_context_factory(given, "--registry-ca")()
        assert subjects(context) == ["first", "second"]
        assert context.verify_mode is ssl.CERT_REQUIRED
        assert context.check_hostname


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "windows-1252"])
def test_ca_file_may_have_any_encoding(tmp_path, encoding):
    text = f"# M\u00f6glichkeiten\n{Authority(tmp_path, 'first').pem}"
    (tmp_path / "ca.crt").write_text(text, encoding=encoding)
    assert subjects(make_tls_context_factory(str(tmp_path / "ca.crt"), "--registry-ca")()) == ["first"]


def test_changed_ca_file_is_reloaded(tmp_path, caplog):
    file = tmp_path / "ca.crt"
    write(file, Authority(tmp_path, "first").pem, 1)
    context = make_tls_context_factory(str(file), "--registry-ca")
    assert subjects(context()) == ["first"]
    write(file, Authority(tmp_path, "second").pem, 2)
    assert subjects(context()) == ["second"]
    write(file, "", 3)
    assert subjects(context()) == subjects(context()) == ["second"]
    (record,) = caplog.records
    assert "(--registry-ca): the file contains no certificates" in record.message


@pytest.mark.parametrize(
    "content", [None, "hello", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----"]
)
def test_invalid_ca_error_names_the_flag(tmp_path, content):
    file = tmp_path / "ca"
    if content is not None:
        file.write_text(content)
    with pytest.raises(Problem) as caught:
        make_tls_context_factory(str(file), "--registry-ca")
    assert caught.value.field == "--registry-ca"
    assert "PEM certificate file" in caught.value.accepted
    if content is not None:
        with pytest.raises(Problem):
            make_tls_context_factory(content, "--registry-ca")


def make_self_signed(directory):
    """Return a server context and its certificate, which has no subject or key ID, like cert-manager's."""
    key, now, nobody = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC), x509.Name([])
    day = dt.timedelta(days=1)
    builder = x509.CertificateBuilder(
        nobody, nobody, key.public_key(), x509.random_serial_number(), now - day, now + day
    ).add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=True)
    pem = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    (directory / "own").write_bytes(
        pem + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "own")
    return context, pem.decode()


async def test_all_self_signed_certificates_in_a_bundle_are_trusted_and_no_others(tmp_path):
    servers = [make_self_signed(tmp_path) for _ in range(3)]
    client = make_tls_context_factory(servers[0][1] + servers[1][1], "--registry-ca")()

    async def is_trusted(context):
        async with await asyncio.start_server(lambda _, w: w.close(), "127.0.0.1", 0, ssl=context) as server:
            address = server.sockets[0].getsockname()
            try:
                _, writer = await asyncio.open_connection(*address, ssl=client, server_hostname="localhost")
            except ssl.SSLCertVerificationError:
                return False
            writer.close()
            return True

    assert [await is_trusted(context) for context, _ in servers] == [True, True, False]


def test_expired_ca_does_not_replace_a_valid_one(tmp_path):
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    get_context = make_tls_context_factory(str(old.file), "--registry-ca")
    write(old.file, new.reissue(days=-1), 1)
    assert subjects(get_context()) == ["old"]
    write(old.file, old.reissue(days=-1) + new.pem, 2)
    assert sorted(subjects(get_context())) == ["new", "old"]

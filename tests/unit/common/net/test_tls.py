"""Certificate authorities, and the reloading of changed files."""

from __future__ import annotations

import os
import ssl

import pytest
from tests.support.network.certificates import Authority

from rollbook.errors import Problem
from rollbook_common.net.tls import FileReloader, make_tls_context_factory


def write(path, text, at):
    """Write a file with an explicit modification time, independent of the file system's resolution."""
    path.write_text(text)
    os.utime(path, ns=(at, at))


class Read:
    """Reads a number from each of two files; different numbers mean different versions."""

    def __init__(self, directory):
        self.files = directory / "a", directory / "b"
        self.count = 0
        self.failures = []
        self.between = lambda: None
        self.reread = FileReloader(*self.files, load=self.make, on_failure=self.failures.append)

    def make(self):
        self.count += 1
        first = int(self.files[0].read_text())
        self.between()
        if int(self.files[1].read_text()) != first:
            raise ValueError("they do not belong together")
        return first

    def write(self, number):
        for file in self.files:
            write(file, str(number), number)


@pytest.fixture
def read(tmp_path):
    return Read(tmp_path)


def test_unchanged_files_are_loaded_once(read):
    read.write(1)
    assert [read.reread.load_current() for _ in range(3)] == [1, 1, 1]
    read.write(2)
    assert [read.reread.load_current() for _ in range(3)] == [2, 2, 2]
    assert read.count == 2


def test_invalid_files_raise_at_first_and_are_tried_again(read):
    for _ in range(2):
        with pytest.raises(FileNotFoundError):
            read.reread.load_current()
    read.write(1)
    assert read.reread.load_current() == 1
    assert read.failures == []


def test_later_invalid_files_are_reported_once_and_the_value_stays(read):
    read.write(1)
    read.reread.load_current()
    write(read.files[0], "x", 2)
    assert [read.reread.load_current() for _ in range(3)] == [1, 1, 1]
    assert len(read.failures) == 1
    read.files[1].unlink()
    assert [read.reread.load_current() for _ in range(3)] == [1, 1, 1]
    assert len(read.failures) == 2
    read.write(3)
    assert read.reread.load_current() == 3


def test_a_file_that_was_made_readable_is_loaded(read):
    read.write(1)
    read.reread.load_current()
    write(read.files[0], "x", 2)
    assert read.reread.load_current() == 1
    count = read.count
    read.files[0].chmod(0o600)
    read.reread.load_current()
    assert read.count == count + 1


def test_files_that_change_while_they_are_read_are_read_again(read):
    read.write(1)
    read.reread.load_current()
    read.write(2)

    def exchange():
        read.between = lambda: None
        read.write(3)

    read.between = exchange
    assert read.reread.load_current() == 3
    assert read.failures == []


def test_no_ca_means_the_authorities_of_the_system():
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


def test_changed_ca_file_is_loaded_again(tmp_path, caplog):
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
def test_invalid_ca_is_refused_by_name(tmp_path, content):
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

"""Tests for client credentials: bearer tokens, and usernames with passwords."""

import base64

import pytest

from rollbook.net.registry_address import make_authorization_header
from rollbook_common.files.text_encoding import read_token_file


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"abc.def-_~+/=\n", "Bearer abc.def-_~+/="),
        (b"\xef\xbb\xbfabc\r\n", "Bearer abc"),
        (b"ann:correct horse\n", "Basic YW5uOmNvcnJlY3QgaG9yc2U="),
        ("ann:pässword:x".encode(), f"Basic {base64.b64encode('ann:pässword:x'.encode()).decode()}"),
    ],
)
def test_file_holds_a_token_or_a_name_and_password(data, shown, tmp_path):
    (tmp_path / "login").write_bytes(data)
    assert make_authorization_header(read_token_file(tmp_path / "login")) == shown


@pytest.mark.parametrize("data", [b"", b"\n", b"a\nb", b"a:b\nc:d", "tokén".encode(), b"ann:\xe4", b"\x00"])
def test_file_without_credentials_is_rejected(data, tmp_path):
    (tmp_path / "login").write_bytes(data)
    with pytest.raises(OSError, match=r"does not contain valid credentials|saved in another encoding|NUL"):
        read_token_file(tmp_path / "login")


def test_invalid_token_is_never_shown():
    with pytest.raises(ValueError, match="must be a printable ASCII token without spaces") as refused:
        make_authorization_header("secret\nwith a line")
    assert "secret" not in str(refused.value)

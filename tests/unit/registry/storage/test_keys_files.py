"""Tests that keys files work as people save them, including after the commands of the encryption guide."""

import base64
import os
import re
import shutil
import subprocess

import pytest
from tests.support.programs.doc_examples import ROOT, blocks, commands
from tests.support.storage.encryption_keys import NEW, NEW_ID, OLD, OLD_ID

from rollbook.errors import Problem
from rollbook_registry.storage.encrypted_store import read_keys_file

SAVED_FILES = {
    "clean": f"{OLD}\n".encode(),
    "no final newline": OLD.encode(),
    "CRLF": f"{OLD}\r\n".encode(),
    "CR": f"# production\r{OLD}\r".encode(),
    "UTF-8 with a mark": f"{OLD}\r\n".encode("utf-8-sig"),
    "UTF-8 with a mark and a comment": f"# 生产\r\n{OLD}".encode("utf-8-sig"),
    "UTF-16": f"{OLD}\r\n".encode("utf-16"),
    "UTF-16 with a comment": f"# Schlüssel\r\n{OLD}".encode("utf-16"),
    "big-endian UTF-16": f"\ufeff{OLD}\r\n".encode("utf-16-be"),
    "leading comment and blank line": f"\n# production\n{OLD}\n".encode(),
    "unterminated comment": f"{OLD} # production".encode(),
    "spaces": f"\t{OLD} \u00a0".encode(),
    "double quotes": f'"{OLD}" \r\n'.encode(),
    "single quotes": f"'{OLD}'".encode(),
    "typographic quotes": f"\u201c{OLD}\u201d\n".encode(),
}

KUBECTL = """kubectl() {
    case "$*" in
        *"create secret"*) cp "$(sed 's/.*--from-file=\\(keys=\\)*\\([^ ]*\\).*/\\2/' <<< "$*")" secret ;;
        *"get secret"*) echo; cat secret ;;
        replace*) cat ;;
    esac
}
"""
"""A stand-in for kubectl that stores the content of the Secret in the file `secret`."""


def read_ids(directory, content):
    (directory / "keys").write_bytes(content)
    return read_keys_file(directory / "keys").ids


@pytest.mark.parametrize("name", SAVED_FILES)
def test_every_way_of_saving_a_file_yields_the_same_key(tmp_path, name):
    assert read_ids(tmp_path, SAVED_FILES[name]) == [OLD_ID]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
@pytest.mark.parametrize("is_saved_again", [False, True], ids=["as generated", "edited between steps"])
@pytest.mark.parametrize(
    "name",
    [
        name
        if name in {"no final newline", "UTF-8 with a mark"}
        else pytest.param(name, marks=pytest.mark.thorough)
        for name in SAVED_FILES
        if "UTF-16" not in name
    ],
)
def test_the_commands_of_the_guide_keep_every_key_that_is_needed(tmp_path, name, is_saved_again):
    def follow(block):
        """Run a block, and return the IDs of the keys that the registry would find in the Secret."""
        script = "\n".join(command.text for command in commands(block) if command.program != "helm")
        environment = {"PATH": os.environ["PATH"]}
        subprocess.run(["bash", "-ec", KUBECTL + script], cwd=tmp_path, env=environment, check=True)
        return read_keys_file(tmp_path / "secret").ids

    create_key, _, rotate, _, remove_old_key, disable = (
        block for block in blocks("docs/guides/encryption.md") if block.language == "console"
    )
    keys = tmp_path / "keys"
    assert read_ids(tmp_path, SAVED_FILES[name]) == [OLD_ID]
    enabled = follow(create_key)
    assert enabled[0] == OLD_ID

    new_id, *others = follow(rotate)
    assert others == enabled
    if is_saved_again:
        keys.write_bytes(b"# rotated in March\r\n\r\n" + keys.read_bytes())
    assert follow(remove_old_key) == [new_id]
    assert read_keys_file(keys).ids == [new_id, *enabled]

    assert follow(disable) == ["none", new_id, *enabled]

    for block in (rotate, disable):
        keys.write_bytes(SAVED_FILES[name])  # This copy predates the rotation.
        assert new_id in follow(block)


@pytest.mark.parametrize("page", ["docs/guides/install.md", "charts/rollbook/values-production.yaml"])
def test_the_installation_creates_the_key_with_the_commands_of_the_guide(page):
    create_key = blocks("docs/guides/encryption.md")[0]
    for command in commands(create_key):
        assert command.text in (ROOT / page).read_text()


@pytest.mark.parametrize(
    "content",
    [
        f"{NEW}{OLD}\n".encode(),
        f"{NEW}\r\n".encode("utf-16") + f"{OLD}\r\n".encode("utf-16"),
        f"{NEW}\n".encode("utf-8-sig") + f"{OLD}\n".encode("utf-8-sig"),
        f"# 上线\r\n{NEW}\r\n{OLD}\r\n".encode("utf-16"),
    ],
    ids=["one line", "UTF-16 twice", "two marks", "newline byte in a UTF-16 comment"],
)
def test_concatenated_files_keep_their_keys_in_order(tmp_path, content):
    assert read_ids(tmp_path, content) == [NEW_ID, OLD_ID]


@pytest.mark.parametrize("ending", ["", "\n", "\r\n"])
@pytest.mark.parametrize("encodings", [("utf-8", "utf-16"), ("utf-16", "utf-8"), ("utf-16-le", "utf-16-le")])
def test_the_error_for_mixed_encodings_shows_a_command_that_repairs_the_file(tmp_path, encodings, ending):
    with pytest.raises(Problem, match="mixes UTF-16 with another encoding") as raised:
        read_ids(tmp_path, f"{NEW}\r\n".encode(encodings[0]) + f"{OLD}{ending}".encode(encodings[1]))
    command = raised.value.detail.split("`")[1].replace("NEW_FILE", "repaired").replace("FILE", "keys")
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    assert read_keys_file(tmp_path / "repaired").ids == [NEW_ID, OLD_ID]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line", ["none", "NONE ", '"None"', "none # for the rollback"])
def test_none_can_be_written_in_any_style(tmp_path, line, encoding):
    assert read_ids(tmp_path, f"{line}\r\n{OLD}".encode(encoding)) == ["none", OLD_ID]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "contains no keys"),
        (base64.b64decode(OLD).hex().encode(), "line 1 is hexadecimal"),
        (f"{OLD}\n{base64.b64decode(NEW).hex().upper()}\r\n".encode("utf-16"), "line 2 is hexadecimal"),
        (b"${ENCRYPTION_KEY}\n", "variable or placeholder that was not expanded"),
        (b"'$ENCRYPTION_KEY'\n", "not expanded"),
        (b"%ENCRYPTION_KEY%\r\n", "not expanded"),
        (b"$(openssl rand -base64 32)\n", "not expanded"),
        (b"{{ .Values.key }}\n", "not expanded"),
        (f"ENCRYPTION_KEY={OLD}\n".encode(), "a name in front of the key"),
        (f"none{OLD}\n".encode(), "no line break between none and a key"),
        (f"# production{OLD}\n".encode(), "no keys outside comments"),
        (OLD.rstrip("=").encode(), "lacks the ="),
        (base64.urlsafe_b64encode(b"\xfb" * 32), "URL-safe"),
        (base64.b64encode(OLD.encode()), "encoded twice"),
        (base64.b64encode(f"{OLD}\n".encode()), "encoded twice"),
        (base64.b64encode(f"{OLD}\r\n".encode()), "encoded twice"),
        (base64.b64decode(OLD), "binary key"),
        (f"{NEW}\n".encode() + f"# 上线\r\n{OLD}\r\n".encode("utf-16"), "save it as UTF-8"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_common_mistake_is_named_without_revealing_a_key(tmp_path, content, cause):
    with pytest.raises(Problem, match=re.escape(cause)) as raised:
        read_ids(tmp_path, content)
    for key in (OLD, NEW):
        assert key[:8] not in raised.value.detail
        assert base64.b64decode(key).hex()[:8] not in raised.value.detail.lower()

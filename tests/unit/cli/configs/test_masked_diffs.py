"""Tests that every diff and preview masks secrets, and that no patch writes a mask."""

import json
import shlex
import shutil
import subprocess

import pytest
from tests.support.registry.tables import for_each

from rollbook.model.config_content_validation import MASK
from rollbook_common.configs.text_diff import make_config_diff

OLD = "password: hunter1\nport: 1\ntoken: hunter2\n"
NEW = "password: hunter1\nport: 2\ntoken: hunter3\n"


def make_diff(old, new, *, reveal=False):
    return make_config_diff(
        old.encode(), new.encode(), old_name="a", new_name="b", types=("yaml", "yaml"), reveal=reveal
    ).decode()


def make_manifest(kind, **spec):
    return json.dumps(
        {"apiVersion": "rollbook.io/v1alpha1", "kind": kind, "metadata": {"name": "a"}, "spec": spec}
    )


@pytest.fixture
async def run(cli, registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    for content in (NEW, OLD):
        await cli("config", "put", "a.yaml", input=content)
    await registry.request("PUT", "/configs/a.yaml?namespace=test", data=NEW.encode())
    await cli("config", "propose", "a.yaml", input=NEW)
    return cli


@pytest.mark.slow
@for_each(
    ("command", "text", "status"),
    [
        ("config diff a.yaml", None, 1),
        ("config diff a.yaml -", NEW, 1),
        ("config diff a.yaml -", NEW.replace("\n", "\r\n"), 1),
        ("config diff a.yaml --from-namespace test", None, 1),
        ("config proposal show a.yaml", None, 0),
        ("config proposal show a.yaml -o json", None, 0),
        ("config proposal show a.yaml -o yaml", None, 0),
        ("config set a.yaml token hunter3 --dry-run", None, 0),
        ("config promote a.yaml token --from-namespace test --dry-run", None, 0),
        ("config replace hunter2 hunter3 --dry-run", None, 0),
        ("diff -f -", make_manifest("Configuration", dataId="a.yaml", text=NEW), 1),
        ("diff -f -", make_manifest("Configuration", dataId="b.json", text='{"pwd":\r\n"hunter3"}'), 1),
        ("diff -f -", make_manifest("GrayRelease", dataId="a.yaml", tag="blue", text=NEW), 1),
        ("diff -f -", make_manifest("ServicePolicy", service="a", metadata={"token": "hunter3"}), 1),
    ],
)
async def test_secrets_are_masked_unless_revealed(run, command, text, status):
    masked = await run(*shlex.split(command), input=text, status=status)
    assert "hunter" not in masked.stdout + masked.stderr
    assert MASK.decode() in masked.stdout or "\\u2022" in masked.stdout
    assert "hunter3" in (await run(*shlex.split(command), "--reveal", input=text, status=status)).stdout


@pytest.mark.slow
async def test_a_gray_release_is_masked_in_the_format_of_its_regular_version(run):
    await run("config", "put", "beans", "--type", "xml", input="<a/>")
    text = '<entry key="password">hunter1</entry>'
    manifest = make_manifest("GrayRelease", dataId="beans", tag="blue", text=text)
    assert "hunter" not in (await run("diff", "-f", "-", input=manifest, status=1)).stdout


@pytest.mark.slow
async def test_a_change_of_only_the_line_endings_is_a_masked_difference(run):
    result = await run("config", "diff", "a.yaml", "-", input=OLD.replace("\n", "\r\n"), status=1)
    assert "the line endings change from LF to CRLF" in result.stderr
    assert result.stdout == "There are no other changes.\n"


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_swapped_secrets_are_shown_as_a_change(line_end):
    swapped = "password: hunter2\nport: 1\ntoken: hunter1\n".replace("\n", line_end)
    assert "\n-password: «••••••»\n+password: «••••••»\n port: 1\n" in make_diff(OLD, swapped)


def test_a_secret_is_masked_if_its_name_is_outside_the_hunk():
    old = "privateKey: |\n" + "".join(f"  hunter{n}\n" for n in range(9)) + "port: 1"
    diff = make_diff(old, old.replace("port: 1", "port: 2"))
    assert "hunter" not in diff
    assert "+port: 2\n" in diff


@pytest.mark.skipif(shutil.which("patch") is None, reason="requires the patch program")
@pytest.mark.parametrize(
    ("new", "reveal", "applies"),
    [
        (f"{OLD}a: 1\nb: 1\nc: 1\nd: 2\n", False, True),
        (f"{OLD}a: 1\nb: 1\nc: 1\nd: 1\nsecret: hunter4\n", False, False),
        (f"{NEW}a: 1\nb: 1\nc: 1\nd: 1\n", False, False),
        (f"{NEW}a: 1\nb: 1\nc: 1\nd: 1\n", True, True),
    ],
)
def test_a_patch_applies_exactly_or_not_at_all(tmp_path, new, reveal, applies):
    old, file = f"{OLD}a: 1\nb: 1\nc: 1\nd: 1\n", tmp_path / "a.yaml"
    file.write_text(old)
    diff = make_diff(old, new, reveal=reveal).encode()
    result = subprocess.run(["patch", "--batch", str(file)], input=diff, capture_output=True, check=False)
    assert (result.returncode == 0, file.read_text()) == (applies, new if applies else old)

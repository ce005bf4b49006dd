"""Tests for ``rollbook config``, run against a real registry."""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

import pytest
from click import unstyle
from click.testing import CliRunner
from tests.support.configs.config_center import ALICE, KEY
from tests.support.platforms.markers import requires_proc
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.model.configs import compute_md5, make_config_key
from rollbook_cli.commands import main
from rollbook_cli.configs.diff import format_text_diff
from rollbook_common.program.terminal_output import sanitize
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.configs.core.records import GrayRule
from rollbook_registry.configs.core.write_request import Author
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = pytest.mark.usefixtures("capture_logs")


@pytest.fixture
def run(registry):
    """Return a function that runs ``rollbook config`` and returns the exit code, stdout and stderr."""

    async def run(*arguments, input=None):  # noqa: A002  # matches click's parameter name
        arguments = ("--at", registry.url, "config", *arguments)
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, input=input)
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        return result.exit_code, result.stdout_bytes, result.stderr

    return run


@pytest.fixture
def editor(tmp_path, monkeypatch):
    """Set the user's editor to a shell script, which receives the file path as $1."""

    def use(script):
        program = tmp_path / "editor"
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
        monkeypatch.setenv("VISUAL", str(program))

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    return use


def leftover_files(tmp_path):
    return list(tmp_path.glob("rollbook-*/*"))


async def publish(registry, text):
    await registry.server.configs.writer.publish(KEY, text, author=ALICE)


def current_content(registry):
    return registry.server.configs.catalog.find_config(KEY).content


async def test_put_and_get_preserve_content_byte_for_byte(registry, run, tmp_path):
    text = "\ufeffa: 1\r\nb: 😀\r\n\r\n".encode()
    file = tmp_path / "x"
    file.write_bytes(text)
    assert await run("put", "app.yaml", str(file)) == (0, b"app.yaml published (version 1)\n", "")
    assert await run("get", "app.yaml") == (0, text, "")
    assert (await run("put", "app.yaml", input=b"a: 2"))[:2] == (0, b"app.yaml published (version 2)\n")
    assert current_content(registry) == b"a: 2"
    status, output, _ = await run("get", "app.yaml", "-o", "json")
    assert (status, compute_md5(b"a: 2").encode() in output) == (0, True)


async def test_put_reports_invalid_input(registry, run, tmp_path):
    assert (await run("put", "app.yaml", input="a: 1".encode("utf-16")))[::2] == (
        0,
        "Converted standard input from UTF-16 to UTF-8\n",
    )
    assert current_content(registry) == b"a: 1"
    status, _, errors = await run("put", "app.yaml", input=b"a: [hunter2")
    assert (status, errors.startswith("Warning: app.yaml: line 1")) == (0, True)
    assert "hunter2" not in errors
    for arguments, text, status, reason in (
        (("app.yaml",), b" \n", 1, "standard input must not be blank"),
        (("app.yaml",), b"a: \xfc", 1, "not valid UTF-8"),
        (("a b",), b"a", 2, "DATAID"),
        (("app.yaml", str(tmp_path / "none")), b"", 2, "No such file"),
        (("app.yaml", "--expected-md5", ""), b"a", 1, "already exists"),
        (("app.yaml", "--expected-md5", "0" * 32), b"a", 1, "has changed"),
    ):
        found, _, errors = await run("put", *arguments, input=text)
        assert (found, reason in errors) == (status, True), errors
    assert current_content(registry) == b"a: [hunter2"


async def test_missing_endpoint_is_not_mistaken_for_an_empty_configuration(registry, run, tmp_path, editor):
    editor("exit 3")
    (tmp_path / "app.yaml").write_text("a: 1")
    # Simulate a missing route by using a path prefix that has no configuration endpoints.
    at = ("--at", f"{registry.url}/elsewhere")
    status, output, errors = await run("diff", "app.yaml", str(tmp_path / "app.yaml"), *at)
    assert (status, output, "no endpoint exists at" in errors) == (2, b"", True), errors
    assert "no endpoint exists at" in (await run("edit", "app.yaml", *at))[2]


async def test_get_and_delete_fail_for_a_missing_configuration(registry, run):
    assert (await run("get", "app.yaml"))[0] == 1
    await publish(registry, b"a: 1")
    assert (await run("delete", "app.yaml"))[:2] == (0, b"app.yaml deleted\n")
    assert (await run("delete", "app.yaml"))[0] == 1


async def test_edit_shows_the_diff_and_publishes(registry, run, editor, tmp_path):
    await publish(registry, b"a: 1\r\n")
    editor(
        'stat -c %a "$(dirname "$1")" > mode; printf "a: 2\\r\\n" > "$1"'.replace("mode", f"{tmp_path}/mode")
    )
    status, output, _ = await run("edit", "app.yaml", input="y\n")
    assert status == 0
    assert b"-a: 1\r\n+a: 2\r\n" in output
    assert output.endswith(b"app.yaml published (version 2)\n")
    assert current_content(registry) == b"a: 2\r\n"
    assert (tmp_path / "mode").read_text() == "700\n"
    assert leftover_files(tmp_path) == []
    assert (await run("edit", "app.yaml", "--yes"))[1] == b"Edit canceled, app.yaml was not changed\n"
    editor('echo "a: 3" > "$1"')
    assert (await run("edit", "app.yaml", input="n\n"))[1].endswith(
        b"Edit canceled, app.yaml was not changed\n"
    )
    assert (current_content(registry), leftover_files(tmp_path)) == (b"a: 2\r\n", [])


async def test_edit_opens_the_formal_version_even_if_a_gray_release_matches(registry, run, editor):
    await publish(registry, b"a: 1")
    await registry.server.configs.writer.publish(
        KEY, b"beta", author=ALICE, gray="beta", rule=GrayRule(ips=("127.0.0.1",))
    )
    assert (await run("get", "app.yaml"))[1] == b"beta"
    editor("sed -i.bak s/1/2/ $1 && rm $1.bak")
    status, output, _ = await run("edit", "--yes", "app.yaml")
    assert status == 0, output
    assert current_content(registry) == b"a: 2"


async def test_edit_creates_a_configuration(registry, run, editor):
    editor('echo "a: 3" >> "$1"')
    assert (await run("edit", "app.yaml", "--yes"))[0] == 0
    assert current_content(registry) == b"a: 3\n"


async def test_edit_supports_data_ids_that_are_invalid_file_names(registry, run, editor, tmp_path):
    editor(f'echo "${{1##*/}}" > {tmp_path}/name; echo 1 > "$1"')
    for data_id, name in (("shop:app.yaml", "shop_app.yaml"), ("x" * 251 + ".yaml", "x" * 95 + ".yaml")):
        assert (await run("edit", data_id, "--yes"))[0] == 0
        assert (tmp_path / "name").read_text() == f"{name}\n"


async def test_editor_can_be_reopened_from_the_prompt(registry, run, editor):
    editor('echo "a: 3" >> "$1"')
    assert (await run("edit", "app.yaml", input="e\ny\n"))[0] == 0
    assert current_content(registry) == b"a: 3\na: 3\n"


async def test_conflicting_edit_is_saved_to_a_file(registry, run, editor, tmp_path):
    await publish(registry, b"a: 1\n")
    editor(f'echo "a: mine" > "$1"; touch {tmp_path}/open; while [ -e {tmp_path}/open ]; do sleep 0.01; done')
    editing = asyncio.create_task(run("edit", "app.yaml", "--yes"))
    while not (tmp_path / "open").exists():
        await asyncio.sleep(0.01)
    await publish(registry, b"a: theirs\n")
    (tmp_path / "open").unlink()
    status, _, errors = await editing
    (file,) = leftover_files(tmp_path)
    assert (status, file.read_bytes(), current_content(registry)) == (1, b"a: mine\n", b"a: theirs\n")
    assert f"`rollbook config diff app.yaml {file} --namespace public --group DEFAULT_GROUP " in errors
    assert f"Your edits have been saved to {file}" in errors


async def test_edit_that_cannot_be_published_is_saved_to_a_file(registry, run, editor, tmp_path):
    await publish(registry, b"a: 1\n")
    editor('printf "a: \\374" > "$1"')
    status, _, errors = await run("edit", "app.yaml", "--yes")
    assert (status, "not valid UTF-8" in errors, len(leftover_files(tmp_path))) == (1, True, 1)
    editor("exit 3")
    assert (await run("edit", "app.yaml", "--yes"))[0] == 1
    assert len(leftover_files(tmp_path)) == 1


async def test_diff_with_a_file(registry, run, tmp_path):
    await publish(registry, b"a: 1\n")
    assert await run("diff", "app.yaml", "-", input=b"a: 1\n") == (0, b"", "")
    status, output, _ = await run("diff", "app.yaml", "-", input=b"a: 2")
    assert (status, output) == (
        1,
        b"--- app.yaml\n+++ -\n@@ -1 +1 @@\n-a: 1\n+a: 2\n\\ No newline at end of file\n",
    )
    assert (await run("diff", "app.yaml", "/none"))[0] == 2


@pytest.mark.slow
async def test_redirected_diff_ignores_the_stdout_encoding(registry):
    await publish(registry, b"a: 1\r\n")
    await publish(registry, "a: 😀\r\n".encode())
    process = await asyncio.create_subprocess_exec(
        Path(sys.executable).parent / "rollbook",
        *("config", "diff", "app.yaml", "--at", registry.url),
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, "PYTHONIOENCODING": "cp1252"},  # a common default on Windows
    )
    output, _ = await process.communicate()
    assert (process.returncode, output.endswith("-a: 1\r\n+a: 😀\r\n".encode())) == (1, True), output


async def test_history_versions_and_rollback(registry, run):
    for n in (1, 2, 3):
        await publish(registry, b"a: %d\n" % n)
    status, output, _ = await run("history", "app.yaml")
    lines = output.decode().splitlines()
    assert (status, [line.split()[0] for line in lines]) == (0, ["VERSION", "3", "2", "1"])
    assert "user:alice" in lines[1]
    status, output, _ = await run("diff", "app.yaml")
    assert (status, output.endswith(b"-a: 2\n+a: 3\n")) == (1, True)
    assert (await run("diff", "app.yaml", "--from", "1"))[1].endswith(b"-a: 1\n+a: 3\n")
    assert (await run("diff", "app.yaml", "--from", "9"))[0] == 2
    assert (await run("diff", "app.yaml", "--from-namespace", "test"))[0] == 2
    message = b"app.yaml rolled back to version 1 (now version 4)\n"
    assert (await run("rollback", "app.yaml", "1"))[:2] == (0, message)
    assert current_content(registry) == b"a: 1\n"
    await run("delete", "app.yaml")
    assert b"deleted" in (await run("history", "app.yaml"))[1]
    assert (await run("rollback", "app.yaml"))[0] == 0
    assert current_content(registry) == b"a: 1\n"


async def test_all_configurations_are_listed(registry, run):
    await publish(registry, b"a: 1\n")
    status, output, _ = await run("get")
    line = output.decode().splitlines()[1]
    assert (status, line.split()[:5]) == (0, ["DEFAULT_GROUP", "app.yaml", "yaml", "5", "1"])
    assert (await run("get", "--group", "*"))[1] == output
    assert (await run("get", "--search", "x*"))[1] == b"No configurations found in namespace public.\n"


def test_invisible_differences_are_visible_on_terminals(monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True, raising=False)
    diff = unstyle(
        format_text_diff(b"a\n", "\ufeffa\r\n".encode(), old_name="x", new_name="y", types=("text", "text"))
    )
    assert sanitize(diff).endswith("-a\n+<FEFF>a<0D>\n")


async def test_clients_command_says_when_the_watched_configuration_does_not_exist(registry, run):
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    await speaker.say(protocol.AckConfig(data_id="app.yaml", md5=""))
    await speaker.ask(protocol.Ping(), protocol.Pong)
    status, output, _ = await run("clients", "app.yaml")
    assert (status, b"no configuration" in output, b"up to date" in output) == (1, True, False)
    assert output.endswith(b"does not exist in this namespace and group, and 1 client is watching it.\n")


async def test_clients_command_succeeds_once_a_deletion_has_reached_the_clients(registry, run):
    await publish(registry, b"a: 1")
    await run("delete", "app.yaml")
    listener, key = ConfigListener(), make_config_key("app.yaml")
    for md5, expected, reached in ((compute_md5(b"a: 1"), 1, 0), ("", 0, 1)):
        registry.server.configs.subscriptions.subscribe(listener, key, md5)
        status, output, _ = await run("clients", "app.yaml")
        assert (status, f"deletion has reached {reached} of 1 client." in output.decode()) == (expected, True)


async def test_clients_command_shows_which_clients_are_up_to_date(registry, run):
    await publish(registry, b"a: 1")
    assert (await run("clients", "app.yaml"))[:2] == (0, b"No clients are watching app.yaml.\n")
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    status, output, _ = await run("clients", "app.yaml")
    assert (status, output.endswith(b"\n0 of 1 client is up to date.\n")) == (1, True)
    await speaker.say(protocol.AckConfig(data_id="app.yaml", md5=compute_md5(b"a: 1")))
    await speaker.ask(protocol.Ping(), protocol.Pong)
    status, output, _ = await run("clients", "app.yaml")
    row = output.decode().splitlines()[1].split()
    assert (status, " ".join(row[1:6])) == (0, "127.0.0.1 session up to date")


@pytest.mark.slow
@pytest.mark.parametrize("target", ["all.zip", "all"])
async def test_export_and_import(registry, run, tmp_path, target):
    text = "\ufeffa: 1\r\n".encode()
    await publish(registry, text)
    await run("put", "b.txt", "--type", "json", "--description", "of: b", "--group", "shop", input=b"{}")
    target = tmp_path / target
    assert (await run("export", str(target)))[1] == f"2 configurations exported to {target}\n".encode()
    assert target.stat().st_mode & 0o77 == 0
    if target.is_dir():
        assert (target / "DEFAULT_GROUP" / "app.yaml").read_bytes() == text
        (target / ".git").mkdir()
        (target / ".git" / "config").write_text("x")
    status, output, _ = await run("import", str(target), "-n", "copy", input="y\n")
    assert (status, output.endswith(b"2 configurations published\n")) == (0, True), output
    assert (await run("get", "app.yaml", "-n", "copy"))[1] == text
    copied = registry.server.configs.catalog.find_config(
        make_config_key("b.txt", namespace="copy", group="shop")
    )
    assert (copied.content, copied.record.type, copied.record.description) == (b"{}", "json", "of: b")
    assert (await run("import", str(target), "-n", "copy"))[1] == b"No changes to publish.\n"
    await run("put", "app.yaml", "-n", "copy", input=b"a: 2")
    assert (await run("import", str(target), "-n", "copy", "--skip-existing"))[
        1
    ] == b"No changes to publish.\n"
    status, output, _ = await run("import", str(target), "-n", "copy", input="n\n")
    assert (status, b"changed  DEFAULT_GROUP  app.yaml" in output) == (1, True)
    assert (await run("get", "app.yaml", "-n", "copy"))[1] == b"a: 2"
    await run("delete", "app.yaml")
    assert ("DEFAULT_GROUP/app.yaml" in (await run("export", str(target)))[2]) is target.is_dir()


@pytest.mark.parametrize("target", ["all.zip", "all"])
async def test_export_replaces_world_readable_files_with_private_files(registry, run, tmp_path, target):
    await publish(registry, b"password: x")
    target = tmp_path / target
    file = target if target.suffix else target / "DEFAULT_GROUP" / "app.yaml"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("old")
    file.chmod(0o644)
    (tmp_path / "linked").hardlink_to(file)
    assert (await run("export", str(target)))[0] == 0
    assert file.stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "linked").read_text() == "old"


async def test_export_uses_the_formal_version_even_if_a_gray_release_matches(registry, run, tmp_path):
    await publish(registry, b"a: 1")
    for data_id in ("app.yaml", "beta.yaml"):  # beta.yaml has no formal version
        await registry.server.configs.writer.publish(
            make_config_key(data_id), b"beta", author=ALICE, gray="beta", rule=GrayRule(ips=("127.0.0.1",))
        )
    await run("export", str(tmp_path / "all"))
    assert {path.name: path.read_bytes() for path in (tmp_path / "all" / "DEFAULT_GROUP").iterdir()} == {
        "app.yaml": b"a: 1"
    }


async def test_exported_dotfiles_are_imported(registry, run, tmp_path):
    await run("put", ".env", input=b"A=1")
    await run("export", str(tmp_path / "all"))
    (tmp_path / "all" / "DEFAULT_GROUP" / ".env.swp").write_text("x")
    status, output, errors = await run("import", str(tmp_path / "all"), "-n", "copy", "--yes")
    assert (status, output.endswith(b"1 configuration published\n"), errors) == (0, True, "")
    assert (await run("get", ".env", "-n", "copy"))[1] == b"A=1"


async def test_import_of_a_flat_directory_reports_invalid_files(registry, run, tmp_path):
    directory = tmp_path / "files"
    directory.mkdir()
    (directory / "app.yaml").write_text("a: 1", encoding="utf-16")
    (directory / "bad.yaml").write_bytes(b"a: \xfc")
    (directory / "a b.yaml").write_bytes(b"a: 1")
    status, output, errors = await run("import", str(directory), "--yes", "--group", "shop")
    assert (status, output.endswith(b"1 configuration published, 1 failed\n")) == (1, True)
    assert "Warning: skipping a b.yaml: invalid data ID" in errors
    assert "shop/bad.yaml: the content is not valid UTF-8" in errors
    assert (await run("get", "app.yaml", "--group", "shop"))[1] == b"a: 1"
    (tmp_path / "bad.zip").write_bytes(b"x")
    assert (await run("import", str(tmp_path / "bad.zip")))[0] == 1


async def test_oversized_files_fail_the_import_unless_skipped(registry, run, tmp_path):
    source = tmp_path / "files"
    source.mkdir()
    for name, size in (("a.txt", 2**20 + 1), ("b.txt", 1), ("c.txt", 2**21)):
        (source / name).write_bytes(b"x" * size)
    status, _, errors = await run("import", str(source), "--yes")
    assert (status, (await run("get", "b.txt"))[0]) == (1, 1)
    assert all(text in errors for text in ("a.txt is 1048577 bytes", "c.txt is", "--skip-unreadable"))
    status, output, errors = await run("import", str(source), "--yes", "--skip-unreadable")
    assert (status, output.endswith(b"1 configuration published\n")) == (0, True)
    assert all(text in errors for text in ("a.txt is", "c.txt is"))


async def test_configurations_are_read_only_through_a_sidecar(registry, run, editor):
    await publish(registry, b"a: 1")
    settings = SidecarSettings(registry=(registry.address,), lookup_port=0, hooks_port=0)
    sidecar = Sidecar(settings)
    async with sidecar.running():
        at = ("--at", f"127.0.0.1:{sidecar.lookup_port}")
        assert (await run("get", "app.yaml", *at)) == (0, b"a: 1", "")
        editor("exit 3")
        for arguments in (("edit", "app.yaml"), ("put", "app.yaml"), ("history", "app.yaml"), ("get",)):
            status, _, errors = await run(*arguments, *at, input=b"a: 2")
            assert (status, "--at HOST:8848" in errors) == (1, True), errors


@pytest.mark.slow
async def test_interrupt_in_the_editor_does_not_abort_the_command(registry, editor):
    # Simulate Ctrl-C, which sends SIGINT to the whole process group.
    editor("""trap '' INT; kill -INT 0; kill -INT 0; echo "a: 3" > "$1" """)
    process = await asyncio.create_subprocess_exec(
        Path(sys.executable).parent / "rollbook",
        *("config", "edit", "app.yaml", "--yes", "--at", registry.url),
        start_new_session=True,
    )
    assert await process.wait() == 0
    assert current_content(registry) == b"a: 3\n"


@pytest.mark.slow
@requires_proc
async def test_interrupt_at_the_prompt_aborts_and_saves_the_edits(registry, editor, tmp_path):
    await publish(registry, b"a: 1\n")
    editor("""echo "a: 3" > "$1" """)
    process = await asyncio.create_subprocess_exec(
        Path(sys.executable).parent / "rollbook",
        *("config", "edit", "app.yaml", "--at", registry.url),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        await process.stdout.readuntil(b"[n]: ")
        # Wait until the process is blocked on stdin. If a signal arrives just before the read, Python does
        # not handle it until the read returns.
        state = Path(f"/proc/{process.pid}/stat")
        await until(lambda: state.read_text().rpartition(")")[2].split()[0] == "S")
        process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(process.wait(), TIMEOUT) == 1
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    (left,) = leftover_files(tmp_path)
    assert left.read_bytes() == b"a: 3\n"


async def test_long_edit_survives_a_closed_connection(registry, run, editor, tmp_path):
    await publish(registry, b"a: 1\n")
    editor(f'echo "a: 2" > "$1"; touch {tmp_path}/open; while [ -e {tmp_path}/open ]; do sleep 0.01; done')
    editing = asyncio.create_task(run("edit", "app.yaml", "--yes"))
    while not (tmp_path / "open").exists():
        await asyncio.sleep(0.01)
    # Simulate the registry's idle timeout.
    connections = list(registry.server.connection_monitor.limiter)
    assert connections
    for connection in connections:
        connection.transport.close()
    await until(lambda: not list(registry.server.connection_monitor.limiter))
    (tmp_path / "open").unlink()
    assert (await editing)[0] == 0
    assert current_content(registry) == b"a: 2\n"


async def test_delete_by_pattern_requires_confirmation(registry, run):
    for name, group in (("a-1", "g"), ("a-2", "h"), ("b-1", "g")):
        await run("put", name, "--group", group, input=b"1")
    every = ("--group", "*")
    assert b"b-1" not in (await run("get", "a-*", *every))[1]
    status, output, _ = await run("delete", "a-*", *every, input="n\n")
    assert (status, b"Delete 2 configurations from namespace public?" in output) == (1, True)
    source = Author(source="configmap shop/a")
    key = make_config_key("a-3", group="g")
    await registry.server.configs.writer.publish(key, b"1", author=source)
    status, output, errors = await run("delete", "a-*", *every, "--yes")
    assert (status, output.splitlines()[-1]) == (1, b"2 configurations deleted, 1 failed")
    assert "g/a-3: forbidden: " in errors
    assert {each["data_id"] for each in json.loads((await run("get", *every, "-o", "json"))[1])} == {
        "a-3",
        "b-1",
    }
    assert (await run("delete", "x*"))[0] == 1

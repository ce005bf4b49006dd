"""Tests that ``rollbook config import`` and ``export`` never omit anything silently."""

import asyncio
import gzip
import os
import pathlib
import shutil
import tracemalloc
import unicodedata

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.configs.config_center import ALICE
from tests.support.configs.zip_files import make_entry, make_zip
from tests.support.platforms.markers import requires_arbitrary_file_names

from rollbook.model.configs import make_config_key
from rollbook_cli.commands import main
from rollbook_cli.configs.directories import DirectoryWriter
from rollbook_common.configs.archive import ArchivedConfig
from rollbook_registry.configs.core.records import GrayRule
from rollbook_registry.configs.core.write_request import ConfigDetails, get_details

pytestmark = pytest.mark.slow


@pytest.fixture
def run(registry):
    async def run(*arguments):
        arguments = ("--at", registry.url, "config", *map(str, arguments))
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        return result.exit_code, result.stderr

    with structlog.testing.capture_logs():
        yield run


async def publish(registry, name, content=b"a: 1", namespace="public", **options):
    group, data_id = name.split("/")
    key = make_config_key(data_id, group=group, namespace=namespace)
    await registry.server.configs.writer.publish(key, content, author=ALICE, **options)


def stored(registry, namespace="public"):
    configs = registry.server.configs.catalog.iter_configs(namespace)
    return {"/".join(c.key.config[1:]): (c.content, get_details(c.record)) for c in configs}


@pytest.mark.parametrize("target", ["all.zip", "all"])
async def test_a_round_trip_keeps_all_names_and_metadata(registry, run, tmp_path, target):
    details = ConfigDetails(
        type="toml",
        description="d",
        tags=("甲", "b"),
        app="商店",
        use="u",
        effect="e",
        schema="{\n}",
        encrypted_data_key="k==",
    )
    await publish(registry, "订单组/cipher-aes-订单.yaml", details=details)
    await publish(registry, "G/described", details=ConfigDetails(description="说明" * 512))
    for name in ("G/.metadata.yml", "G/Thumbs.db", ".hidden/a", "G/café", "G/\uf900", "G/\u1112\u1161"):
        await publish(registry, name, name.encode())
    assert await run("export", tmp_path / target) == (0, "")
    assert await run("import", tmp_path / target, "-n", "copy", "--yes") == (0, "")
    assert stored(registry, "copy") == stored(registry)


async def test_changes_to_only_the_type_or_the_data_key_are_imported(registry, run, tmp_path):
    await publish(registry, "G/a.yaml")
    await publish(registry, "G/cipher-b", details=ConfigDetails(encrypted_data_key="new"))
    await publish(registry, "G/a.yaml", namespace="copy", details=ConfigDetails(type="text"))
    await publish(registry, "G/cipher-b", namespace="copy")
    await run("export", tmp_path / "all.zip")
    assert await run("import", tmp_path / "all.zip", "-n", "copy", "--yes") == (0, "")
    assert stored(registry, "copy") == stored(registry)


async def test_a_zip_file_without_folders_is_imported_into_the_given_group(registry, run, tmp_path):
    source = tmp_path / "flat.zip"
    source.write_bytes(make_zip([(make_entry("订单.yaml", "gbk"), "a: 1"), ("__MACOSX/._a", "x")]))
    status, errors = await run("import", source, "--yes", "--group", "商店")
    assert (status, list(stored(registry))) == (0, ["商店/订单.yaml"])
    assert "read as GBK" in errors


async def test_skipped_files_fail_the_import_even_if_nothing_else_has_changed(registry, run, tmp_path):
    source = tmp_path / "some.zip"
    source.write_bytes(make_zip({"G/a": "1", "G/deep/b": "2", "G/\x1b[2J": "3"}))
    for _ in range(2):
        status, errors = await run("import", source, "--yes", "--skip-existing", "--skip-unreadable")
        assert (status, list(stored(registry))) == (1, ["G/a"])
        assert "skipping G/deep/b: it is in a nested folder" in errors
        assert "\x1b" not in errors


@pytest.mark.parametrize("source", ["all.zip", "all"])
@pytest.mark.parametrize("readme", ["export/README.md", "README.md"])
async def test_a_readme_beside_the_exported_folders_is_skipped(registry, run, tmp_path, source, readme):
    (tmp_path / "all.zip").write_bytes(make_zip({readme: "# Export", "export/G/a.yaml": "a: 1"}))
    shutil.unpack_archive(tmp_path / "all.zip", tmp_path / "all")
    status, errors = await run("import", tmp_path / source, "--yes")
    assert (status, list(stored(registry)), f"skipping {readme}: " in errors) == (0, ["G/a.yaml"], True)


DUMP = "INSERT INTO config_info (data_id, group_id, content) VALUES ('a', 'G', 'b');"


def write_source(directory, files):
    """Write the files both to ``all.zip`` and to the directory ``all``."""
    (directory / "all.zip").write_bytes(make_zip(files))
    shutil.unpack_archive(directory / "all.zip", directory / "all")


@pytest.mark.parametrize("source", ["all.zip", "all"])
@pytest.mark.parametrize("name", ["ruoyi.sql", "sql/ruoyi.sql", "ruoyi.sql.gz", "large.sql"])
async def test_a_sql_dump_is_not_published_as_a_configuration(registry, run, tmp_path, source, name):
    content = DUMP.encode() * (20_000 if name == "large.sql" else 1)
    write_source(tmp_path, {name: gzip.compress(content) if name.endswith(".gz") else content})
    status, errors = await run("import", tmp_path / source, "--yes")
    assert (status, stored(registry)) == (1, {})
    assert f"skipping {name}: it is a SQL dump" in errors


@pytest.mark.parametrize("source", ["all.zip", "all"])
@pytest.mark.parametrize("name", ["部署手册.md", "doc/deploy.md", "shop/接口.MD", "doc/images/flow.png"])
async def test_documentation_with_any_name_is_skipped_with_a_warning(registry, run, tmp_path, source, name):
    write_source(tmp_path, {name: "# Title", "shop/a.yaml": "a: 1"})
    status, errors = await run("import", tmp_path / source, "--yes")
    assert (status, list(stored(registry))) == (0, ["shop/a.yaml"])
    assert f"skipping {name}: it looks like documentation" in errors


@pytest.mark.parametrize(
    "files",
    [
        {"AI_GROUP/prompt.md": "# Prompt", "AI_GROUP/init.sql": DUMP, "shop/query.sql": "SELECT 1"},
        {"shop/prompt.md": "# Prompt", "shop/init.sql": DUMP, ".meta.yml": "shop.prompt~md.app=shop"},
    ],
    ids=["group folder", "legacy export"],
)
async def test_markdown_and_sql_can_be_configurations(registry, run, tmp_path, files):
    write_source(tmp_path, files)
    assert await run("import", tmp_path / "all.zip", "--yes") == (0, "")
    assert stored(registry).keys() == files.keys() - {".meta.yml"}


@pytest.mark.parametrize(("target", "source"), [("all.zip", "all.zip"), ("all", "all"), ("all", "all/G")])
async def test_a_round_trip_keeps_markdown_and_sql(registry, run, tmp_path, target, source):
    await publish(registry, "G/提示词.md")
    await publish(registry, "G/init.sql", DUMP.encode())
    await run("export", tmp_path / target)
    assert await run("import", tmp_path / source, "-n", "copy", "--group", "G", "--yes") == (0, "")
    assert stored(registry, "copy").keys() == stored(registry).keys()


async def test_every_file_in_a_directory_is_imported_or_reported(registry, run, tmp_path):
    source, elsewhere = tmp_path / "source", tmp_path / "elsewhere"
    for folder in (source / "G", source / ".git", elsewhere):
        folder.mkdir(parents=True)
    decomposed = unicodedata.normalize("NFD", "G/café")
    for name in (decomposed, "G/.env", "G/.DS_Store", ".git/config", ".gitignore", "../elsewhere/a"):
        (source / name).write_text("1")
    (source / "G/empty").touch()
    (source / "G/link").symlink_to(elsewhere / "a")
    (source / "G/broken").symlink_to("nowhere")
    (source / "G/loop").symlink_to(source)
    (source / "H").symlink_to(elsewhere)
    os.mkfifo(source / "G/pipe")
    status, errors = await run("import", source, "--yes")
    assert (status, sorted(stored(registry))) == (1, ["G/café", "G/link", "H/a"])
    named = {line.removeprefix("Warning: skipping ").split(":")[0] for line in errors.splitlines()}
    assert named == {"G/.env", "G/empty", "G/broken", "G/loop", "G/pipe"}


@requires_arbitrary_file_names
async def test_a_file_name_that_is_not_utf8_is_reported(registry, run, tmp_path):
    source = tmp_path / "source"
    (source / "G").mkdir(parents=True)
    for name in (b"G/a", b"G/\xb6\xa9"):
        (source / os.fsdecode(name)).write_text("1")
    status, errors = await run("import", source, "--yes")
    assert (status, sorted(stored(registry))) == (1, ["G/a"])
    assert errors.startswith(r"Warning: skipping G/\xb6\xa9:")


async def test_export_warns_about_omitted_gray_releases(registry, run, tmp_path):
    await publish(registry, "G/both")
    await publish(registry, "G/plain")
    for name in ("G/both", "G/only-gray"):
        await publish(registry, name, gray="tag_a", rule=GrayRule(tag="a"))
    warnings = [
        f"Warning: the gray releases of G/{name} are not exported\n" for name in ("both", "only-gray")
    ]
    assert await run("export", tmp_path / "all.zip") == (0, "".join(warnings))


async def test_an_export_fails_if_a_configuration_is_corrupted(registry, run, tmp_path):
    registry.server.configs.catalog.unreadable = frozenset({make_config_key("broken")})
    status, errors = await run("export", tmp_path / "all.zip")
    assert (status, "DEFAULT_GROUP/broken" in errors) == (1, True)
    assert await run("export", tmp_path / "all.zip", "--search", "other") == (0, "")


async def test_an_import_checks_syntax_by_the_stored_type_or_the_extension(registry, run, tmp_path):
    await publish(registry, "G/typed", b"{}", details=ConfigDetails(type="json"))
    await publish(registry, "G/text.json", details=ConfigDetails(type="text"))
    source = tmp_path / "some.zip"
    source.write_bytes(make_zip({"G/new.json": "{", "G/typed": "{", "G/text.json": "{", "G/good.json": "{}"}))
    status, errors = await run("import", source, "--yes")
    warned = [line.split(": ")[1] for line in errors.splitlines()]
    assert (status, warned) == (0, ["G/new.json", "G/typed", "G/text.json"])
    assert await run("import", source, "--yes") == (0, "")


@pytest.mark.parametrize("arguments", [("export", ""), ("import", ""), ("put", "a", "")])
async def test_an_empty_path_is_not_the_current_directory(registry, run, tmp_path, monkeypatch, arguments):
    await publish(registry, "G/a")
    (tmp_path / "current").mkdir()
    monkeypatch.chdir(tmp_path / "current")
    status, errors = await run(*arguments)
    assert (status, "''" in errors, list((tmp_path / "current").iterdir())) == (2, True, [])


async def test_a_name_that_is_too_long_for_a_file_needs_a_zip_file(registry, run, tmp_path):
    await publish(registry, "G/" + "订" * 256)
    await publish(registry, "H/a")
    status, errors = await run("export", tmp_path / "all")
    assert (status, (tmp_path / "all/H/a").exists()) == (1, True)
    assert "cannot store the name" in errors
    assert "export to a .zip file instead" in errors
    await run("export", tmp_path / "all.zip")
    assert await run("import", tmp_path / "all.zip", "-n", "copy", "--yes") == (0, "")
    assert stored(registry, "copy") == stored(registry)


def test_case_insensitive_name_collisions_do_not_overwrite_files(tmp_path):
    class CaseInsensitivePath(pathlib.PosixPath):
        def __truediv__(self, name):
            return super().__truediv__(name.lower())

    with DirectoryWriter(CaseInsensitivePath(tmp_path)) as writer:
        for name in ("g/app", "g/App", "G/other"):
            writer.add(ArchivedConfig(*name.split("/")), name.encode())
    assert [loss.name for loss in writer.losses] == ["g/App", "G/other"]
    assert (tmp_path / "g/app").read_text() == "g/app"


@pytest.mark.thorough
@pytest.mark.parametrize("target", ["all.zip", "all"])
async def test_memory_does_not_grow_with_the_content(registry, run, tmp_path, target):
    for number in range(40):
        await publish(registry, f"G/{number}", b"x" * 500_000)
    await run("export", tmp_path / "warm-up.zip", "--search", "39")
    tracemalloc.start()
    try:
        assert await run("export", tmp_path / target) == (0, "")
        assert await run("import", tmp_path / target, "--yes") == (0, "")
        assert tracemalloc.get_traced_memory()[1] < 8_000_000
    finally:
        tracemalloc.stop()

"""Tests the import of SQL files. `tests/interop` compares the results with those of MariaDB."""

import gzip
import io
import json
import tracemalloc

import pytest
from tests.support.nacos.sql_schema import SCHEMA

from rollbook.errors import Problem
from rollbook_cli.configs.sql import dump

ROWS = """
INSERT INTO config_info VALUES (1, 'app', 'G', 'a: 1', 'wrong', NOW(), '', 'Main', 'yaml', ''),
  (2, 'cipher-db', 'G', 'abc', '', NOW(), 'dev', NULL, NULL, 'a2V5');
INSERT INTO tenant_info VALUES (1, '1', 'dev', '开发', 'Development');
INSERT INTO config_tags_relation VALUES (1, 'blue', 'app', 'G', '', 1);
INSERT INTO users VALUES ('nacos', 'hunter2');
INSERT INTO config_info_gray VALUES ('app');
"""
SCRIPT = SCHEMA + ROWS
INSERT = "INSERT INTO config_info (data_id, group_id, tenant_id, content) VALUES "


def read(script):
    return dump.SqlDump(io.BytesIO(script.encode(errors="surrogateescape")))


@pytest.fixture
def run(cli, registry, tmp_path):
    async def run(*options, script=SCRIPT, **expected):
        (tmp_path / "nacos.sql").write_text(script, "utf-8")
        arguments = "--at", registry.url, "config", "import", tmp_path / "nacos.sql"
        return (await cli(*arguments, *options, **expected)).output

    return run


@pytest.mark.slow
async def test_an_import_includes_namespaces_and_metadata_but_no_users(run, registry):
    preview = await run(input="n\n", status=1)
    for expected in ("NAMESPACE", "New namespace: dev (开发)", "gray releases are not", "users and their"):
        assert expected in preview
    assert "dev" not in await registry.text("/namespaces")

    assert "2 configurations published" in await run("-y")
    (config,) = json.loads(await registry.text("/configs?group=G&namespace=public"))["configs"]
    assert (config["type"], config["description"], config["tags"]) == ("yaml", "Main", ["blue"])
    _, body, headers = await registry.exchange(
        "GET", "/nacos/v1/cs/configs?tenant=dev&group=G&dataId=cipher-db"
    )
    assert (body, headers["Encrypted-Data-Key"]) == (b"abc", "a2V5")
    assert "开发" in await registry.text("/namespaces")
    assert b'"nacos"' not in (await registry.exchange("GET", "/users"))[1]
    assert "No changes" in await run()


@pytest.mark.slow
async def test_a_mapping_moves_only_the_namespace_that_it_names(run, registry):
    await run("-y", "--map-namespace", "public=shop")
    assert await registry.text("/configs/app?group=G&namespace=shop") == "a: 1"
    assert await registry.text("/configs/cipher-db?group=G&namespace=dev") == "abc"


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE config_info SET content = LOAD_FILE('hunter2')",
        "UPDATE config_info SET content = 'hunter2' LIMIT 1",
        "UPDATE config_info SET content = @undefined",
        "UPDATE config_info SET contents = 'x'",
        "UPDATE config_info SET content = 'x' WHERE gmt_create = '2020'",
        "UPDATE users, config_info SET content = password",
        "UPDATE users JOIN config_info ON 1 SET content = password",
        "DELETE c FROM config_info c JOIN users",
        "UPDATE other.config_info SET content = 'x'",
        "INSERT INTO other.config_info VALUES (1)",
        "LOAD DATA INFILE 'hunter2' INTO TABLE config_info",
        "RENAME TABLE config_info TO old",
        "ALTER TABLE config_info DROP COLUMN type",
        "CREATE TRIGGER t AFTER INSERT ON users FOR EACH ROW DELETE FROM config_info",
        "SET @s = 'DELETE FROM config_info'; PREPARE s FROM @s; EXECUTE s",
        "SET @a = 'x'; SELECT 'y' INTO @a; UPDATE config_info SET content = @a",
        "source other.sql",
        'INSERT INTO "config_info" VALUES (1);',
        "BEGIN; DELETE FROM config_info",
        "LOCK TABLES users WRITE",
        "INSERT INTO users VALUES ('hunter2",
        "INSERT INTO users VALUES ('a')\nUPDATE config_info SET content = 'x'",
        INSERT + "('app', 'G', '', 'duplicate')",
        INSERT + "('b', 'G', '', '\udcc5\udce4')",
        f"SET NAMES latin1; {INSERT} ('b', 'G', '', 'é')",
        pytest.param("UPDATE config_info SET content = CONCAT(content, content);" * 40, id="growth"),
        pytest.param(f"UPDATE config_info SET content = {'(' * 5000}1{')' * 5000}", id="nesting"),
        pytest.param(f"UPDATE config_info SET content = {'DATE(' * 25}1{')' * 25}", id="backtracking"),
    ],
)
def test_a_statement_that_cannot_be_applied_is_reported_with_its_line(statement):
    with pytest.raises(Problem, match=rf"line {SCRIPT.count(chr(10)) + 2}: .*Nothing was imported") as caught:
        read(f"{SCRIPT}-- a comment\n{statement};")
    assert "hunter2" not in caught.value.detail


@pytest.mark.parametrize(
    ("script", "message"),
    [("", "expected a zip"), (SCHEMA, "expected a zip"), (f"USE a\n{SCRIPT} USE b; {SCRIPT}", "'a', 'b'")],
    ids=["empty", "no rows", "two databases"],
)
def test_a_script_must_fill_exactly_one_database(script, message):
    with pytest.raises(Problem, match=message):
        read(script)


@pytest.mark.parametrize(
    "end", ["INSERT I", "CREATE TABLE a (id int(1),", "INSERT INTO users VALUES ('a'), (1"]
)
def test_a_script_that_ends_inside_a_statement_is_rejected(end):
    with pytest.raises(Problem, match="may be truncated"):
        read(SCRIPT + end)


def test_a_dump_without_its_closing_comment_is_incomplete():
    assert read(f"-- MySQL dump 10.13{SCRIPT}").losses
    assert not read(f"-- MySQL dump 10.13{SCRIPT}-- Dump completed").losses


def test_rows_that_cannot_be_served_are_losses():
    found = read(
        f"{SCRIPT}{INSERT} ('app', 'G', 'public', 'a: 2'), ('b', 'G', NULL, 'x'), ('c', 'G', '', '')"
    )
    assert len(found.losses) == 3
    assert sorted(map(found.read_text, found.configs)) == [b"a: 2", b"abc"]


def test_a_script_cannot_run_for_long(monkeypatch):
    monkeypatch.setattr(dump, "BASE_SECONDS", 0)
    with pytest.raises(Problem, match="needs more than"):
        dump.SqlDump(io.BytesIO(gzip.compress(b";" * 10**6)))


@pytest.mark.slow
@pytest.mark.parametrize("mebibytes", [30, pytest.param(500, marks=pytest.mark.thorough)])
def test_history_is_not_kept_in_memory(tmp_path, mebibytes):
    with (tmp_path / "dump.sql").open("w+b") as file:
        file.write(SCRIPT.encode() + b"INSERT INTO his_config_info VALUES ('a', 'b')")
        file.writelines([(b",('app','%b')" % (b"key: \\'a value\\'; \\n" * 104)) * 502] * mebibytes)
        file.write(b";")
        tracemalloc.start()
        try:
            assert len(dump.SqlDump(file).configs) == 2
            assert tracemalloc.get_traced_memory()[1] < 10 * 2**20
        finally:
            tracemalloc.stop()


PG_HEADER = "--\n-- PostgreSQL database dump\n--\n\nSET client_encoding = 'UTF8';\n"
PG_TABLE = "public.config_info (data_id, group_id, tenant_id, content)"
PG_COPY = f"{PG_HEADER}COPY {PG_TABLE} FROM stdin;\na\tG\t\tb\n\\.\n"
PG_INSERT = f"INSERT INTO {PG_TABLE} VALUES ('a', 'G', '', 'C:\\new');\n"
POSTGRESQL_DUMPS = {
    "copy.sql": PG_COPY.encode(),
    "inserts.sql": (PG_HEADER + PG_INSERT).encode(),
    "copy.sql.gz": gzip.compress(PG_COPY.encode()),
    "utf-16.sql": PG_COPY.encode("utf-16"),
    "custom.dump": b"PGDMP\x01\x0e\x00\x04\x08",
    "navicat.sql": b'/*\r\n Target Server Type    : PostgreSQL\r\n*/\r\nCREATE TABLE "n"."config_info" ();',
    "rows.sql": b'INSERT INTO "public"."config_info" VALUES (1);',
}


@pytest.mark.slow
@pytest.mark.parametrize("name", POSTGRESQL_DUMPS)
async def test_the_error_for_a_postgresql_dump_names_postgresql(cli, registry, tmp_path, name):
    (tmp_path / name).write_bytes(POSTGRESQL_DUMPS[name])
    result = await cli("--at", registry.url, "config", "import", tmp_path / name, "-y", status=1)
    assert "it is a PostgreSQL dump, and only MySQL dumps are supported" in result.stderr
    assert not list(registry.server.configs.catalog.list_keys())


@pytest.mark.slow
async def test_a_mysql_script_can_mention_postgresql(run):
    header = "/*\n Source Server Type : PostgreSQL\n Target Server Type : MySQL\n*/\n"
    script = f"{header}{INSERT} ('a', 'G', '', '\n-- PostgreSQL database dump\n');"
    assert "1 configuration published" in await run("-y", script=script)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "is_sql"),
    [
        ("#Transport\ntransport.type=TCP\nstore.db.url=jdbc:mysql://127.0.0.1/seata\n", False),
        ("greeting=it's open\n", False),
        (SCRIPT[:-5], True),
    ],
    ids=["seata", "apostrophe", "dump"],
)
async def test_only_a_sql_script_is_reported_as_truncated(cli, registry, tmp_path, text, is_sql):
    (tmp_path / "config.txt").write_text(text, "utf-8")
    result = await cli("--at", registry.url, "config", "import", tmp_path / "config.txt", "-y", status=1)
    assert "`rollbook config put`" in result.stderr
    assert ("may be truncated" in result.stderr) == is_sql

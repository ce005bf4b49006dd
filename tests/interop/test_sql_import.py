"""Compares what `rollbook config import` reads from a script with what MariaDB holds after running it."""

import asyncio
import getpass
import gzip
import io
import os
import random
import shutil
import subprocess
import sys

import pytest
from tests.support.nacos.sql_schema import SCHEMA
from tests.support.registry.servers import starter

from rollbook_cli.configs.sql import statements
from rollbook_cli.configs.sql.dump import SqlDump

MARIADBD = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
pytestmark = pytest.mark.skipif(MARIADBD is None, reason="run tests/interop/install-tools.sh")

PIECES = [
    *"'\"\\;%_`#\n\r\t\0\x1a\b ",
    "\r\n",
    "-- ",
    "/*",
    "*/",
    "/*!40101",
    "),(",
    "\\n",
    "配置",
    "😀",
    "\ufeff",
]
INSERT = "INSERT INTO config_info (data_id, group_id, content) VALUES "


@pytest.fixture(scope="module")
def mariadb(tmp_path_factory):
    """Return a function that runs a client program. The server listens only on a Unix socket."""
    directory = tmp_path_factory.mktemp("db")
    options = ["--no-defaults", f"--socket={directory}/socket", f"--user={getpass.getuser()}"]
    flags = [f"--datadir={directory}", "--skip-networking", "--skip-grant-tables"]

    def run(program, *arguments, script=b""):
        command = [program, *options, "--default-character-set=utf8mb4", *arguments]
        return subprocess.run(command, input=script, stdout=subprocess.PIPE, check=True).stdout

    with subprocess.Popen([MARIADBD, *options, *flags], stderr=subprocess.PIPE) as server:
        assert any(b"ready for connections" in line for line in server.stderr)
        yield run
        server.kill()


def load(mariadb, script):
    """Run a script in a new database, and return the content of each configuration."""
    start = b"DROP DATABASE IF EXISTS nacos; CREATE DATABASE nacos; USE nacos;\n"
    query = b"\n;SELECT 'row', tenant_id, group_id, data_id, HEX(content) FROM config_info;"
    rows = [
        line.split("\t")
        for line in mariadb("mariadb", "-N", script=start + script + query).decode().split("\n")
    ]
    return {f"{r[1] or 'public'}/{r[2]}/{r[3]}": bytes.fromhex(r[4]) for r in rows if r[0] == "row"}


def read(script):
    dump = SqlDump(io.BytesIO(script))
    return {config.name: dump.read_text(config) for config in dump.configs}


def generate():
    rng, script = random.Random(1), SCHEMA
    for number in range(60):
        content = "".join([rng.choice(PIECES), "x", *rng.choices(PIECES, k=40)]).encode().hex()
        tenant = rng.choice(["", "public", "dev"])
        script += "INSERT INTO config_info (data_id, group_id, tenant_id, content) "
        script += f"VALUES ('app-{number}', 'G', '{tenant}', x'{content}');"
        script += f"INSERT INTO his_config_info VALUES ('config_info', x'{content}');\n"
    return script.encode()


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--skip-extended-insert --databases --add-drop-database",
        "--complete-insert --no-create-info --replace",
        "--compact --skip-quote-names --insert-ignore --hex-blob",
        "--no-autocommit --single-transaction",
    ],
)
def test_a_dump_has_the_same_content_as_the_database(mariadb, monkeypatch, options):
    expected = load(mariadb, generate())
    dump = mariadb("mariadb-dump", *options.split(), "nacos")
    assert len(expected) == 60
    monkeypatch.setattr(statements, "CHUNK_BYTES", 7)
    for variant in (dump, b"\xef\xbb\xbf" + dump.replace(b"\n", b"\r\n"), dump.decode().encode("utf-16")):
        assert read(variant) == expected


async def test_the_registry_serves_an_imported_dump_byte_for_byte(mariadb, tmp_path):
    expected = load(mariadb, generate())
    dump = gzip.compress(mariadb("mariadb-dump", "nacos"))
    async with starter(tmp_path) as start:
        registry = await start()
        command = [sys.executable, "-m", "rollbook_cli", "config", "import", "/dev/stdin", "-y", "--at"]
        await asyncio.to_thread(subprocess.run, [*command, registry.url], input=dump, check=True)
        for name, content in expected.items():
            path = "/nacos/v1/cs/configs?tenant={}&group={}&dataId={}".format(*name.split("/"))
            assert (await registry.exchange("GET", path))[1] == content


@pytest.mark.parametrize(
    "script",
    [
        INSERT + r"""('c', 'G', 'it''s "" \a\f\%\_\\%\Z\0\\' " ""and'' \" more"), ('d', 'G', N'é')""",
        INSERT
        + "('c', 'G', 'raw\r\nline\rend\\r\\n'), -- it's; a comment\n # another'\n ('d', /* ' */ 'G', 12)",
        f"/*!40101 {INSERT} ('c', 'G', _utf8mb4'*/') */; /*!999999 DELETE FROM config_info */",
        (
            rf"SET @m = @@sql_mode, sql_mode = 'NO_BACKSLASH_ESCAPES';{chr(10)}{INSERT} ('c', 'G', 'a\n\');"
            rf"SET sql_mode = @m;{chr(10)}{INSERT} ('d', 'G', 'a\n')"
        ),
        "UPDATE config_info SET content = REPLACE(REPLACE(content, 'host', 'db'), '', 'x'), md5 = MD5(id)",
        "UPDATE config_info c SET c.content = CONCAT(content, CHAR(10), id) WHERE id LIKE '_' AND id > 1",
        "UPDATE config_info SET content = 'x' WHERE data_id = 'A' OR data_id IN ('b ', NULL)",
        "UPDATE config_info SET content = 'x' WHERE type = 'YAML' OR NOT (type <> 'json')",
        "UPDATE config_info SET content = 'x' WHERE content NOT LIKE '%HOST%' AND type IS NOT NULL",
        "UPDATE config_info SET content = IFNULL(type, 'x') WHERE data_id NOT IN ('a')",
        "UPDATE config_info SET data_id = 'c', content = data_id, gmt_create = NOW() WHERE id = '1'",
        "UPDATE config_info SET content = LOCATE('S', content) WHERE INSTR(content, 'host') = 0",
        "UPDATE config_info SET content = CASE WHEN id = 1 THEN IF(type IS NULL, 'x', 'y') ELSE 'z' END",
        "CREATE INDEX i ON config_info (type); INSERT INTO users VALUES ('a', 'b')",
        "SET @a = 'x', @B := 'y'; UPDATE config_info SET content = CONCAT(@a, @b)",
        "DELETE FROM config_info WHERE type IS NULL; DELETE FROM users; SELECT * FROM config_info",
        f"BEGIN; DELETE FROM config_info; ROLLBACK; START TRANSACTION; {INSERT} ('c', 'G', 'x'); COMMIT",
        "SET autocommit = 0; UPDATE config_info SET content = 'x'; ROLLBACK",
        f"TRUNCATE config_info; {INSERT} ('c', 'G', 'x'); UPDATE config_info SET content = id",
        INSERT + "('a', 'G', 'x') ON DUPLICATE KEY UPDATE content = CONCAT(content, VALUES(content))",
        "INSERT IGNORE config_info (data_id, group_id, content) VALUE ('a', 'G', 'x'), ('A', 'G', 'y')",
        "REPLACE INTO config_info VALUES (2, 'a', 'G', 'x', '', NULL, DEFAULT, '', '', '')",
        "INSERT INTO config_info SET data_id = 'c', group_id = 'G', content = 'x'",
        (
            "INSERT INTO config_info (data_id, group_id, content, tenant_id) "
            "SELECT data_id, group_id, content, 'dev' FROM config_info WHERE id = 1"
        ),
        (
            "INSERT INTO config_info (data_id, group_id, content, gmt_create) SELECT 'c', 'G', 'x', NOW() "
            "FROM DUAL WHERE NOT EXISTS (SELECT 1 FROM config_info WHERE data_id = 'c')"
        ),
        (
            "ALTER TABLE config_info ADD COLUMN extra int AFTER id, ADD KEY (extra);"
            "INSERT INTO config_info VALUES (9, 0, 'c', 'G', 'x', '', NULL, '', '', '', '')"
        ),
        "CREATE TABLE old AS SELECT * FROM config_info; INSERT INTO old SELECT * FROM config_info",
        f"DELIMITER $$\n{INSERT} ('c', 'G', '$$')$$\nDELIMITER ;\n{INSERT} ('d', 'G', 'x')",
    ],
)
def test_a_script_has_the_same_effect_as_in_the_database(mariadb, script):
    rows = "(data_id, group_id, content, type) VALUES ('a', 'G', 'host: a', 'yaml'), ('b', 'G', 'HOST', NULL)"
    complete = f"{SCHEMA} INSERT INTO config_info {rows};\n{script}".encode()
    assert read(complete) == load(mariadb, complete)

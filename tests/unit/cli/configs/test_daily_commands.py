"""Searching, comparing and importing configurations with the CLI."""

import json
import shutil

import pytest
from tests.support.console.spring_configs import PASSWORD, PROD, TEST, fill_with_environments

pytestmark = pytest.mark.slow


@pytest.fixture
def run(cli, registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    return cli


async def list_names(run):
    listed = json.loads((await run("config", "list", "-o", "json")).stdout)
    return [f"{each['group']}/{each['data_id']}" for each in listed]


def write_files(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"name: {name}\n")
    return folder


async def test_search_prints_the_lines_and_masks_secrets(run, registry):
    await fill_with_environments(registry, ["orders"])
    found = await run("config", "search", "spring.redis.host", "-n", "title:prod")
    assert found.stdout == f"{PROD} (prod)/DEFAULT_GROUP/orders.yaml\n   292: host: redis.shop.svc\n"
    found = await run("config", "search", "-", "-A", input=f"{PASSWORD}\n")
    assert found.stdout.count("password: «••••••»") == 2
    assert "Use -A" in (await run("config", "search", "spring.redis.host", status=1)).stdout


async def test_diff_lists_missing_keys_and_mentions_line_endings(run, registry):
    await fill_with_environments(registry, ["orders"])
    result = await run(
        "config", "diff", "orders.yaml", "-n", PROD, "--from-namespace", "title:test", status=1
    )
    assert result.stderr.splitlines() == [
        "Note: secrets are masked. To show them or create a patch, use --reveal.",
        "Note: the line endings change from CRLF to LF.",
        f"Key only in {TEST}: spring.redis.timeout is 3s",
    ]
    assert [line for line in result.stdout.splitlines()[2:] if line[0] in "+-"] == ["-    timeout: 3s"]


@pytest.mark.parametrize("is_zipped", [False, True])
async def test_import_puts_folders_of_services_into_the_given_group(run, tmp_path, is_zipped):
    source = write_files(tmp_path / "in", "orders/orders.yaml", "stock/src/stock.yaml", "README.md", ".git/x")
    if is_zipped:
        source = shutil.make_archive(tmp_path / "in", "zip", source)
    result = await run("config", "import", source, "--group", "DEFAULT_GROUP", "-y")
    assert "skipping README.md" in result.stderr
    assert await list_names(run) == ["DEFAULT_GROUP/orders.yaml", "DEFAULT_GROUP/stock.yaml"]


async def test_import_says_which_groups_it_keeps(run, tmp_path):
    names = "SEATA_GROUP/license.yaml", "SEATA_GROUP/readme.zh-CN.md", "app.yaml", "LICENSE", "配置说明.txt"
    result = await run("config", "import", write_files(tmp_path / "in", *names), "--group", "SHOP", "-y")
    assert "--group does not apply to the groups in" in result.stderr
    assert await list_names(run) == ["SEATA_GROUP/license.yaml", "SHOP/app.yaml"]


async def test_import_does_not_choose_between_files_with_the_same_name(run, tmp_path):
    source = write_files(tmp_path / "in", "dev/app.yaml", "prod/app.yaml")
    result = await run("config", "import", source, "--group", "SHOP", "-y", status=1)
    assert "several files with different content" in result.stderr


async def test_import_names_the_nacos_servers_in_a_configuration(run, tmp_path):
    lines = "a.server-addr=10.1.2.3:8848", "b.serverAddr=127.0.0.1", "c=nacos://old?x=1", "d.server-addr=${A}"
    (tmp_path / "app.properties").write_text("\n".join(lines))
    result = await run("config", "import", tmp_path / "app.properties", "-y")
    assert "names the server 10.1.2.3:8848, old. If" in result.stderr


async def test_import_publishes_one_file_or_says_what_it_expected(run, tmp_path):
    source = write_files(tmp_path / "in", "app.YAML", "nginx.conf")
    await run("config", "import", source / "app.YAML", "-y")
    assert await list_names(run) == ["DEFAULT_GROUP/app.YAML"]
    result = await run("config", "import", source / "nginx.conf", "-y", status=1)
    assert "is not a zip file or a readable SQL script" in result.stderr


@pytest.mark.parametrize("marker", ["M!100100", "M!", "!100100", "!50700"])
async def test_import_runs_the_version_comments_that_a_server_would_run(run, tmp_path, marker):
    (tmp_path / "nacos.sql").write_text(
        "/*M!999999\\- enable the sandbox mode */\n"
        "/*M!100616 SET @OLD_NOTE_VERBOSITY=@@NOTE_VERBOSITY, NOTE_VERBOSITY=0 */;\n"
        "INSERT INTO config_info (data_id, group_id, tenant_id, content)\n"
        "VALUES ('a', 'DEFAULT_GROUP', '', 'old');\n"
        f"/*{marker} UPDATE config_info SET content = 'new' */;\n"
        "/*M!100616 SET NOTE_VERBOSITY=@OLD_NOTE_VERBOSITY */;\n"
    )
    await run("config", "import", tmp_path / "nacos.sql", "-y")
    assert (await run("config", "get", "a")).stdout == "new"

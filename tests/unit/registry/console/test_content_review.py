"""The console's review step: its findings, its permission check, and how it handles large content."""

import asyncio
import html
import json
import re
from functools import partial
from urllib.parse import quote_plus

import aiohttp
import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.configs.config_center import ALICE, KEY
from tests.support.configs.content_samples import EVERYDAY
from tests.support.console.html_client import visitor
from tests.support.registry.logins import start_with_users

from rollbook.model.configs import make_config_key
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_cli.commands import main
from rollbook_registry.configs.core.write_request import ConfigWrite
from rollbook_registry.console.configs import pages
from rollbook_registry.console.framework.forms import MAX_CONTENT_FORM_BYTES, MAX_DETAIL_BYTES
from rollbook_registry.console.views.config_text import MAX_DIFF_CHARACTERS, compare_texts

pytestmark = pytest.mark.slow

CONFIGS = "/console/configs/public/DEFAULT_GROUP"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


async def run_cli(registry, *arguments):
    """Run a command and return the findings that it printed."""
    with structlog.testing.capture_logs():
        result = await asyncio.to_thread(CliRunner().invoke, main, ("--at", registry.url, *arguments))
    assert result.exit_code == 0, result.output
    return re.findall(r"^Warning: \S+ line (.*)", result.stderr, re.MULTILINE)


@pytest.mark.parametrize("cli_step", [5, pytest.param(1, marks=pytest.mark.thorough)])
async def test_the_console_and_the_cli_report_the_same_findings(
    registry, ann, tmp_path, monkeypatch, cli_step
):
    for number, (name, text, expected) in enumerate(EVERYDAY):
        await ann.open(f"{CONFIGS}/{name}/edit")
        page = await ann.submit(text=re.sub(r"\r?\n", "\r\n", text))
        shown = [html.unescape(line) for line in re.findall(r'role="alert">Line (.*?)\.(?: <a|</p>)', page)]
        assert len(shown) == len(expected), name
        assert ("Publish anyway" in page) is bool(expected), name
        if number % cli_step:
            continue

        file = tmp_path / name
        file.write_bytes(text.encode())
        assert await run_cli(registry, "config", "put", name, str(file)) == shown, name
        monkeypatch.setenv("VISUAL", f"cp {file}")
        assert await run_cli(registry, "config", "edit", "--yes", f"edited-{name}") == shown, name

        manifest = tmp_path / "manifest.json"
        spec = {"dataId": f"applied-{name}", "file": name}
        record = {"kind": "Configuration", "metadata": {"name": name}, "spec": spec}
        manifest.write_text(json.dumps({"apiVersion": "rollbook.io/v1alpha1", **record}))
        assert await run_cli(registry, "apply", "-f", str(manifest)) == shown, name


async def test_converted_xml_gets_a_warning_about_its_declaration(registry, tmp_path):
    template = '<?xml version="1.0" encoding="{}"?><a>配置</a>'
    (tmp_path / "a.xml").write_text(template.format("UTF-16"), encoding="utf-16")
    [warning] = await run_cli(registry, "config", "put", "a.xml", str(tmp_path / "a.xml"))
    assert "declares the encoding UTF-16 but is stored as UTF-8" in warning
    assert await registry.text("/configs/a.xml") == template.format("UTF-16")


async def test_a_reader_is_rejected_before_the_draft_is_read(start):
    registry = await start_with_users(partial(start, anonymous_configs="read"))
    finished = asyncio.Event()

    async def send_incomplete_form():
        yield b"text="
        await finished.wait()

    async with visitor(registry) as ann:
        await ann.log_in("ann", "correct horse")
        url = f"{registry.url}{CONFIGS}/app.toml/edit"
        async with ann.http.post(url, data=send_incomplete_form(), headers=FORM) as response:
            assert response.status == 403
            assert "is not allowed to write" in await response.text()
            finished.set()


@pytest.mark.parametrize(
    ("body", "status", "message"),
    [
        pytest.param(b"a" * (MAX_CONTENT_FORM_BYTES + 1), 413, str(MAX_CONFIG_BYTES), id="body"),
        pytest.param(b"text=" + b"a" * 3 * MAX_CONFIG_BYTES, 413, str(MAX_CONFIG_BYTES), id="text"),
        pytest.param(b"text=a&tags=" + b"," * MAX_DETAIL_BYTES, 413, str(MAX_DETAIL_BYTES), id="details"),
        pytest.param(b"a=1&" * 201, 400, "at most 200 fields", id="fields"),
        pytest.param(b"text=%FF", 400, "UTF-8", id="encoding"),
    ],
)
@pytest.mark.filterwarnings("ignore:Sending a large body")
async def test_a_rejected_form_names_the_limit(registry, body, status, message):
    url = f"{registry.url}{CONFIGS}/app.yaml/edit"
    async with aiohttp.ClientSession() as http, http.post(url, data=body, headers=FORM) as response:
        assert response.status == status
        assert message in await response.text()


async def test_large_content_survives_decoding_and_escaping_in_pieces(registry, ann):
    text = "<配 &😀\"+%41'a<!-- content -->\n" * 10_001
    assert len(quote_plus(text)) > 200_000
    await ann.open(f"{CONFIGS}/large.txt/edit")
    await ann.submit(text=text)
    await ann.submit(step="publish")
    assert await registry.text("/configs/large.txt") == text
    assert html.unescape(re.search(r'<pre tabindex="0"><code>([^<]*)</code>', ann.text)[1]) == text
    async with ann.http.head(f"{registry.url}{CONFIGS}/large.txt") as response:
        assert (response.status, response.content_type) == (200, "text/html")


def test_a_long_line_is_shown_where_it_differs():
    old = b"a" * 50_000 + b"OLD" + b"z" * 50_000 + b"\n"
    _, removed, added = compare_texts(old, old.replace(b"OLD", b"NEW"))
    assert removed.text.startswith("-[49,960 characters not shown]" + "a" * 40 + "OLDz")
    assert added.text.startswith("+[49,960 characters not shown]" + "a" * 40 + "NEWz")
    assert added.text.endswith("z[40,043 characters not shown]")


def test_truncated_diff_reports_the_number_of_omitted_lines():
    *shown, note = compare_texts(b"", (b"a" * 999 + b"\n") * 1000)
    assert sum(len(line.text) for line in shown) <= MAX_DIFF_CHARACTERS
    assert note.text == f"Diff truncated. Lines not shown: {1001 - len(shown)}"


async def test_histories_and_comparisons_are_paginated(registry, ann, monkeypatch):
    monkeypatch.setattr(pages, "ROWS_PER_PAGE", 3)
    writer = registry.server.configs.writer
    for number in range(6):
        await writer.publish(KEY, b"a: %d" % number, author=ALICE)
    names = {"public": ["b", "c", "d"], "test": ["app.yaml", "e"]}
    writes = [ConfigWrite(make_config_key(n, namespace=space), b"x") for space in names for n in names[space]]
    await writer.write_all(writes, author=ALICE)

    for query, versions in (("", "543"), ("?page=2", "21")):
        assert re.findall(r'"Version">(\d)', await ann.open(f"{CONFIGS}/app.yaml{query}")) == list(versions)
    for query, rows in (("", ["app.yaml", "b", "c"]), ("&page=2", ["d", "e"])):
        page = await ann.open(f"/console/configs/compare?from=public&to=test{query}")
        assert re.findall(r">([\w.]+)</a> <small>", page) == rows

"""The console in Chinese: the catalog, the choice of language, and text that was not marked."""

from __future__ import annotations

import ast
import html
import inspect
import io
import re
from contextvars import copy_context

import pytest
from babel.messages.mofile import read_mo
from tests.console import screenshots
from tests.support.console import catalogs, shop_data
from tests.support.console.chromium import register
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET, start_with_users

from rollbook_registry.configs.parse_and_diff_queue import run_by_size
from rollbook_registry.console.framework.rendering import TEMPLATE_DIRECTORY
from rollbook_registry.console.text.api_phrases import PHRASES, translate_phrase
from rollbook_registry.console.text.translation import LANGUAGE, choose_language
from rollbook_registry.console.views.config_text import compare_texts
from rollbook_registry.naming.event_history import REMOVAL_REASONS
from rollbook_registry.naming.merge import MergeRule

CHINESE = {"Accept-Language": "zh-CN,zh;q=0.9,en;q=0.8"}
IDENTIFIERS = "DEFAULT English Helm UTC admin administrator editor https ops session tcp text unset viewer"
"""Names and API values that pages show as they are, in addition to the sample data."""


def find_words(text):
    return set(re.findall(r"(?<![\w-])[A-Za-z]{2,}(?![\w-])", text, re.ASCII))


def find_visible_words(page):
    page = re.sub(r"<(code|pre|textarea|datalist)\b.*?</\1>", " ", page, flags=re.DOTALL)
    labels = re.findall(r'(?:label|title)="([^"]*)"', page)
    return find_words(html.unescape(" ".join([re.sub(r"<[^>]*>", " ", page), *labels])))


@pytest.mark.slow
@pytest.mark.parametrize("path", catalogs.CATALOGS, ids=lambda path: path.parts[-3])
def test_every_message_is_translated_and_compiled_with_the_same_placeholders_and_markup(path):
    catalog = catalogs.read_catalog(path)
    assert {m.id for m in catalog} == {m.id for m in catalogs.extract_messages()}, "run make translations"
    assert catalogs.find_untranslated(catalog) == []
    # A quotation mark in a translation would end an HTML attribute.
    syntax = re.compile(r'%\(\w+\)s|\{\w+\}|<[^>]*>|[%<>&"]')
    for message in list(catalog)[1:]:
        english, texts = (
            (message.id[1], message.string) if message.pluralizable else (message.id, [message.string])
        )
        expected = sorted(part for part in syntax.findall(english) if part != '"')
        for text in texts:
            assert sorted(syntax.findall(text)) == expected, english

    def read_compiled(data):
        return {m.id[0] if m.pluralizable else m.id: m.string for m in read_mo(io.BytesIO(data)) if m.id}

    compiled = path.with_suffix(".mo").read_bytes()
    assert read_compiled(compiled) == read_compiled(catalogs.compile_catalog(catalog)), (
        "run make translations"
    )


@pytest.mark.slow
def test_templates_mark_all_their_text_and_never_use_a_variable_as_a_message():
    for path in TEMPLATE_DIRECTORY.iterdir():
        source = path.read_text()
        assert not re.search(r"\b(_|n?gettext)\([^\"']", source), f"{path.name}: messages are not escaped"
        source = re.sub(r"\{% (set attributes|block live) .*", "", source)
        text = re.sub(r"\{\{.*?\}\}|\{%.*?%\}|\{#.*?#\}", " ", source, flags=re.DOTALL)
        assert find_visible_words(text) <= {"Rollbook", "Nacos"}, path.name


@pytest.mark.slow
async def test_chinese_pages_contain_no_english_besides_names_and_sample_data(tmp_path):
    tree = ast.parse(inspect.getsource(shop_data))
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    data = [str(n.value) for n in ast.walk(tree) if isinstance(n, ast.Constant) and n not in docstrings]
    terms = [
        re.sub(r"%\(\w+\)s|<.*>", " ", str(m.string))
        for m in catalogs.read_catalog(catalogs.CATALOGS[0])
        if m.id
    ]
    allowed, found = find_words(" ".join([*data, *terms, IDENTIFIERS])), {}
    async with screenshots.run_registries(tmp_path) as registries:
        for registry, shots in registries:
            async with visitor(registry) as browser:
                if shots is screenshots.SHOP:
                    await browser.log_in("root", SECRET)
                for path in dict.fromkeys(shot.path for shot in shots if not shot.name.startswith("error")):
                    browser.http.cookie_jar.clear(lambda cookie: cookie.key == "rollbook-namespace")
                    page = await browser.open(path, **CHINESE)
                    assert browser.status == 200, path
                    found |= dict.fromkeys(find_visible_words(page) - allowed - find_words(path), path)
    assert found == {}


@pytest.mark.parametrize(
    ("cookie", "header", "language"),
    [
        ("", "", "en"),
        ("", "ZH-Hans-CN", "zh-CN"),
        ("", "en-US,zh", "en"),
        ("", "de, en;q=0.5, zh; q=0.7", "zh-CN"),
        ("", "zh;q=0", "en"),
        ("", "zh;q=high,;;", "en"),
        ("en", "zh", "en"),
        ("unknown", "zh", "zh-CN"),
    ],
)
def test_the_cookie_takes_precedence_over_the_preferences_of_the_browser(cookie, header, language):
    assert choose_language(cookie, header) == language


@pytest.mark.slow
async def test_the_switcher_works_before_login_and_affects_only_one_viewer(start):
    registry = await start_with_users(start)
    login, switch = "/console/login?next=/console/roles", "/console/language?to=zh-CN"
    async with visitor(registry) as browser, visitor(registry) as other:
        assert f'href="{switch}"' in await browser.open(login)
        assert "<h1>登录</h1>" in await browser.open(switch, Referer=registry.url + login)
        assert browser.path == login
        assert "<h1>Log in</h1>" in await other.open(login)
        assert "<h1>参数无效</h1>" in await browser.open("/console/language?to=xx")
        for referrer in ("", "http://[", f"{registry.url}/console/logout"):
            assert '<html lang="zh-CN">' in await browser.open(switch, Referer=referrer)
            assert browser.status == 200


@pytest.mark.slow
async def test_parameters_are_escaped_once_and_the_api_stays_in_english(start):
    registry = await start()
    await register(registry, "orders")
    async with visitor(registry) as browser:
        await browser.open("/console/language?to=zh-CN")
        assert "没有找到“&lt;b&gt;%s”的结果" in await browser.open("/console/search?q=%3Cb%3E%25s")
        service = await browser.open("/console/services/public/DEFAULT_GROUP/orders")
        instance = re.search(r'href="([^"]*)/offline"', service)[1]
        await browser.open(f"{instance}/offline")
        assert "已在 orders 中下线" in await browser.submit(reason="<b>%(x)s")
        assert "&lt;b&gt;%(x)s。" in await browser.open(f"{instance}/online")
    status, body, _ = await registry.exchange("GET", "/configs/missing", headers=CHINESE)
    assert (status, body.isascii()) == (404, True)


async def test_diffs_are_translated_in_their_worker_thread():
    token = LANGUAGE.set("zh-CN")
    try:
        lines = await run_by_size(0, compare_texts, b"a\n", "\ufeffa\n".encode())
    finally:
        LANGUAGE.reset(token)
    assert lines[-1].text == "+[字节顺序标记]a"


def test_health_reasons_are_translated_and_their_details_are_kept():
    context = copy_context()
    context.run(LANGUAGE.set, "zh-CN")
    rules = {rule.value.removeprefix("not listed: ") for rule in MergeRule}
    assert rules | set(REMOVAL_REASONS.values()) <= set(PHRASES)
    for reason, kept in {
        f"{MergeRule.CHECK_FAILED.value} (Connection refused); it is disabled": "Connection refused",
        "it was removed because app removed it": "app",
        "an unknown reason": "an unknown reason",
    }.items():
        assert find_words(context.run(translate_phrase, reason)) == find_words(kept)
        assert translate_phrase(reason) == reason

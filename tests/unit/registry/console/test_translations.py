"""The console in Chinese: the catalog, the choice of language, and text that was not marked."""

# ruff: noqa: RUF001  # Chinese punctuation

import ast
import html
import inspect
import io
import itertools
import re
from contextvars import copy_context

import msgspec
import pytest
from babel.messages.mofile import read_mo
from tests.console import screenshots
from tests.support.console import catalogs, shop_data
from tests.support.console.chromium import register
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET, start_with_users

from rollbook.errors import bad_value, prefix_problem_field
from rollbook.model.identifiers import ServiceKey
from rollbook.phrases import Phrase
from rollbook_registry.configs.parse_and_diff_queue import run_by_size
from rollbook_registry.console.framework.rendering import TEMPLATE_DIRECTORY
from rollbook_registry.console.text.translation import LANGUAGE, choose_language, gettext, translate
from rollbook_registry.console.views.config_text import compare_texts
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.merge import MergeRule
from rollbook_registry.naming.reports.event_history import ADDRESS_AUTHOR_PREFIX, REMOVAL_REASONS, PastEvent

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


def in_chinese(function, *arguments):
    context = copy_context()
    context.run(LANGUAGE.set, "zh-CN")
    return context.run(function, *arguments)


def test_every_health_and_removal_reason_is_translated():
    event = PastEvent(0.0, ServiceKey("public", "DEFAULT_GROUP", "orders"), "", EventReason.FORCED, 1)
    removals = [
        msgspec.structs.replace(event, reason=reason).describe_removal() for reason in REMOVAL_REASONS
    ]
    by_address = msgspec.structs.replace(event, by=ADDRESS_AUTHOR_PREFIX + "10.0.0.7").describe_removal()
    for phrase in [*(rule.describe() for rule in MergeRule), *removals, by_address]:
        assert find_words(in_chinese(translate, phrase)) <= {"Operator", "Pod", "Sidecar"}, str(phrase)
    assert [str(rule.describe()) for rule in MergeRule] == [rule.value for rule in MergeRule]
    assert str(by_address) == "a client at 10.0.0.7 removed it"


@pytest.mark.parametrize("text", ["app", "an administrator", "it is disabled", "%(author)s 100%", ""])
def test_user_text_is_never_translated_or_formatted(text):
    assert in_chinese(translate, text) == text
    translated = in_chinese(translate, Phrase("%(author)s removed it", author=text))
    assert translated == in_chinese(gettext, "%(author)s removed it").replace("%(author)s", text)


def test_a_reworded_phrase_is_extracted_as_a_new_message():
    source = 'Problem("conflict", Phrase("now " "%(why)s", why=Phrase("later")), accepted=gettext_noop("x"))'
    assert sorted(catalogs.find_phrases(source)) == ["later", "now %(why)s", "x"]


def test_an_error_stays_translatable_when_its_field_is_qualified_and_is_sent_in_english():
    problem = prefix_problem_field("check.", bad_value("port", "%s", Phrase("a number")))
    assert in_chinese(translate, problem.detail_phrase) == "输入值 '%s' 无效：必须是数字"
    sent = msgspec.to_builtins(in_chinese(problem.details))
    assert (sent["detail"], sent["accepted"]) == ("invalid check.port '%s': must be a number", "a number")


def test_the_catalog_has_one_word_for_cloning_and_another_for_the_clipboard():
    translations = {m.id: m.string for m in catalogs.read_catalog(catalogs.CATALOGS[0]) if m.id}
    for message, text in translations.items():
        if "复制" in text:
            assert message in {"Copy", "Copied"} or "before you copy content" in message
    assert translations["Copy to"] == "克隆到"


def find_alert(page):
    return html.unescape(re.search(r'(?:role="alert"|class="note warn")>([^<]*)', page)[1])


@pytest.mark.slow
async def test_common_form_errors_are_in_chinese(start):
    registry = await start_with_users(start)
    async with visitor(registry) as browser, visitor(registry) as other:
        for each in (browser, other):
            await each.open("/console/language?to=zh-CN")
        await browser.log_in("root", "wrong")
        assert find_alert(browser.text) == "用户名或密码错误。"
        await browser.log_in("root", SECRET)

        await browser.open("/console/new-user")
        assert "至少 8 个字符" in find_alert(await browser.submit(username="bob", password="short"))
        assert "已存在" in find_alert(await browser.submit(username="root", password=SECRET))

        settings = "/console/services/public/DEFAULT_GROUP/orders/settings"
        await browser.open(settings)
        assert find_alert(await browser.submit(protect_threshold="x")) == "必须是：数字"
        assert find_alert(await browser.submit(protect_threshold="2")) == "必须是：介于 0 和 1 之间的数字"
        assert "此记录在你打开表单后已被删除" in find_alert(
            await browser.submit(protect_threshold="1", version="old")
        )

        await other.log_in("ann", SECRET)
        assert "ann 无权修改命名空间" in find_alert(await other.open("/console/new-namespace"))


@pytest.mark.thorough
async def test_no_form_rejects_a_value_in_english(start):
    registry = await start_with_users(start)
    service = "/console/services/public/DEFAULT_GROUP/orders"
    forms = {
        "/console/new-user": {"username": "bob", "password": SECRET},
        "/console/new-role": {"name": "ops"},
        "/console/new-namespace": {"namespace": "shop"},
        f"{service}/settings": {},
        f"{service}/settings/split": {},
        "/console/register": {"service": "db", "ip": "127.0.0.1", "port": registry.url.rpartition(":")[2]},
    }
    english = set()
    async with visitor(registry) as browser:
        await browser.open("/console/language?to=zh-CN")
        await browser.log_in("root", SECRET)
        for path, required in forms.items():
            await browser.open(path)
            assert browser.status == 200, path
            names = re.findall(
                r'<(?:input(?! type="(?:hidden|checkbox|search))|textarea)[^>]* name="([^"]+)"', browser.text
            )
            for name, value in itertools.product(names, ["", "(=", "-5", "1e9", "k=" + "9" * 20_000]):
                if (name, value) in {("ip", "-5"), ("ip", "1e9")}:
                    continue  # the registry might accept these as host names, and check their health
                await browser.open(path)
                page = await browser.submit(**required | {name: value})
                if browser.status == 400 and re.search(r"[a-z]+ [a-z]+ [a-z]+", alert := find_alert(page)):
                    english.add(f"{name}: {alert}")
    assert english == set()


@pytest.mark.parametrize(("language", "ending"), [("en", "can do this"), ("zh-CN", "此操作")])
def test_a_denial_does_not_name_the_flag_for_service_accounts(language, ending):
    template = "%(name)s is not allowed to %(action)s: only administrators can do this"
    denial = Phrase(f"{template} (--administrator-accounts)", name="ann", action="manage users")
    with LANGUAGE.set(language):
        assert translate(denial).endswith(ending)

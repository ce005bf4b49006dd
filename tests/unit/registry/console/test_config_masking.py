"""Masking and highlighting of configuration content."""

import html
import re
from unittest.mock import Mock

import pytest
from tests.support.programs.cpu_time import assert_linear_time

from rollbook.model.config_content_validation import MASK
from rollbook_common.configs import secret_masking as masking
from rollbook_common.configs.secret_masking import mask_secrets
from rollbook_registry.console.text import highlighting
from rollbook_registry.console.text.highlighting import MAX_HIGHLIGHTED_BYTES, highlight_lines
from rollbook_registry.console.views.config_text import compare_texts

# Each secret contains "S3". The word "visible" must survive.
SECRETS = {
    "properties": [
        "spring.datasource.password=S3 #S3\nvisible=1",
        "\ufeffdb.pwd : S3\\\r\n  S3\r\nvisible=1",
        "db.password S3\nvisible=1",
        'api.keys[0]="S3"S3\nvisible=1',
        "#password=S3\nvisible=1",
        "url=jdbc:mysql://visible:3306/db?password=S3&visible=1",
        "url=jdbc:sqlserver://db;password=S3;visible=1",
        "url=jdbc:oracle:thin:app/S3@visible",
        "jaas=PlainLoginModule required username='visible' password='S3';",
        "oss.ak=S3\noss.sk=S3\nOSS_SK=S3\nossSk=S3\ntask=visible",
        "mail.authCode=S3\nmail.auth-code=S3\nMAIL_AUTHCODE=S3\n邮箱授权码=S3\nvisible=1",
        "nacos.core.auth.server.identity.value=S3\nNACOS_AUTH_IDENTITY_VALUE=S3\nvisible=1",
        "数据库密码=S3\nvisible=1",
    ],
    "yaml": [
        "db:\n  password: S3\n  visible: 1",
        "password: S3\n  S3\nvisible: 1",
        "password:\n  S3\nvisible: 1",
        "- clientSecret: |-\r\n    S3\r\n\r\n    S3: S3\r\n  visible: 1",
        "token: &a !!str >2 # visible\n  S3\nvisible: 1",
        "password: 'S3''S3\n  S3'\nvisible: 1",
        '"password": "S3\\"S3"\nvisible: 1',
        "password: {cipher}S3\nvisible: 1",
        "password: ${DB_PASSWORD:S3}\nvisible: 1",
        "tokens:\n- S3\n# S3\n- S3\nvisible: 1",
        "secrets:\n  db: S3\n  ttl: visible\n  pem: |\n    S3: S3\nvisible: 1",
        "credentials:\n  url: https://a:S3@host\nvisible: 1",
        "db: {visible: 1, password: S3}",
        "env:\n- name: DB_PASSWORD\n  value: S3\n- name: visible",
        "url: redis://:S3@S3/S3@visible:6379",
        "dsn: app:S3@tcp(visible)/db",
        "oss:\n  sk: S3\n  peak: visible",
        "server:\n  identity:\n    value: S3\nvisible: 1",
        "tls:\n  key: S3\n  visible: 1",
        "aliyun:\n  accessKeyId: S3\n  visible: 1",
    ],
    "json": [
        '{"apiKey":"S3\\"S3","visible":1}',
        '{"password":\n  "S3", "visible": 1}',
        '{"password"\n  : "S3", "visible": 1}',
        '{"pin_token":53,"visible":1}',
        '{"secrets":{"visible":"S3]","b":["S3"]},"c":"visible"}',
        '[{"key":"password","value":"S3"},{"key":"visible","value":1}]',
        '{"visible":"{\\"password\\":\\"S3\\"}"}',
        '{"a":"-----BEGIN PRIVATE KEY-----\\nS3\\n-----END PRIVATE KEY-----","visible":1}',
        '{"a":"amqp:\\/\\/app:S3@visible"}',
        '{"visible":1,"password":"S3',
    ],
    "xml": [
        "<password>S3</password><a>visible</a>",
        '<db:Password encrypted="no">\n S3\n</db:Password>visible',
        "<secret><![CDATA[S3<S3]]></secret>visible",
        "<db password='S3' user='visible'/>",
        '<property name="password" value="S3"/><add key="visible" value="1"/>',
        '<property name="password" type="string" value="S3"/>visible',
        '<property value="S3" name="password"/>visible',
        '<entry key="db.password">S3</entry>visible',
        "<name>db.password</name>\n<value>S3</value>visible",
        "<key>password</key><string>S3</string>visible",
        "<passwords><item>S3</item><item>S3</item></passwords>visible",
    ],
    "toml": [
        'password = """\nS3\n"S3"\n"""\nvisible = 1',
        "password = '''S3\nS3'''\nvisible = 1",
        'tokens = [\n  "S3",\n  "S3",\n]\nvisible = 1',
        '[secrets]\ndb = "S3"\nmq=53\n[other]\na = "visible"',
    ],
    "text": [
        "export AWS_SECRET_ACCESS_KEY=S3\nvisible",
        "PGPASSWORD=S3\nvisible",
        "run --password S3 --token 'S3 S3' --visible",
        "requirepass S3\nvisible",
        "Authorization: Basic S3\nvisible",
        "visible\n-----BEGIN RSA PRIVATE KEY-----\nS3\nS3",
        f"visible ghp_{'S3' * 18} https://{'S3' * 18}@host eyJ{'S3.' * 18}",
    ],
}


@pytest.mark.parametrize(("kind", "text"), [(kind, text) for kind in SECRETS for text in SECRETS[kind]])
def test_secrets_are_masked_and_lines_keep_their_numbers(kind, text):
    masked = mask_secrets(text.encode(), kind).decode()
    assert not re.search("S3|53", masked), masked
    assert (masked.count("visible"), masked.count("\n")) == (text.count("visible"), text.count("\n")), masked


TOKEN = "S3aB-" * 7
BOT_URLS = [
    f"hooks.slack.com/services/T01/B01/{TOKEN}",
    f"hooks.slack.com/triggers/T01/123/{TOKEN}",
    f"open.feishu.cn/open-apis/bot/v2/hook/{TOKEN}",
    f"open.larksuite.com/open-apis/bot/hook/{TOKEN}",
    f"www.feishu.cn/flow/api/trigger-webhook/{TOKEN}",
    f"discord.com/api/v10/webhooks/123456789012345678/{TOKEN}",
    f"api.telegram.org/bot123456:{TOKEN}/sendMessage",
    f"proxy.example/bot123456:{TOKEN}",
    f"oapi.dingtalk.com/robot/send?access_token={TOKEN}",
    f"qyapi.weixin.qq.com/cgi-bin/webhook/send?key={TOKEN}",
    f"shop.webhook.office.com/webhookb2/a-1@b-2/IncomingWebhook/{TOKEN}/c-3",
    f"a.logic.azure.com:443/workflows/1/triggers/manual/paths/invoke?sv=1.0&sig={TOKEN}",
    f"chat.example/hooks/{'s3' * 13}",
]


@pytest.mark.parametrize("url", BOT_URLS)
def test_the_credential_in_the_url_of_a_chat_bot_is_masked(url):
    url = f"https://{url}"
    for kind, template, written in [
        ("yaml", "alerts: URL\nb: visible", url),
        ("yaml", "alerts:\n  - 'URL'\nb: visible", url),
        ("properties", "alerts=URL\nb=visible", url.replace(":", r"\:").replace("=", r"\=")),
        ("json", '{"alerts": "URL", "b": "visible"}', url.replace("/", r"\/")),
        ("json", '{"alerts": "URL", "b": "visible"}', url.replace("=", r"\u003d").replace("&", r"\u0026")),
        ("json", r'{"a": "{\"alerts\": \"URL\"}", "b": "visible"}', url.replace("/", r"\\\/")),
        ("toml", 'alerts = ["URL", "visible"]', url),
        ("xml", "<alerts>URL</alerts><b>visible</b>", url.replace("&", "&amp;")),
        ("html", '<a href="URL">visible</a>', url),
        ("text", "curl URL visible", url),
    ]:
        masked = mask_secrets(template.replace("URL", written).encode(), kind).decode()
        assert ("s3" in masked.lower(), "visible" in masked, url[8:11] in masked) == (False, True, True), (
            masked
        )


def test_ordinary_values_are_not_masked():
    text = (
        b"token-ttl: 30\nmax_tokens: 5\nkey-serializer: a\nprimary-key: id\nauthor: ann\nbypass: a\n"
        b"url: http://host:80/a?to=b@c\npassword: ${DB_PASSWORD}\nsecret: ''\nauth: true\n"
        b"a: https://shop.example/api/webhooks/payment-notifications\nb: https://hooks.slack.com/services/${A}\n"
        b"monkey: a\n# Keep the key safe\ndsn: <user>:<password>@host\nauth:\n  mode: basic\n"
    )
    assert mask_secrets(text, "yaml") == text


def test_a_secret_is_found_at_the_edge_of_a_search_window():
    for shift in range(-12, 12):
        assert b"S3" not in mask_secrets(b" " * (masking._WINDOW + shift) + b"password=S3", "text")


def test_content_with_too_many_clues_is_masked_to_its_end(monkeypatch):
    monkeypatch.setattr(masking, "MAX_STEPS", 10)
    for text in (b"monkey: 1\n" * 20 + b"pwd: S3\n", b"pwd: |\n" + b"  S3\n" * 20):
        masked = mask_secrets(text, "yaml")
        assert b"S3" not in masked
        assert masked.count(b"\n") == text.count(b"\n")


def test_a_diff_shows_which_masked_value_changed():
    old = b'{"password": "S3-old", "token": "S3", "a": 1}\n'
    _, removed, added = compare_texts(old, old.replace(b"old", b"new"), "json")
    mask = MASK.decode()
    assert removed.text == f'-{{"password": "{mask}", "token": "{mask}", "a": 1}}'
    assert added.text == f'+{{"password": "{mask} (new value)", "token": "{mask}", "a": 1}}'
    assert "S3" not in removed.html + added.html


def test_a_diff_scans_each_side_for_secrets_once(monkeypatch):
    scan = Mock(wraps=masking.find_secrets)
    monkeypatch.setattr(masking, "find_secrets", scan)
    compare_texts(b"password: a", b"password: b", "yaml")
    assert [call.args[0] for call in scan.call_args_list] == [b"password: a", b"password: b"]


def test_a_diff_masks_a_block_whose_key_is_outside_the_hunk():
    old = b"key: |\n" + b"".join(b"  S3-%d\n" % n for n in range(20))
    lines = compare_texts(old, old.replace(b"S3-15", b"S3-x"), "yaml")
    assert not any("S3" in line.text + line.html for line in lines)
    assert [(line.old, line.new) for line in lines if line.tone in {"added", "removed"}] == [(17, 0), (0, 17)]


def test_an_unchanged_line_is_masked_if_either_side_masks_it():
    lines = compare_texts(b"key: |\n  S3\n", b"text: |\n  S3\n", "yaml")
    assert not any("S3" in line.text + line.html for line in lines)


@pytest.mark.parametrize("kind", ["yaml", "json", "properties", "toml", "xml", "html"])
@pytest.mark.parametrize("ending", ["", "\r", "\n\n\n", "\r\n"])
def test_highlighting_preserves_the_content(kind, ending):
    text = f'\ufeff\r\n\r\n# 注释\r\na: <b c="1">\t😀 &amp;\u2028\n"d" = [1,\r2]\x0c\x00 {ending}'
    page = "".join(highlight_lines(text.encode(), kind))
    assert "<span" in page
    assert html.unescape(re.sub(r"</?(?:span|mark)[^>]*>", "", page)) == text


def test_line_endings_do_not_shift_the_highlighting():
    text = b"# a\nb:\n  - 'c'\nd: 1\n"
    assert [line.replace("\r", "") for line in highlight_lines(text.replace(b"\n", b"\r\n"), "yaml")] == (
        highlight_lines(text, "yaml")
    )


def test_highlighting_falls_back_to_plain_text(monkeypatch):
    assert highlight_lines(b"a: 1\n" * MAX_HIGHLIGHTED_BYTES, "yaml") is None
    assert highlight_lines(b"a" * 2001, "yaml") is None
    monkeypatch.setattr(highlighting, "MAX_CPU_SECONDS", -1)
    assert highlight_lines(b"a: <1>\nb: 2", "yaml") == ["a: &lt;1&gt;\n", "b: 2"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "unit", ["key", "pwd: #", 'pwd":["\\', "://a:", "<pwd>", "<pwd a", "<!--\n", "pwd:\n "]
)
@pytest.mark.parametrize("kind", ["yaml", "json", "xml"])
def test_repetitive_content_takes_linear_time(kind, unit):
    def render(size):
        content = (unit * (size // len(unit))).encode()
        mask_secrets(content, kind)
        highlight_lines(content[: MAX_HIGHLIGHTED_BYTES * size // 2**20], kind)

    assert_linear_time(render, 2**20)

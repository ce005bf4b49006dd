"""Finds and masks values that look like secrets, so that they do not appear on a screen by accident.

This is not access control: anyone who can read a configuration can reveal its values. The content is scanned
rather than parsed, because it may be invalid or embed one format in another. The scan looks for short clues,
such as the word "password", and examines only their surroundings. It never returns to text that it has
masked, so it takes linear time. Masking preserves line numbers, which diffs and search results rely on.
"""

import re
from collections.abc import Container, Iterable, Iterator
from typing import Final

from rollbook.model.config_content_validation import MASK

type Span = tuple[int, int]

NEW_VALUE: Final = b" (new value)"
MAX_STEPS: Final = 50_000
"""Maximum number of clues and values to examine in one configuration. Any remaining content is masked."""

_WINDOW: Final = 32 * 1024
"""Bytes to search at a time, because a regular expression holds the global interpreter lock."""
_MAX_CLUE: Final = 160
_MARKUP: Final = {"xml", "html"}
_CHINESE: Final = "密码|授权码|密钥|秘钥|口令|令牌".encode()
_SLASH: Final = rb"(?:\\{0,3}/|%2f|\\u002f)"
_BOT_URL: Final = (
    rb"hooks\.slack(?:-gov)?\.com/[a-z]{1,16}/"
    rb"|bot/(?:v2/)?hook/|trigger-webhook/"  # Feishu and Lark
    rb"|webhooks/\d{8,24}/"  # Discord
    rb"|telegram\.org/(?:file/)?bot|bot(?=\d{5,16}(?:\\?:|%3a)[\w-]{30})"
    rb"|send\?(?:access_token|key)(?:\\?=|\\u003d)"  # DingTalk and WeCom
    rb"|webhookb2/|office(?:365)?\.com/webhook/|sig(?:\\?=|\\u003d)(?=[\w%-]{30})"  # Teams
    rb"|hooks/(?=[a-z0-9]{24})"  # Mattermost and Rocket.Chat
).replace(b"/", _SLASH)
"""The text that precedes the credential in a chat bot's URL. Most forms also match behind a proxy."""
_BOT_CREDENTIAL: Final = re.compile(rb"((?:[\w@%.~+-]|\\?:|\\u002[fF]|\\{0,3}/){4,1024})")
_CLUE: Final = re.compile(
    rb"(?P<name>pass|pwd|secret|token|key|credential|auth|salt|identity|[as]k(?![\w-])(?<!task|disk|mask|risk)|"
    + _CHINESE
    + rb")|(?P<bot>"
    + _BOT_URL
    + rb")"
    rb"|:\\?/\\?/|:thin:|:[^\s:]{1,128}@tcp\(|-----begin |bearer |eyj|akia|gh[pousr]_|glpat-|xox[abp]-|sk[-_]"
)
_KNOWN_FORM: Final = re.compile(
    rb""":\\?/\\?/[^\s/:@"'<]{0,128}:(?!\d{1,5}[/?,;])([^\s"<]{1,256})@"""  # password in a URL
    rb"|:\\?/\\?/([\w-]{20,256})@|:thin:\w{1,128}/(\S{1,256})@|:([^\s:]{1,128})@tcp\("
    rb"|-----BEGIN [A-Z0-9 ]{1,40}-----(.*?)(?:-----END|\Z)"
    rb"|(?i:bearer) ([\w.~+/=-]{16,})"
    rb"|\b(eyJ[\w.-]{30,}|AKIA[A-Z0-9]{16}|(?:gh[pousr]_|glpat-|xox[abp]-|sk[-_])[\w-]{20,})",
    re.DOTALL,
)

_NAME: Final = re.compile(rb"[\w.\x80-\xff-]{0,128}")
_WORD: Final = re.compile(rb"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|" + _CHINESE)
_SECRET_NAME: Final = re.compile(
    rb"passw(or)?d|passphrase|pwd|secret(?!ar)|token(?!i[sz])|credential|(api|access|private) ?key|"
    rb"\b(require|master|store|key|db)?pass$|\b(master)?auth(orization)?$|\bsalt$|"
    rb"\b[as]k$|\bauth(orization)? ?code$|passcode|\bidentity( value)?$|"
    rb"(\b|app|auth|sign|signing|encrypt|encryption|license|master|account|aes|ssh)keys?( data| base)?$|"
    + _CHINESE
)
_HARMLESS_NAME: Final = re.compile(
    rb"\b(ttl|timeout|expir\w+|validity|seconds|minutes|length|size|count|enabled?|required|type|name|"
    rb"username|user|header|prefix|file|path|location|ur[il]|endpoint|policy|algorithm|max tokens|"
    rb"(primary|foreign|partition|routing|sort|cache|shard|sharding|public) keys?)$"
)
_HARMLESS_VALUE: Final = re.compile(rb"true|false|null|\$\{[\w.-]+\}")

# The second alternative matches name/value pairs, as in <property name="password" value="...">.
_SEPARATOR: Final = re.compile(
    rb"""(?:\[\d{1,9}\])?\\?["']?\]?(?:(?<=")\s{0,256}|[ \t]{0,256})(?:=>|:=|[:=]|\xef\xbc\x9a)[ \t]*"""
    rb"""|["']?[,\s]{1,256}["']?value["']?[ \t]{0,256}[:=][ \t]*"""
)
_NAMES_A_PAIR: Final = re.compile(rb"""[^\s,]{1,128}[,\s]{1,256}["']?value\b""")
_TAG: Final = re.compile(rb"<[^<>]{1,8192}>")
_KEY_AND_VALUE: Final = re.compile(rb"<key>[^<]{0,256}</key>\s{0,256}<(?:value|string)>")
_ATTRIBUTE: Final = re.compile(rb"""=\s{0,8}["']((?<=")[^"]*|[^']*)""")
_VALUE_ATTRIBUTE: Final = re.compile(rb"\svalue\s{0,8}" + _ATTRIBUTE.pattern)
_CDATA: Final = rb"<!\[CDATA\[(.*?)(?:\]\]>|\Z)"
_TEXT: Final = re.compile(
    rb"(?:\s{0,256}<(?:value|string)>)?(?:\s{0,256}" + _CDATA + rb"|([^<]{0,8192}+)</)", re.DOTALL
)
_NODE: Final = re.compile(_CDATA + rb"|<[^<>]*>?|([^<]+)", re.DOTALL)
_STRING: Final = rb'"((?:[^"\\]++|\\.)*+)"'
_QUOTED: Final = re.compile(
    rb'"""(.*?)(?:(?<!\\)"""|\Z)|' + rb"'''(?!')(.*?)(?:'''|\Z)|" + _STRING + rb"|'((?:[^']++|'')*+)'",
    re.DOTALL,
)
_JSON_TOKEN: Final = re.compile(_STRING + rb"""?|'([^']*)'?|([^\s"',:=\[\]{}]+)|[\[\]{}]""", re.DOTALL)
_AFTER_KEY: Final = re.compile(rb"[ \t]{0,256}[:=]")
_REST_OF_LINE: Final = re.compile(rb"(?:[^\r\n\\]++|\\(?:\r\n|.)?)*+", re.DOTALL)
_PARAMETER: Final = {b"?": rb'[^&"\r\n]*', b"&": rb'[^&"\r\n]*', b";": rb'[^;"\r\n]*'}
_ARGUMENT: Final = re.compile(rb"""["',]{0,2} {1,8}("[^"\n]*"|'[^'\n]*'|[^\s-]\S*)""")
_LINE: Final = re.compile(rb"\s*+([^\r\n]+)")
_BLOCK_HEADER: Final = re.compile(rb"(?:[&!]\S*+[ \t]*)*+(?:([|>][+\d-]{0,2})[ \t]*)?(?:(?<=\s)#.*)?")
_ENTRY: Final = re.compile(rb"""(?:- +)?(?:["']?([\w.-]{1,128})["']?(?::(?: +|$)| *= +|=(?=["'])))?""")
_SPACE: Final = re.compile(rb"\s*")


def mask_secrets(content: bytes, config_type: str) -> bytes:
    return mask_spans(content, find_secrets(content, config_type))


def mask_change(
    old: bytes, new: bytes, old_type: str, new_type: str, label: bytes = NEW_VALUE
) -> tuple[bytes, bytes]:
    """Mask both sides of a change. If the old side has secrets, label those that only the new side has."""
    secrets = list(find_secrets(old, old_type))
    known = {old[start:end] for start, end in secrets} or None
    return mask_spans(old, secrets), mask_spans(new, find_secrets(new, new_type), known=known, label=label)


def mask_spans(
    content: bytes, spans: Iterable[Span], *, known: Container[bytes] | None = None, label: bytes = NEW_VALUE
) -> bytes:
    """Replace each span with `MASK`. If ``known`` is given, label the values that it does not contain."""
    masked, position = bytearray(), 0
    for start, end in spans:
        is_new = known is not None and content[start:end] not in known
        masked += content[position:start] + MASK + label * is_new + b"\n" * content.count(b"\n", start, end)
        position = end
    return bytes(masked + content[position:]) if position else content


def find_secrets(content: bytes, config_type: str) -> Iterator[Span]:
    """Yield the start and end of each secret, in order. A multiline value has one span per line."""
    lowercase, position, steps, masked_to = content.lower(), 0, 0, 0
    while position < len(content) and steps < MAX_STEPS:
        clue = _CLUE.search(lowercase, position, position + _WINDOW + _MAX_CLUE)
        if clue is None or clue.start() > position + _WINDOW:
            position += _WINDOW
            continue
        steps += 1
        if clue["name"]:
            before = content[max(position, clue.start() - 128) : clue.start()]
            start = clue.start() - _match(_NAME, before[::-1], 0).end()
            position = _match(_NAME, content, clue.start()).end()
            values = _find_named_values(content, start, position, config_type)
        else:
            position = clue.start() + 1
            form, start = (_BOT_CREDENTIAL, clue.end()) if clue["bot"] else (_KNOWN_FORM, clue.start())
            values = _get_group(form.match(content, start))
        for start, end in values:
            steps += 1
            for line in _LINE.finditer(
                content, max(start, masked_to), start + len(content[start:end].rstrip())
            ):
                steps += 1
                if steps >= MAX_STEPS:
                    yield line.start(1), len(content)
                    return
                if not _HARMLESS_VALUE.fullmatch(line[1]):
                    yield line.span(1)
            position = masked_to = max(position, end)
            if steps >= MAX_STEPS:
                break
    if content[position:].strip():
        yield position, len(content)


def _find_named_values(content: bytes, start: int, end: int, config_type: str) -> Iterator[Span]:
    """Yield the values that belong to the name between ``start`` and ``end``, if it suggests a secret.

    An empty span marks text that has been examined and must not be scanned again.
    """
    words = _split_words(content[start:end])
    if not _SECRET_NAME.search(words) or _HARMLESS_NAME.search(words):
        return
    before = content[max(0, start - 1) : start]
    if separator := _SEPARATOR.match(content, end):
        at = separator.end()
        # In <entry key="timeout"> and {"key": "timeout", "value": 1}, "key" only introduces a name.
        may_be_label = words == b"key" and before not in _PARAMETER
        is_label = may_be_label and (config_type in _MARKUP or _NAMES_A_PAIR.match(content, at))
        is_section = words.endswith(b"auth") and content.startswith((b"\r", b"\n", b"{", b"["), at)
        if not (is_label or is_section):
            yield from _find_assigned_values(content, start, separator, config_type)
    elif config_type in _MARKUP or before == b"<":
        yield from _find_markup_values(
            content, start, end, may_nest=config_type == "xml" and words != b"auth"
        )
    elif before == b"[" and content.startswith((b"]\n", b"]\r"), end) and not words.endswith(b"auth"):
        yield from _find_block(content, end + 1, indent=None, has_keys=True)
    elif content.startswith(b"--", start):
        yield from _get_group(_ARGUMENT.match(content, end))
    elif config_type in {"properties", "text"} and content.startswith((b" ", b"\t"), end):
        is_first_word = not content[max(0, start - 256) : start].rpartition(b"\n")[2].strip()
        if is_first_word:
            yield _match(_REST_OF_LINE, content, end).span()


def _find_markup_values(content: bytes, start: int, end: int, *, may_nest: bool) -> Iterator[Span]:
    """Yield the values for a name that is a tag, the value of an attribute, or the text of an element."""
    tag = _TAG.match(content, max(0, content.rfind(b"<", max(0, start - 512), start)))
    if tag is None or tag[0].startswith(b"</") or _KEY_AND_VALUE.match(content, start - 1):
        return
    if tag.end() <= start:
        if content.startswith(b"</", end):
            yield from _get_group(_TEXT.match(content, content.find(b">", end, end + 256) + 1 or end))
        return
    yield from _get_group(_VALUE_ATTRIBUTE.search(content, *tag.span()))
    if tag[0].endswith(b"/>"):
        return
    if not may_nest or content[start - 1] not in b"<:":
        yield from _get_group(_TEXT.match(content, tag.end()))
        return
    depth = 1
    for node in _NODE.finditer(content, tag.end()):
        if node.lastindex:
            yield node.span(node.lastindex)
            continue
        yield from (value.span(1) for value in _ATTRIBUTE.finditer(content, *node.span()))
        yield node.end(), node.end()
        depth += -1 if node[0].startswith(b"</") else not node[0].endswith((b"/>", b"-->"))
        if not depth:
            return


def _find_assigned_values(
    content: bytes, start: int, separator: re.Match[bytes], config_type: str
) -> Iterator[Span]:
    at, before = separator.end(), content[max(0, start - 1) : start]
    is_json = (
        config_type not in {"yaml", "properties"} and separator[0].startswith(b'"') and b":" in separator[0]
    )
    if is_json:
        at = _match(_SPACE, content, at).end()
    if config_type != "properties" and (quoted := _QUOTED.match(content, at)):
        yield from _get_group(quoted)
    elif before in _PARAMETER and separator[0] == b"=" and content[max(0, start - 2) : start - 1].strip():
        yield _match(re.compile(_PARAMETER[before]), content, at).span()
    elif (is_json or config_type == "toml") and content.startswith((b"[", b"{"), at):
        yield from _find_nested_values(content, at)
    elif is_json and config_type == "json":
        yield from _get_group(_JSON_TOKEN.match(content, at))
    else:
        end = _match(_REST_OF_LINE, content, at).end()
        may_be_yaml = config_type != "properties" and b":" in separator[0]
        header = _BLOCK_HEADER.fullmatch(content, at, end) if may_be_yaml else None
        yield end if header and (config_type == "yaml" or header[1]) else at, end
        if header or (may_be_yaml and config_type == "yaml"):
            line = content[max(0, start - 1024) : start].rpartition(b"\n")[2]
            indent = len(line) - len(line.lstrip(b" \t-"))
            yield from _find_block(content, end, indent=indent, has_keys=bool(header and not header[1]))


def _find_block(content: bytes, position: int, *, indent: int | None, has_keys: bool) -> Iterator[Span]:
    """Yield the values in a YAML block indented beyond ``indent``, or in a TOML table if it is ``None``."""
    scalar_indent = None
    while line := _LINE.match(content, position):
        text, start = line[1], line.start(1)
        depth = start - max(content.rfind(b"\n", position, start), content.rfind(b"\r", position, start)) - 1
        position = line.end()
        # List items and comments can belong to a mapping without being indented.
        belongs = has_keys and text.startswith((b"- " if depth == indent else b"#", b"#"))
        if text.startswith(b"[") if indent is None else depth <= indent and not belongs:
            return
        if not has_keys or (scalar_indent is not None and depth > scalar_indent):
            yield start, position
            continue
        entry = _match(_ENTRY, text, 0)
        scalar_indent = depth if text.startswith((b"|", b">"), entry.end()) else None
        is_harmless = _HARMLESS_NAME.search(_split_words(entry[1] or b"")) and b"@" not in text
        is_hidden = not is_harmless or len(text) > _MAX_CLUE or b"=" in text[entry.end() :]
        yield start + entry.end() if is_hidden else position, position


def _find_nested_values(content: bytes, position: int) -> Iterator[Span]:
    """Yield the scalars in a JSON or TOML array or object."""
    depth = 0
    for token in _JSON_TOKEN.finditer(content, position):
        if not token.lastindex:
            depth += 1 if token[0] in b"[{" else -1
            yield token.end(), token.end()
            if not depth:
                return
        elif not _AFTER_KEY.match(content, token.end()):
            yield from _get_group(token)


def _split_words(name: bytes) -> bytes:
    return b" ".join(_WORD.findall(name)).lower()


def _get_group(found: re.Match[bytes] | None) -> Iterator[Span]:
    if found is not None and found.lastindex:
        yield found.span(found.lastindex)


def _match(pattern: re.Pattern[bytes], content: bytes, position: int) -> re.Match[bytes]:
    """Match a pattern that cannot fail, because it also matches the empty string."""
    found = pattern.match(content, position)
    assert found is not None  # noqa: S101
    return found

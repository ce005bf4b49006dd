"""Tests which replacements require the user's confirmation."""

import pytest

from rollbook.errors import Problem
from rollbook_common.configs.text_replacement import Replacement


@pytest.mark.parametrize(
    ("config_type", "content", "old", "new", "warning"),
    [
        ("yaml", "spring:\n  redis:\n    port: 1\n", "redis", "cache", "key spring.redis would"),
        ("yaml", "redis: {}\n", "redis:", "cache:", "key redis would"),
        ("yaml", "a: 1\n---\nr:\n- redis: 1\n", "redis", "Redis", "key r[0].redis would"),
        ("properties", "spring.redis.port=1", "spring.redis", "cache", "would change too"),
        ("json", '{"redis": {"port": 1}}', "redis", "cache", "would change too"),
        ("yaml", "a: ${spring.redis.host}", "redis", "cache", "a different key"),
        ("yaml", "a: ${HOST:redis}", "redis", "cache", ""),
        ("yaml", "r: [a, old]", "old", "b, c", "not be read as written"),
        ("properties", "a=old", "old", "a\u3000b", "not be read as written"),
        ("properties", "a=old\nb=caf\\u00e9", "old", "密码", "not be read as written"),
        ("properties", "a=old", "old", "密码", ""),
        ("text", "10.0.0.1\n10.0.0.15", "10.0.0.1", "10.0.0.2", "line 2 begins or ends inside a number"),
        ("text", "110.0.0.1", "10.0.0.1", "10.0.0.2", "inside a number"),
        ("text", "0.5", "5", "6", "inside a number"),
        ("text", "1.2.3", "1.2", "1.3", "inside a number"),
        ("yaml", "db1: db12", "db1", "db2", "change too, and the match"),
        ("text", "10.0.0.1:80,10.0.0.1.", "10.0.0.1", "10.0.0.2", ""),
        ("text", "10.0.0.15", "10.0.0.", "10.0.1.", ""),
        ("yaml", "port: 80\n", "port: 80", "port: 81", ""),
        ("yaml", "debug: true\na: 1\n", "debug: true", "", ""),
    ],
)
def test_changes_to_keys_and_to_parts_of_numbers_are_reported(config_type, content, old, new, warning):
    replacement, before = Replacement(old, new), content.encode()
    found = replacement.find_warning(before, replacement.apply(before), config_type)
    assert warning in str(found) if warning else found is None


@pytest.mark.parametrize(
    ("old", "written"),
    [
        ("db:3306", r"db\:3306"),
        ("a=%41", r"a\=%41"),
        ("a\\b", r"a\\b"),
        ("密码", r"\u5bc6\u7801"),
        ("密码", r"\u5BC6\u7801"),
        ("a😀", r"a\uD83D\uDE00"),
        ("a😀", r"a\U0001F600"),
        ("http://db", r"http:\/\/db"),
        ("a&b<c", "a&amp;b&#x3C;c"),
        ("it's", "it''s"),
        ("db-old", "db-\\\r\n   old"),
    ],
)
def test_an_escaped_occurrence_is_refused(old, written):
    other_lines = f"{old}\n" + r"\u00e9 \ud83d \users \Uffffffff &lt; &#xD800; ''" + "\n"
    replacement = Replacement(old, "x")
    assert replacement.apply(other_lines.encode()).startswith(b"x\n")
    with pytest.raises(Problem, match="line 3 contains"):
        replacement.apply((other_lines + written).encode())

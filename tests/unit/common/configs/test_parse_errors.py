"""Tests which content counts as unparsable, and which values only cause a warning."""

import pytest
from tests.support.configs.content_samples import ALIAS_BOMB, SPRING

from rollbook_common.configs.syntax import find_parse_error, find_publish_warnings


@pytest.mark.parametrize(
    ("format_", "text"),
    [
        ("yaml", SPRING),
        ("yaml", "\ufeff" + SPRING.replace("\n", "\r\n")),
        ("yaml", "server:\n\u00a0\u00a0port: 1\n"),
        ("yaml", "[" * 600 + "]" * 600),
        ("yaml", ALIAS_BOMB),
        ("properties", "\ufeffa=${b:c}\r\na=2\r\n"),
        ("json", '\ufeff{"a": "http://b", // note "\r\n /* two\nlines */ "a": 2}'),
        ("xml", '<!DOCTYPE a [<!ENTITY b "c">]><a>&b;</a>'),
        ("html", "<div>"),
    ],
    ids=lambda value: value[:12],
)
def test_content_that_applications_load_has_no_error(format_, text):
    assert find_parse_error(text.encode(), format_) == ""


@pytest.mark.parametrize(
    ("format_", "text"),
    [
        ("yaml", "a:\n\tb: hunter2"),
        ("yaml", "a: 1\nb:\thunter2"),
        ("yaml", "hunter2: 1\nhunter2: 2"),
        ("yaml", "a: 1\nport:\u00a0hunter2\nb: 2"),
        ("json", '/* a\n */ {"a": hunter2}'),
        ("properties", "a=1\nb=\\uhunter2"),
        ("toml", "hunter2 = 1\nhunter2 = 2"),
        ("xml", "<a>\n</hunter2>"),
    ],
)
def test_an_error_has_a_position_and_quotes_nothing(format_, text):
    error = find_parse_error(text.encode(), format_)
    assert error.startswith("line 2, column ")
    assert "hunter2" not in error


@pytest.mark.parametrize("value", ["!Qaz2wsx", "!Qaz@wsx", "&Qaz", "#Qaz", "000415", "12e3", "12:30", "1.10"])
def test_a_misread_value_causes_a_warning_unless_it_is_quoted(value):
    (finding,) = find_publish_warnings("a.yml", f"password: {value}\r\nb: 1", "text")
    assert finding[:2] == (1, 11)
    assert value not in finding.message
    assert find_publish_warnings("a.yml", f"password: '{value}'", "text") == []


def test_ordinary_values_cause_no_warning():
    text = SPRING + "a: [0, 80, 0.50, 1.0, off, null, 10.0.0.10, !!str 007]\nb: # unset\nc: #note\n  d: 1"
    assert find_publish_warnings("a.yaml", text, "yaml") == []


def test_a_dropped_backslash_causes_a_warning():
    findings = find_publish_warnings("a.properties", "a=b\\:\\\\c\\n\nd=e\\w", "text")
    assert [finding[:2] for finding in findings] == [(2, 4)]

"""Tests the XML and HTML syntax checks."""

import pytest

from rollbook_common.configs.syntax import check_syntax

PAGE = """<!DOCTYPE html><!-- a <b> -->
<html><head><title>a < b</title><script>if (a < b) "</p>"</script></head>
<body><ul><li>1<li>2 <img src="a>b.png"></ul><p>3<br/><svg><path d="M0"/></svg></body></html>"""

LOGGING = """<?xml version="1.0" encoding="ISO-8859-1"?>
<!DOCTYPE configuration SYSTEM "file:///nothing/there.dtd">
<configuration><level value="&#228; &lt; b"/></configuration>"""


@pytest.mark.parametrize(("type_", "text"), [("html", PAGE), ("html", "no tags"), ("xml", LOGGING)])
def test_valid_markup_is_accepted(type_, text):
    assert check_syntax(text, type_) == []


@pytest.mark.parametrize(
    "text",
    [
        "<p title=it's>a &b",
        "<![unknown]><![CDATA[a]]><textarea><b></textarea> <",
        "<p title='&#" + "9" * 5000 + ";'>",
        '<img src="data:' + ("A" * 63 + "/") * 5000 + '">',
        "<script>" + "<a b " * 50_000 + "</script>",
        '<div class="a > b">\n<!-- <c> --></div>' * 5000,
    ],
    ids=["unquoted", "sections", "reference", "image", "script", "long"],
)
def test_unusual_and_large_html_is_accepted(text):
    assert check_syntax(text, "html") == []


@pytest.mark.parametrize("unit", ["<a ", "</", "<!--", "<?", "<![", "<a b='"])
def test_repeated_unterminated_html_is_reported_once(unit):
    (finding,) = check_syntax(unit * 150_000, "html")
    assert str(finding).startswith("line 1, column 1: unterminated")


@pytest.mark.parametrize(
    ("type_", "text", "detail"),
    [
        ("xml", "<a>\n  <b></a>", "line 2, column 8: invalid XML: mismatched tag"),
        ("xml", "a: 1", "line 1, column 1: invalid XML: syntax error"),
        ("xml", '<!DOCTYPE a [<!ENTITY b "c">]><a>&b;</a>', "XML that declares an entity"),
        (
            "xml",
            '<!DOCTYPE a [<!ENTITY b SYSTEM "file:///etc/hosts">]><a>&b;</a>',
            "XML that declares an entity",
        ),
        ("html", "<div>\n <b>a</div>", "line 2, column 6: closing tag does not match"),
        ("html", "<p>\n<div>", "line 2, column 1: element is never closed"),
        ("html", "a\n <a href='b>c</a>", "line 2, column 2: unterminated tag"),
        ("html", "<!-- a", "line 1, column 1: unterminated comment or declaration"),
        ("html", "</p>", "line 1, column 1: closing tag does not match"),
    ],
)
def test_first_error_is_reported(type_, text, detail):
    (finding,) = check_syntax(text, type_)
    assert detail in str(finding)


def test_long_unterminated_tag_is_scanned_in_linear_time():
    """A quadratic scan would block the registry for minutes."""
    assert check_syntax("<" + "a" * 100_000, "html") == [(1, 1, "unterminated tag")]

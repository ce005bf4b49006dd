"""Syntax checks for XML and HTML configurations.

The checks load no external resources and expand no entities, so they are safe against entity expansion
attacks.
"""

import re
import sys
from collections.abc import Iterator
from html.parser import HTMLParser
from typing import Final
from xml.parsers import expat  # only checks syntax; see XmlCheck

from rollbook.parsers.findings import (
    FALSE_SPACES,
    MAX_DEPTH,
    ContentError,
    Finding,
    UncheckedContentError,
    describe_false_space,
    make_depth_error,
    make_finding,
    make_limit_error,
    make_syntax_error,
)

MAX_DECLARED_ATTRIBUTES: Final = 1000
"""expat compares each attribute in a DTD with the earlier ones, and visits them again for every element."""
MAX_HTML_TAG_SEPARATORS: Final = 50_000
"""``html.parser`` needs several hundred bytes for each attribute, space and slash in a tag."""

_FALSE_INDENT: Final = re.compile(
    r"<!--.*?(?:-->|\Z)|<!\[CDATA\[.*?(?:\]\]>|\Z)"
    rf"|\n[ \t]*+(?P<space>[{FALSE_SPACES}])[ \t{FALSE_SPACES}]*+(?=<)",
    re.DOTALL,
)
"""Matches a comment, a CDATA section, or `FALSE_SPACES` before a tag, which schemas reject as text."""

_DECLARATION_LIMIT: Final = 1024
"""HTML requires a document to declare its encoding within this many bytes."""
_DECLARED_ENCODING: Final = re.compile(
    r"<!--.*?(?:-->|\Z)|(?:\A\s*+<\?xml\s[^>]*?\bencoding|<meta\s[^<>]*?\bcharset)"
    r"""\s*+=\s*+["']?(?P<name>[A-Za-z][\w.:-]{0,39})""",
    re.IGNORECASE | re.DOTALL,
)
"""Matches a comment, or the encoding in an XML declaration or an HTML ``meta`` element."""

_HTML_CHUNK_SIZE: Final = 64 * 1024
_TAG_START: Final = re.compile(r"<(?:/|[A-Za-z])")
_SEPARATOR: Final = re.compile(r"""[\s/"']""")

# https://html.spec.whatwg.org/multipage/syntax.html
_VOID_ELEMENTS: Final = frozenset(
    "area base br col embed hr img input link meta param source track wbr".split()  # noqa: SIM905
)
_OPTIONAL_ENDS: Final = frozenset(
    "body caption colgroup dd dt head html li optgroup option p rp rt tbody td tfoot th thead tr".split()  # noqa: SIM905
)


def check_xml(text: str) -> Iterator[Finding]:
    """Check that an XML document is well-formed, and check its declared encoding and its indentation."""
    yield from _check_declared_encoding(text)
    for found in _FALSE_INDENT.finditer(text):
        if space := found["space"]:
            yield make_finding(text, found.start("space"), describe_false_space(space))
            break
    XmlCheck(text).run()


def _check_declared_encoding(text: str) -> Iterator[Finding]:
    for found in _DECLARED_ENCODING.finditer(text, 0, _DECLARATION_LIMIT):
        if not (name := found["name"]):
            continue
        # Most encodings agree with UTF-8 on ASCII, in which case the declaration does no harm.
        is_harmless = text.isascii() and not name.upper().startswith(("UTF", "UCS", "UNICODE", "ISO-10646"))
        if not (name.lower() in {"utf-8", "utf8"} or is_harmless):
            message = (
                f"the content declares the encoding {name} but is stored as UTF-8; declare UTF-8 instead"
            )
            yield make_finding(text, found.start("name"), message)


class XmlCheck:
    def __init__(self, text: str) -> None:
        self._text = text
        self._data = text.encode()
        self._depth = self._declared_attributes = 0

    def run(self) -> None:
        # Configurations are always UTF-8, so override the encoding in the XML declaration.
        self._parser = parser = expat.ParserCreate("utf-8")
        parser.specified_attributes = True
        parser.EntityDeclHandler = self._reject_entity
        parser.AttlistDeclHandler = self._count_declared_attribute
        parser.StartElementHandler = self._open_element
        parser.EndElementHandler = self._close_element
        try:
            parser.Parse(self._data, True)  # noqa: FBT003  # Parse() takes no keyword arguments
        except expat.ExpatError as error:
            reason = expat.ErrorString(error.code)
            raise make_syntax_error(self._text, self._get_offset(), "XML", reason) from None
        finally:
            # Break the reference cycle with the handlers, because the registry rarely collects cycles.
            del self._parser

    def _get_offset(self) -> int:
        return len(self._data[: max(0, self._parser.CurrentByteIndex)].decode(errors="ignore"))

    def _reject_entity(self, *_: object) -> None:
        message = "cannot validate XML that declares an entity"
        raise UncheckedContentError(make_finding(self._text, self._get_offset(), message))

    def _count_declared_attribute(self, *_: object) -> None:
        self._declared_attributes += 1
        if self._declared_attributes > MAX_DECLARED_ATTRIBUTES:
            excess = f"the DTD declares too many attributes (the limit is {MAX_DECLARED_ATTRIBUTES:,})"
            raise make_limit_error(self._text, self._get_offset(), excess)

    def _open_element(self, *_: object) -> None:
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise make_depth_error(self._text, self._get_offset())

    def _close_element(self, *_: object) -> None:
        self._depth -= 1


def check_html(text: str) -> Iterator[Finding]:
    """Report the first unterminated tag, unmatched closing tag, or missing closing tag that HTML requires."""
    yield from _check_declared_encoding(text)
    # html.parser raises exceptions for some character references and marked sections. Neither affects how
    # tags nest, so they are masked.
    yield from _HtmlCheck().run(text.replace("&", "_").replace("<![", "<!_"))


class _HtmlCheck(HTMLParser):
    CDATA_CONTENT_ELEMENTS = ("script", "style", "textarea", "title")  # type: ignore[misc]

    def __init__(self) -> None:
        super().__init__()
        self._opened: list[tuple[str, int, int]] = []

    def run(self, text: str) -> Iterator[Finding]:
        # Never call close(), which takes quadratic time for unterminated markup in many Python versions.
        # Without it, such markup stays in `rawdata`.
        for start in range(0, len(text), _HTML_CHUNK_SIZE):
            # Newer Python versions defer parsing until the new input is at least as long as the buffered
            # input. Feed the buffer again with each chunk to force parsing.
            rest, self.rawdata = self.rawdata, ""
            self.feed(rest + text[start : start + _HTML_CHUNK_SIZE])
            if self._is_in_tag() and len(_SEPARATOR.findall(self.rawdata)) > MAX_HTML_TAG_SEPARATORS:
                limit = f"{MAX_HTML_TAG_SEPARATORS:,} spaces, slashes and quotes"
                raise self._make_error(f"unterminated tag, or one too large to check (the limit is {limit})")
        if self._is_in_tag():
            raise self._make_error("unterminated tag")
        if self.rawdata.startswith(("<!", "<?")) and not self._is_in_text_element():
            raise self._make_error("unterminated comment or declaration")
        for name, line, column in self._opened:
            if name not in _OPTIONAL_ENDS:
                yield Finding(line, column + 1, "element is never closed")
                return

    def handle_starttag(self, tag: str, _attrs: object) -> None:
        if tag not in _VOID_ELEMENTS:
            self._opened.append((sys.intern(tag), *self.getpos()))

    def handle_startendtag(self, _tag: str, _attrs: object) -> None:
        """Ignore a self-closing element."""

    def handle_endtag(self, tag: str) -> None:
        while (name := self._opened.pop()[0] if self._opened else "") != tag:
            if name not in _OPTIONAL_ENDS:
                raise self._make_error("closing tag does not match the most recently opened element")

    def _is_in_tag(self) -> bool:
        return _TAG_START.match(self.rawdata) is not None and not self._is_in_text_element()

    def _is_in_text_element(self) -> bool:
        return bool(self._opened) and self._opened[-1][0] in self.CDATA_CONTENT_ELEMENTS

    def _make_error(self, message: str) -> ContentError:
        line, column = self.getpos()
        return ContentError(Finding(line, column + 1, message))

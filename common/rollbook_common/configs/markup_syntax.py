"""Syntax checks for XML and HTML configurations.

The checks load no external resources and expand no entities, so they are safe against entity expansion
attacks.
"""

from __future__ import annotations

import re
from array import array
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn
from xml.parsers import expat  # only checks syntax; see _XmlCheck

from rollbook.parsers.findings import (
    FALSE_SPACE,
    FALSE_SPACES,
    MAX_DEPTH,
    ContentError,
    describe_false_space,
    make_depth_error,
    make_finding,
    make_limit_error,
)
from rollbook_common.files.markup_charset import find_declared_encodings, is_utf8

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook.parsers.findings import Finding

MAX_XML_ATTRIBUTES: Final = 10_000
"""Per element. expat reads a whole tag in one call, and Java's XML parser has the same default limit."""
MAX_DECLARED_ATTRIBUTES: Final = 1000
"""expat compares each attribute in a DTD with the earlier ones, and visits them again for every element."""

_CHUNK_SIZE: Final = 16 * 1024
_TOO_MANY_ATTRIBUTES: Final = re.compile(
    rf"""<[^ \t\n<>!?]++(?:[^<>"']++(?:"[^"<]*+"|'[^'<]*+')){{{MAX_XML_ATTRIBUTES + 1}}}+"""
)

_MARKUP_START: Final = re.compile(r"<(?:!--|[!?]|/?[A-Za-z])?")
_ENDS: Final = {"<!--": "-->", "<!": ">", "<?": ">"}
_TAG_NAME: Final = re.compile(r"</?([^\s/>]*+)")
_QUOTE_OR_END: Final = re.compile(r"""["'>]""")

# https://html.spec.whatwg.org/multipage/syntax.html
_VOID_ELEMENTS: Final = frozenset(
    "area base br col embed hr img input link meta param source track wbr".split()  # noqa: SIM905
)
_OPTIONAL_ENDS: Final = frozenset(
    "body caption colgroup dd dt head html li optgroup option p rp rt tbody td tfoot th thead tr".split()  # noqa: SIM905
)
_TEXT_ELEMENTS: Final = {
    name: re.compile(rf"</{name}\b", re.IGNORECASE) for name in ("script", "style", "textarea", "title")
}
"""Maps each element that can contain only text to a pattern that finds its closing tag."""


def check_xml(text: str) -> Iterator[Finding]:
    """Check that an XML document is well-formed and does not declare the wrong encoding."""
    yield from _check_declared_encoding(text)
    _check_attribute_counts(text)
    yield from _XmlCheck(text).run()


def _check_declared_encoding(text: str) -> Iterator[Finding]:
    for found in find_declared_encodings(text):
        name = found["name"]
        # Most encodings agree with UTF-8 on ASCII, in which case the declaration does no harm.
        is_harmless = text.isascii() and not name.upper().startswith(("UTF", "UCS", "UNICODE", "ISO-10646"))
        if not (is_utf8(name) or is_harmless):
            message = (
                f"the content declares the encoding {name} but is stored as UTF-8; declare UTF-8 instead"
            )
            yield make_finding(text, found.start("name"), message)


def _check_attribute_counts(text: str) -> None:
    # A tag cannot contain "<", and one with too many attributes is longer than a chunk. It is therefore
    # enough to look at the last tag that starts in each chunk.
    for chunk in range(0, len(text), _CHUNK_SIZE):
        offset = text.rfind("<", chunk, chunk + _CHUNK_SIZE)
        if offset >= 0 and _TOO_MANY_ATTRIBUTES.match(text, offset):
            excess = f"the element has too many attributes (the limit is {MAX_XML_ATTRIBUTES:,})"
            raise make_limit_error(text, offset, excess)


class _XmlCheck:
    def __init__(self, text: str) -> None:
        self._text = text
        self._data = text.encode()
        self._depth = self._declared_attributes = 0
        self._is_in_cdata = False
        self._false_indent: Finding | None = None

    def run(self) -> Iterator[Finding]:
        # Configurations are always UTF-8, so override the encoding in the XML declaration.
        self._parser = parser = expat.ParserCreate("utf-8")
        parser.specified_attributes = True
        parser.EntityDeclHandler = self._reject_entity
        parser.AttlistDeclHandler = self._count_declared_attribute
        parser.StartElementHandler = self._open_element
        parser.EndElementHandler = self._close_element
        if FALSE_SPACE.search(self._text):
            parser.StartCdataSectionHandler = parser.EndCdataSectionHandler = self._toggle_cdata
            parser.CharacterDataHandler = self._check_indentation
        try:
            for start in range(0, len(self._data), _CHUNK_SIZE):
                parser.Parse(self._data[start : start + _CHUNK_SIZE])
            parser.Parse(b"", True)  # noqa: FBT003  # Parse() takes no keyword arguments
        except expat.ExpatError as error:
            offset = self._get_offset()
            space = FALSE_SPACE.match(self._text, offset)
            reason = describe_false_space(space[0]) if space else expat.ErrorString(error.code)
            yield make_finding(self._text, offset, f"invalid XML: {reason}")
        finally:
            # The handlers form a reference cycle, which the registry's garbage collector rarely looks for.
            del self._parser
        if self._false_indent is not None:
            yield self._false_indent

    def _get_offset(self) -> int:
        return len(self._data[: max(0, self._parser.CurrentByteIndex)].decode(errors="ignore"))

    def _reject_entity(self, *_: object) -> None:
        _reject(self._text, self._get_offset(), "cannot validate XML that declares an entity")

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

    def _toggle_cdata(self) -> None:
        self._is_in_cdata = not self._is_in_cdata

    def _check_indentation(self, data: str) -> None:
        """Note the first tag that is indented with false spaces, which schemas reject as unexpected text."""
        if self._false_indent or self._is_in_cdata or data.strip(f" \t{FALSE_SPACES}"):
            return
        space, start = FALSE_SPACE.search(data), self._parser.CurrentByteIndex
        if space is not None and self._data.startswith(f"\n{data}<".encode(), start - 1):
            offset = self._get_offset() + space.start()
            self._false_indent = make_finding(self._text, offset, describe_false_space(space[0]))


def check_html(text: str) -> Iterator[Finding]:
    """Check for unterminated tags, unmatched closing tags, and missing closing tags that HTML requires.

    The check stops at the first error, which keeps its running time linear in the size of the input.
    """
    yield from _check_declared_encoding(text)
    # Store only offsets, because a page can leave any number of elements such as <li> open.
    opened = array("I")
    for tag in _iterate_tags(text):
        if not tag.closes:
            opened.append(tag.offset)
            continue
        while (name := _read_name(text, opened.pop()) if opened else "") != tag.name:
            if name not in _OPTIONAL_ENDS:
                _reject(text, tag.offset, "closing tag does not match the most recently opened element")
    for offset in opened:
        if _read_name(text, offset) not in _OPTIONAL_ENDS:
            _reject(text, offset, "element is never closed")


class _Tag(NamedTuple):
    name: str
    offset: int
    closes: bool


def _iterate_tags(text: str) -> Iterator[_Tag]:
    """Yield the opening and closing tags, skipping void and self-closing elements."""
    position = 0
    while (start := _MARKUP_START.search(text, position)) is not None:
        offset, position = start.span()
        if start[0] in _ENDS:
            position = text.find(_ENDS[start[0]], position)
            if position < 0:
                _reject(text, offset, "unterminated comment or declaration")
        elif start[0] != "<":
            closes, name = start[0][1] == "/", _read_name(text, offset)
            position = _find_tag_end(text, offset)
            if closes or not (name in _VOID_ELEMENTS or text.endswith("/>", offset, position)):
                yield _Tag(name, offset, closes)
            if name in _TEXT_ELEMENTS and not closes:
                text_end = _TEXT_ELEMENTS[name].search(text, position)
                position = text_end.start() if text_end is not None else len(text)


def _read_name(text: str, offset: int) -> str:
    found = _TAG_NAME.match(text, offset)
    return found[1].lower() if found is not None else ""


def _find_tag_end(text: str, offset: int) -> int:
    position = offset + 1
    while position and (found := _QUOTE_OR_END.search(text, position)) is not None:
        if found[0] == ">":
            return found.end()
        position = text.find(found[0], found.end()) + 1
    raise ContentError(make_finding(text, offset, "unterminated tag"))


def _reject(text: str, offset: int, why: str) -> NoReturn:
    raise ContentError(make_finding(text, offset, why))

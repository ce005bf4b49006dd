"""Selectors, which filter instances by their metadata.

The syntax is that of Kubernetes label selectors. It adds quoting, because metadata can contain characters
that labels cannot::

    selector = term *("," term)
    term     = key / "!" key / key ("=" / "==" / "!=") value / key ("in" / "notin") "(" values ")"
    values   = value *("," value)
    key      = word
    value    = [word]                      ; an omitted value is the empty string
    word     = bare / quoted
    bare     = 1*<any character except spaces, control characters and , ( ) = ! < > '>
    quoted   = "'" *<any character except ' / "''"> "'"   ; '' is an escaped single quote

Whitespace is allowed between tokens. As in Kubernetes, ``k!=v`` and ``k notin (v)`` also match instances that
do not have the key ``k``.
"""

import re
from collections.abc import Mapping
from enum import Enum
from typing import Final, NamedTuple

from rollbook.caches import bounded_cache
from rollbook.errors import Problem
from rollbook.phrases import Phrase, gettext_noop

MAX_SELECTOR_LENGTH: Final = 1024
MAX_SELECTOR_TERMS: Final = 32

ACCEPTED_SELECTOR: Final = gettext_noop(
    "a comma-separated list of terms of the form k, !k, k=v, k!=v, k in (a,b) or k notin (a,b); "
    "use single quotes around keys and values that contain spaces or any of ,()=!<>' and write ' as ''"
)

# The pattern is also published in JSON Schema, where `\s` matches different characters than in Python.
_SPACE: Final = r"[ \t\n\r\f\v]"
_BARE: Final = r"[^\s\x00-\x1f\x7f\x85\ufeff,()=!<>']+"
_QUOTED: Final = r"'(?:[^']|'')*'"
_TOKEN = re.compile(
    rf"{_SPACE}*(?:(?P<bare>{_BARE})|(?P<quoted>{_QUOTED})|(?P<sign>==|!=|[=!,()])|(?P<end>\Z))"
)

_WORD: Final = rf"(?:{_BARE}|{_QUOTED})"
_COMMA: Final = rf"{_SPACE}*,{_SPACE}*"
_VALUES: Final = rf"{_SPACE}+(?:not)?in{_SPACE}*\({_SPACE}*{_WORD}(?:{_COMMA}{_WORD})*{_SPACE}*\)"
_TERM: Final = rf"(?:!{_SPACE}*{_WORD}|{_WORD}(?:{_SPACE}*(?:==?|!=){_SPACE}*{_WORD}?|{_VALUES})?)"
SELECTOR_REGEX: Final = rf"^{_SPACE}*(?:{_TERM}(?:{_COMMA}{_TERM})*{_SPACE}*)?$"
"""The grammar as a regular expression for the OpenAPI document. :func:`parse_selector` does not use it."""


class SelectorOperator(Enum):
    """The comparison that a term performs."""

    IN = "in"
    NOT_IN = "notin"
    EXISTS = "exists"
    ABSENT = "absent"


# Enum member lookups are slow, and a filter evaluates up to 32 terms for each instance.
_IN, _NOT_IN, _EXISTS = SelectorOperator.IN, SelectorOperator.NOT_IN, SelectorOperator.EXISTS


class SelectorTerm(NamedTuple):
    """A condition on one key. ``=`` and ``!=`` are stored as ``in`` and ``notin`` with a single value."""

    key: str
    operator: SelectorOperator
    values: frozenset[str] = frozenset()

    def satisfies_term(self, metadata: Mapping[str, str]) -> bool:
        """Return whether metadata satisfies the term."""
        value = metadata.get(self.key)
        operator = self.operator
        if operator is _IN:
            return value in self.values
        if operator is _NOT_IN:
            return value not in self.values
        return (value is not None) is (operator is _EXISTS)


class Selector(NamedTuple):
    """A set of terms that must all match. Two selectors are equal if they contain the same terms."""

    terms: frozenset[SelectorTerm] = frozenset()

    def matches_metadata(self, metadata: Mapping[str, str]) -> bool:
        """Return whether metadata satisfies all terms."""
        return all(term.satisfies_term(metadata) for term in self.terms)


MATCH_ALL: Final = Selector()


class _SelectorToken(NamedTuple):
    kind: str
    text: str
    position: int

    @property
    def display_text(self) -> str:
        return "end of input" if self.kind == "end" else repr(self.text)


@bounded_cache(maxsize=1024, entry_bytes=128)  # a parsed selector can be 40 times as large as its text
def parse_selector(text: str, field: str = "selector") -> Selector:
    """Parse a selector. An empty selector matches every instance.

    A syntax error raises ``bad_value`` with the position of the error, counted from 1.
    """
    if len(text) > MAX_SELECTOR_LENGTH:
        raise Problem(
            "bad_value",
            f"invalid {field} ({len(text)} characters): must be at most {MAX_SELECTOR_LENGTH} characters",
            field=field,
            accepted=Phrase("at most %(limit)s characters", limit=MAX_SELECTOR_LENGTH),
        )
    return _SelectorParser(text, field).parse_terms()


class _SelectorParser:
    def __init__(self, text: str, field: str) -> None:
        self._text = text
        self._field = field
        self._next_token = self._scan_token(0)

    def parse_terms(self) -> Selector:
        if self._next_token.kind == "end":
            return MATCH_ALL
        terms = {self._parse_term()}
        read = 1
        while self._next_token.text == ",":
            comma = self._advance_token()
            read += 1
            if read > MAX_SELECTOR_TERMS:
                raise self._selector_problem(comma.position, f"more than {MAX_SELECTOR_TERMS} terms")
            terms.add(self._parse_term())
        if self._next_token.kind != "end":
            raise self._selector_problem(
                self._next_token.position,
                f"expected a comma or end of input, found {self._next_token.display_text}",
            )
        return Selector(frozenset(terms))

    def _parse_term(self) -> SelectorTerm:
        if self._next_token.text == "!":
            self._advance_token()
            return SelectorTerm(self._parse_word("a key"), SelectorOperator.ABSENT)
        key = self._parse_word("a key")
        match self._next_token.text if self._next_token.kind in {"sign", "bare"} else "":
            case "=" | "==":
                self._advance_token()
                return SelectorTerm(key, SelectorOperator.IN, frozenset({self._parse_value()}))
            case "!=":
                self._advance_token()
                return SelectorTerm(key, SelectorOperator.NOT_IN, frozenset({self._parse_value()}))
            case "in" | "notin" as operator:
                self._advance_token()
                return SelectorTerm(key, SelectorOperator(operator), self._parse_value_list())
            case _:
                return SelectorTerm(key, SelectorOperator.EXISTS)

    def _parse_value_list(self) -> frozenset[str]:
        self._expect_sign("(")
        if self._next_token.text == ")":
            raise self._selector_problem(self._next_token.position, "empty list of values")
        values = {self._parse_value()}
        while self._next_token.text == ",":
            self._advance_token()
            values.add(self._parse_value())
        self._expect_sign(")")
        return frozenset(values)

    def _parse_value(self) -> str:
        return self._parse_word("a value") if self._next_token.kind in {"bare", "quoted"} else ""

    def _parse_word(self, what: str) -> str:
        token = self._next_token
        if token.kind not in {"bare", "quoted"}:
            raise self._selector_problem(token.position, f"expected {what}, found {token.display_text}")
        self._advance_token()
        return token.text if token.kind == "bare" else token.text[1:-1].replace("''", "'")

    def _expect_sign(self, sign: str) -> None:
        if self._next_token.text != sign:
            raise self._selector_problem(
                self._next_token.position, f"expected {sign!r}, found {self._next_token.display_text}"
            )
        self._advance_token()

    def _advance_token(self) -> _SelectorToken:
        token = self._next_token
        self._next_token = self._scan_token(token.position + len(token.text))
        return token

    def _scan_token(self, start: int) -> _SelectorToken:
        found = _TOKEN.match(self._text, start)
        if found is None or found.lastgroup is None:
            rest = self._text[start:]
            at = start + len(rest) - len(rest.lstrip(" \t\n\r\f\v"))
            if self._text[at] == "'":
                raise self._selector_problem(at, "unterminated quote")
            raise self._selector_problem(at, f"unquoted special character {self._text[at]!r}")
        return _SelectorToken(found.lastgroup, found[found.lastgroup], found.start(found.lastgroup))

    def _selector_problem(self, position: int, what: str) -> Problem:
        return Problem(
            "bad_value",
            f"invalid {self._field} at position {position + 1} ({what}): must be {ACCEPTED_SELECTOR}",
            field=self._field,
            accepted=Phrase(ACCEPTED_SELECTOR),
        )

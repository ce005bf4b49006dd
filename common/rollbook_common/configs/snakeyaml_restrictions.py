"""Finds valid YAML that SnakeYAML 2.3, and therefore Spring Boot, rejects."""

import re
from collections.abc import Iterator
from typing import Any, Final

import yaml

from rollbook.parsers.findings import Finding, make_finding
from rollbook.parsers.yaml_events import LINE_BREAKS, scan_tokens

_PROBLEMS: Final = {
    "tab": "a tab in this position; replace it with a space",
    "question_mark": 'a "?" in an unquoted value inside [...] or {...}; put the value in quotes',
    "escape": "this escape sequence; remove the backslash",
    "name": 'the characters ". / * &" in the name of an anchor; rename the anchor',
}

# In each pattern, a named group matches a problem, and the other alternatives skip text that is acceptable.
_BETWEEN_TOKENS: Final = re.compile(rf"#[^{LINE_BREAKS}]*+|(?P<tab>\t)[ \t]*+")
_IN_PLAIN: Final = re.compile(rf"(?:\A|[{LINE_BREAKS}] *+)(?P<tab>\t)")
_IN_FLOW_PLAIN: Final = re.compile(rf"{_IN_PLAIN.pattern}|(?P<question_mark>\?).*")
_IN_DOUBLE_QUOTES: Final = re.compile(r"(?P<escape>\\[\t/])|\\.")
_IN_BLOCK: Final = re.compile(rf"\A[^\t#{LINE_BREAKS}]*+(?P<tab>\t)")
_IN_ANCHOR: Final = re.compile(r"\A.[^./*&]*+(?P<name>.)")
_BLANKS: Final = re.compile(r"[ \t]*+")
_SUSPECT: Final = re.compile(r"[\t?&]|\\/")


def find_snakeyaml_errors(text: str, source: str) -> Iterator[Finding]:
    """Yield the findings in order of position. ``source`` is the result of ``prepare_source(text)``."""
    if not _SUSPECT.search(text):
        return
    position = 0
    for token, is_in_flow in scan_tokens(source):
        start, end = token.start_mark.index, token.end_mark.index
        yield from _search(_BETWEEN_TOKENS, text, position, start)
        if (pattern := _select_pattern(token, is_in_flow=is_in_flow)) is not None:
            yield from _search(pattern, text, start, end)
        if isinstance(token, yaml.ScalarToken) and token.plain and (blanks := _BLANKS.match(text, end)):
            end = blanks.end()  # SnakeYAML accepts tabs after an unquoted value.
        position = max(position, end)


def _select_pattern(token: Any, *, is_in_flow: bool) -> re.Pattern[str] | None:
    if isinstance(token, yaml.ScalarToken):
        if token.plain:
            return _IN_FLOW_PLAIN if is_in_flow else _IN_PLAIN
        return {'"': _IN_DOUBLE_QUOTES, "|": _IN_BLOCK, ">": _IN_BLOCK}.get(token.style or "")
    if isinstance(token, yaml.AnchorToken):
        return _IN_ANCHOR
    return _BETWEEN_TOKENS if isinstance(token, yaml.DirectiveToken) else None


def _search(pattern: re.Pattern[str], text: str, start: int, end: int) -> Iterator[Finding]:
    for found in pattern.finditer(text[start:end]):
        if found.lastgroup is not None:
            message = f"Spring Boot (SnakeYAML) rejects {_PROBLEMS[found.lastgroup]}"
            yield make_finding(text, start + found.start(found.lastgroup), message)

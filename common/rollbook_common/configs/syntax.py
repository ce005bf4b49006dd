"""The syntax check that the console and the CLI run on configuration content.

Findings are warnings. They cover invalid syntax as well as content that parses but that applications reject
or misread, such as a duplicate key. Nothing stops a user from publishing such content.

The registry runs this check in a thread, on content from its users. Each checker therefore puts limits in
front of its parser, and reports content that exceeds them instead of reading it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rollbook.parsers.findings import ContentError, Finding, normalize_content
from rollbook.parsers.properties_parser import check_properties
from rollbook.parsers.toml_values import parse_toml
from rollbook_common.configs.json_syntax import check_json
from rollbook_common.configs.markup_syntax import check_html, check_xml

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

MAX_FINDINGS: Final = 10
MAX_CHECKED_TOML_TABLES: Final = 100_000
"""Lower than the SDK's limit to save memory, because this check only produces warnings."""

_PROPERTIES_BOM: Final = Finding(
    1,
    1,
    "the content starts with a byte order mark (BOM), which Java reads as part of the first key; "
    "save it as UTF-8 without a byte order mark",
)


def check_syntax(text: str, config_type: str) -> list[Finding]:
    """Return up to `MAX_FINDINGS` findings in order of position. Unknown types have no findings."""
    check = _CHECKS.get(config_type)
    if check is None:
        return []
    findings = [_PROPERTIES_BOM] if config_type == "properties" and text.startswith("\ufeff") else []
    try:
        for finding in check(normalize_content(text, config_type)):
            findings.append(finding)
            if len(findings) == MAX_FINDINGS:
                break
    except ContentError as error:
        findings.append(error.finding)
    return sorted(findings)


def _check_toml(text: str) -> Iterable[Finding]:
    parse_toml(text, max_tables=MAX_CHECKED_TOML_TABLES)
    return ()


def _check_yaml(text: str) -> Iterable[Finding]:
    from rollbook_common.configs.yaml_syntax import check_yaml  # noqa: PLC0415  # slow to import

    return check_yaml(text)


_CHECKS: Final[dict[str, Callable[[str], Iterable[Finding]]]] = {
    "html": check_html,
    "json": check_json,
    "properties": check_properties,
    "toml": _check_toml,
    "xml": check_xml,
    "yaml": _check_yaml,
}

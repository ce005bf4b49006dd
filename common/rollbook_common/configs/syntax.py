"""The syntax check that the console and the CLI run on configuration content.

Findings are warnings. They cover invalid syntax as well as content that parses but that applications reject
or misread, such as a duplicate key. `find_parse_error` reports only what stops an application from loading
the content, because a publish or a rollout can be rejected on that basis.

The registry runs this check in a thread, on content from its users. Each checker therefore puts limits in
front of its parser, and reports content that exceeds them instead of reading it.
"""

import contextlib
import itertools
import re
from collections.abc import Callable, Iterable
from typing import Final

from rollbook.parsers.findings import ContentError, Finding, UncheckedContentError, normalize_content
from rollbook.parsers.properties_parser import check_properties, parse_properties
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.json_syntax import check_json, parse_commented_json
from rollbook_common.configs.markup_syntax import XmlCheck, check_html, check_xml
lazy from rollbook.parsers.toml_values import parse_toml
lazy from rollbook_common.configs import misread_values
lazy from rollbook_common.configs.yaml_syntax import check_yaml, find_yaml_error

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


def select_checked_format(data_id: str, config_type: str) -> str:
    """Return the format in which a configuration can be broken, or an empty string if it cannot be.

    Clients encrypt the content if the data ID starts with ``cipher-``.
    """
    format_ = select_format(data_id, config_type)
    return format_ if format_ in _CHECKS and not data_id.startswith("cipher-") else ""


def describe_breakage(data_id: str, config_type: str, content: bytes, previous: bytes) -> str:
    """Describe why new content is broken, which means that it does not parse although ``previous`` did.

    A template that has never parsed is therefore not broken. The result does not quote the content.
    """
    format_ = select_checked_format(data_id, config_type)
    error = find_parse_error(content, format_)
    if not error or (previous and find_parse_error(previous, format_)):
        return ""
    return f"{data_id} is not valid {format_}: {error}"


def find_publish_warnings(data_id: str, text: str, config_type: str) -> list[Finding]:
    """Return the findings of `check_syntax`, and the values that would not be read as they are written."""
    format_ = select_checked_format(data_id, config_type)
    findings = check_syntax(text, format_)
    if format_ in {"yaml", "properties"}:
        find = (
            misread_values.find_misread_yaml if format_ == "yaml" else misread_values.find_misread_properties
        )
        with contextlib.suppress(ContentError):  # The syntax check has already reported it.
            findings += itertools.islice(find(normalize_content(text, format_)), MAX_FINDINGS - len(findings))
    return sorted(findings)


def find_parse_error(content: bytes, format_: str) -> str:
    """Describe the error that stops applications from loading the content, without quoting any of it.

    HTML, and content that exceeds a parser's limits, are assumed to be valid.
    """
    text = normalize_content(content.decode(errors="replace"), format_)
    finding = None
    try:
        if format_ == "yaml":
            finding = find_yaml_error(text)
        elif format_ == "json":
            parse_commented_json(text)
        elif format_ == "properties":
            parse_properties(text)
        elif format_ == "toml":
            _check_toml(text)
        elif format_ == "xml":
            XmlCheck(text).run()
    except UncheckedContentError:
        return ""
    except ContentError as error:
        finding = error.finding
    return re.sub(r'(?<=duplicate key) ".*"', "", str(finding)) if finding else ""


def _check_toml(text: str) -> Iterable[Finding]:
    parse_toml(text, max_tables=MAX_CHECKED_TOML_TABLES)
    return ()


def _check_yaml(text: str) -> Iterable[Finding]:
    return check_yaml(text)


_CHECKS: Final[dict[str, Callable[[str], Iterable[Finding]]]] = {
    "html": check_html,
    "json": check_json,
    "properties": check_properties,
    "toml": _check_toml,
    "xml": check_xml,
    "yaml": _check_yaml,
}

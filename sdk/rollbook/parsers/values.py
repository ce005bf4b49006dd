"""Parses configuration content according to its type, for applications that use the SDK.

Errors report a line and column but never quote a value, which could be a password. To check content without
building its value, use `rollbook_common.configs.syntax`.
"""

import json
import sys
from collections.abc import Callable
from typing import Any, Final

from rollbook.errors import Problem
from rollbook.parsers.findings import MAX_DEPTH, ContentError, make_syntax_error, normalize_content
from rollbook.parsers.properties_parser import parse_properties
from rollbook.parsers.toml_values import parse_toml
lazy from rollbook.parsers.yaml_values import load_documents


def parse_config_value(text: str, format_: str) -> Any:
    """Parse content in the given format. Formats that have no parser are returned as a string.

    Raises:
        Problem: 400 ``bad_value``, with the line and column of the error.
    """
    if format_ not in _PARSERS:
        return text
    language, parse = _PARSERS[format_]
    try:
        return parse(normalize_content(text, format_))
    except ContentError as error:
        detail = str(error)
    except RecursionError:
        detail = f"the {language} content is nested too deeply (the limit is {MAX_DEPTH} levels)"
    raise Problem("bad_value", detail, field="text", accepted=language)


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        raise make_syntax_error(text, error.pos, "JSON") from None
    except ValueError:
        detail = f"the content contains an integer with more than {sys.get_int_max_str_digits():,} digits"
        raise Problem("bad_value", detail, field="text", accepted="JSON") from None


def _parse_yaml(text: str) -> Any:
    documents = load_documents(text)
    return documents if len(documents) > 1 else next(iter(documents), None)


_PARSERS: Final[dict[str, tuple[str, Callable[[str], Any]]]] = {
    "json": ("JSON", _parse_json),
    "yaml": ("YAML", _parse_yaml),
    "toml": ("TOML", parse_toml),
    "properties": ("a properties file", parse_properties),
}

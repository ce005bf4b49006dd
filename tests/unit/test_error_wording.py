"""Checks that decisions depend on the fields of an error, and not on its message."""

import ast
import re
from pathlib import Path

import pytest

from rollbook_registry.api.rejected_clients import SETTINGS

ROOT = Path(__file__).parents[2]
MESSAGE = re.compile(r"\b(problem|refusal|details|found)\.(detail|accepted)\b")
SEARCH_METHODS = {"startswith", "endswith", "search", "match", "fullmatch", "findall", "partition", "split"}
REJECTION_CODES = {
    "unauthenticated",
    "forbidden",
    "not_supported",
    "tls_required",
    "limit_reached",
    "registry_full",
}


def find_nodes(is_relevant):
    """Yield the calls and comparisons, with their locations, of each file whose text is relevant."""
    for path in ROOT.glob("*/rollbook*/**/*.py"):
        text = path.read_text(encoding="utf-8")
        if not is_relevant(text):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, (ast.Call, ast.Compare)):
                yield f"{path.relative_to(ROOT)}:{node.lineno}", node


def mentions_a_setting(text):
    return bool(SETTINGS.keys() & re.findall("--[a-z-]+", text))


def is_search(node):
    if isinstance(node, ast.Compare):
        return isinstance(node.ops[0], (ast.In, ast.NotIn))
    return isinstance(node.func, ast.Attribute) and node.func.attr in SEARCH_METHODS


@pytest.mark.slow
def test_no_code_matches_on_error_message_text():
    nodes = find_nodes(MESSAGE.search)
    assert [place for place, node in nodes if is_search(node) and MESSAGE.search(ast.unparse(node))] == []


@pytest.mark.slow
def test_rejection_that_mentions_a_flag_sets_the_setting_field():
    nodes = find_nodes(lambda text: "Problem(" in text and mentions_a_setting(text))
    missing = [
        place
        for place, node in nodes
        if isinstance(node, ast.Call)
        and getattr(node.func, "id", "") == "Problem"
        and place.startswith(("registry", "common"))
        and "replication" not in place  # peers are not clients
        and getattr(node.args[0], "value", "") in REJECTION_CODES
        and mentions_a_setting(ast.unparse(node))
        and all(keyword.arg != "setting" for keyword in node.keywords)
    ]
    assert missing == []

"""Tests that undocumented aiohttp and kopf APIs are used in only one module per library."""

import ast
import importlib
import inspect
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SOURCES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts[1:]).removesuffix(".__init__"): path.read_text()
    for path in ROOT.glob("*/rollbook*/**/*.py")
}

INTERNALS = {
    "aiohttp": "rollbook_common.net.aiohttp_internals",
    "kopf": "rollbook_operator.kopf_runtime.internals",
}

UNDOCUMENTED = {
    "aiohttp": (
        r"(?:from|import) aiohttp\.(?!web\b)\w+|\b(?:aiohttp|web)\._\w+|\bEMPTY_PAYLOAD\b"
        r"|\bweb\.RequestHandler\b|\b(?:request|http)\.(?:_\w+|(?:message|protocol|task|writer)\b)"
    ),
    "kopf": r"\bkopf\._\w+|from kopf import _\w+",
}

UNDOCUMENTED_METHODS = {"handle_error", "log_exception", "set_parser", "writing_paused"}


def find_member_names(cls):
    """Return the names of the methods that a class defines and of the attributes that it uses on ``self``."""
    try:
        (definition,) = ast.parse(inspect.getsource(cls)).body
    except OSError:  # the class is compiled
        return set(vars(cls))
    methods = {node.name for node in definition.body if hasattr(node, "name")}
    return methods | set(re.findall(r"(?:\bself|super\(\))\.(\w+)", ast.unparse(definition)))


@pytest.mark.parametrize("library", INTERNALS)
def test_only_one_module_names_undocumented_apis(library):
    users = {
        module: found
        for module, text in SOURCES.items()
        if (found := re.findall(UNDOCUMENTED[library], text))
    }
    assert users.pop(INTERNALS[library])
    assert users == {}


@pytest.mark.parametrize("library", INTERNALS)
def test_subclasses_in_other_modules_use_no_undocumented_members(library):
    offenders = {}
    for module, text in SOURCES.items():
        if module == INTERNALS[library] or not re.search(rf"\b({library}|{INTERNALS[library]})\b", text):
            continue
        for _, cls in inspect.getmembers(importlib.import_module(module), inspect.isclass):
            bases = [base for base in cls.__mro__ if base.__module__.partition(".")[0] == library]
            if cls.__module__ != module or not bases:
                continue
            shared = find_member_names(cls) & set().union(*map(find_member_names, bases))
            if used := {name for name in shared if re.match("_[a-z]", name) or name in UNDOCUMENTED_METHODS}:
                offenders[f"{module}.{cls.__name__}"] = used
    assert offenders == {}

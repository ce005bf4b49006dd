"""Tests that the registry is assembled without leaving any object half built."""

import ast
from pathlib import Path

import pytest

from rollbook_registry import app
from rollbook_registry.app.server import RegistryServer

RUNTIME_STATE = {"remaining_allowance", "started_at", "unlimited_addresses"}
"""Attributes that change while the registry runs, as opposed to dependencies."""


def find_foreign_assignments(source):
    """Return the names of the attributes that ``source`` sets on any object other than ``self``."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(ctx=ast.Store()) if ast.unparse(node.value) != "self":
                names.add(node.attr)
            case (
                ast.Call(func=ast.Name("setattr"), args=[_, name, _])
                | ast.Call(args=[ast.Name("setattr"), _, name, _])
            ):
                names.add(ast.unparse(name).strip("'"))
    return names


def test_assignments_to_other_objects_are_found():
    source = "self.a = self.x.b = 1; x.c, y = z; setattr(x, 'd', 1); stack.callback(setattr, x, 'e', 1)"
    assert find_foreign_assignments(source) == {"b", "c", "d", "e"}


@pytest.mark.parametrize("path", sorted(Path(app.__file__).parent.rglob("*.py")), ids=lambda path: path.name)
def test_dependencies_are_passed_to_constructors(path):
    assert find_foreign_assignments(path.read_text(encoding="utf-8")) - RUNTIME_STATE == set()


async def test_starting_a_server_adds_no_attributes(start):
    started = (await start(nacos_grpc=True, grpc_port=0)).server
    assert vars(started).keys() == vars(RegistryServer(started.settings)).keys()

"""Structural rules that the contracts in ``.importlinter`` cannot express."""

import configparser
import re
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = sorted(path.parent.name for path in ROOT.glob("*/rollbook*/__init__.py"))


@pytest.fixture(scope="module")
def contracts():
    parser = configparser.ConfigParser()
    parser.read(ROOT / ".importlinter")
    return parser


@pytest.mark.slow
def test_no_package_imports_the_private_modules_of_another():
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    private = [module for module in graph.modules if "._" in module]
    assert "rollbook._session" in private
    offenders = [
        (importer, module)
        for module in private
        for importer in graph.find_modules_that_directly_import(module)
        if importer.partition(".")[0] != module.partition(".")[0]
    ]
    assert offenders == []


@pytest.mark.parametrize("package", PACKAGES)
def test_every_package_is_covered_by_the_contracts(contracts, package):
    assert package in contracts["importlinter"]["root_packages"].split()
    assert package in contracts["importlinter:contract:packages"]["layers"].split()
    assert package in contracts["importlinter:contract:cycles"]["ancestors"].split()
    assert contracts[f"importlinter:contract:{package}"].getboolean("exhaustive")


@pytest.mark.slow
@pytest.mark.parametrize("page", ["architecture", "replication"])
def test_the_developer_pages_name_only_files_that_exist(page):
    text = (ROOT / "docs" / "development" / f"{page}.md").read_text()
    named = set(re.findall(r"`(?:\.\./)?([\w/]+\.py)`", text))
    files = [f"/{path.relative_to(ROOT)}" for path in ROOT.glob("[a-z]*/**/*.py")]
    assert named
    assert [name for name in named if not any(file.endswith(f"/{name}") for file in files)] == []

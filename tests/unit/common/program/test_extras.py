"""Programs with missing or unsupported packages end with a message that says what to install."""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from rollbook_common.program import extras
from rollbook_common.program.extras import (
    REQUIRED_MODULES,
    SUPPORTED_VERSIONS,
    check_extra_packages,
    find_installed_version,
)

PROJECT = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
PROGRAMS = {name: target for name, target in PROJECT["scripts"].items() if name != "rollbook"}

BLOCKED = """
import sys

class Blocked:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in {names}:
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)

sys.meta_path.insert(0, Blocked())
sys.argv = ["program", *{arguments}]
from {module} import {function} as main
main()
"""


def run_without(names, target, *arguments):
    """Run a program as its console script does, in an installation without some packages."""
    module, function = target.split(":")
    code = BLOCKED.format(names=names, module=module, function=function, arguments=arguments)
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("program", PROGRAMS)
def test_missing_extra_says_what_to_install(program):
    extra = re.match(r"rollbook_(\w+)", PROGRAMS[program])[1]
    names = {name.partition(".")[0] for modules in REQUIRED_MODULES.values() for name in modules}
    ended = run_without(names, PROGRAMS[program], "--help")
    assert (ended.returncode, ended.stdout) == (1, "")
    assert ended.stderr.splitlines() == [
        f"Cannot start the Rollbook {extra}: {', '.join(REQUIRED_MODULES[extra])} cannot be imported.",
        (
            f"To install its dependencies, run: pip install 'rollbook[{extra}]' "
            f"(in a source checkout: pip install '.[{extra}]')"
        ),
    ]


def test_command_line_needs_no_extra():
    names = {name.partition(".")[0] for modules in REQUIRED_MODULES.values() for name in modules}
    ended = run_without(names, PROJECT["scripts"]["rollbook"], "--help")
    assert (ended.returncode, ended.stderr) == (0, "")


def test_diff_without_its_package_says_what_to_install():
    ended = run_without({"kubernetes"}, PROJECT["scripts"]["rollbook"], "--at", "127.0.0.1:1", "diff")
    assert (ended.returncode, ended.stdout) == (2, "")
    assert ended.stderr == (
        "Error: connecting to Kubernetes requires kubernetes; "
        "install it with pip install 'rollbook[operator]'\n"
    )


def requirements(extra):
    """What an extra asks for, by the names under which it is imported."""
    modules = {}
    for module, distributions in importlib.metadata.packages_distributions().items():
        for name in distributions:
            modules.setdefault(re.sub(r"[-_.]+", "-", name).lower(), set()).add(module)
    for line in PROJECT["optional-dependencies"][extra]:
        name, bounds = re.match(r"([A-Za-z0-9-]+)([^;]*)", line).groups()
        yield modules[name.lower()], bounds


@pytest.mark.parametrize("extra", REQUIRED_MODULES)
def test_required_modules_and_versions_match_pyproject(extra):
    checked = {name.partition(".")[0] for name in (*REQUIRED_MODULES[extra], *SUPPORTED_VERSIONS[extra])}
    optional = {"sidecar": {"uvloop"}, "registry": {"jinja2", "pygments", "yaml"}}.get(extra, set())
    bounds = {}
    for modules, bound in requirements(extra):
        (module,) = modules & (checked | optional)
        if "<" in bound:
            least, limit = re.findall(r"[<>]=?([\d.]+)", bound)
            bounds[module] = tuple(tuple(map(int, version.split("."))) for version in (least, limit))
    assert bounds == SUPPORTED_VERSIONS[extra]


@pytest.mark.parametrize("module", ["aiohttp", "kopf", "click"])
def test_version_is_found_without_an_import(module):
    text = ".".join(map(str, find_installed_version(module)))
    assert importlib.metadata.version(module).startswith(text)
    assert text
    assert find_installed_version("no_such_module") == ()


@pytest.mark.parametrize(
    ("extra", "module", "version", "accepted"),
    [
        ("registry", "aiohttp", (3, 15, 0), ">=3.14.4,<3.15"),
        ("sidecar", "aiohttp", (4, 0), ">=3.14.4,<3.15"),
        ("operator", "kopf", (1, 44, 9), ">=1.45.2,<1.46"),
    ],
)
def test_unsupported_version_is_reported_with_the_supported_ones(
    monkeypatch, extra, module, version, accepted
):
    check_extra_packages(extra)
    monkeypatch.setattr(extras, "find_installed_version", lambda name: version if name == module else ())
    with pytest.raises(SystemExit) as ended:
        check_extra_packages(extra)
    text = ".".join(map(str, version))
    assert (
        f"Cannot start the Rollbook {extra}: {module} {text} is not supported (requires {accepted})."
        in ended.value.code
    )
    assert f"pip install 'rollbook[{extra}]'" in ended.value.code

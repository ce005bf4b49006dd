"""Tests that a program whose extra is missing explains what to install."""

import importlib.metadata
import os
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import aiohttp
import pytest

from rollbook_common.program.extras import REQUIRED_MODULES, format_install_hint

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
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
def test_missing_extra_prints_the_install_command(program):
    extra = re.match(r"rollbook_(\w+)", PROGRAMS[program])[1]
    names = {name.partition(".")[0] for modules in REQUIRED_MODULES.values() for name in modules}
    result = run_without(names, PROGRAMS[program], "--help")
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.splitlines() == [
        f"Cannot start the Rollbook {extra}: {', '.join(REQUIRED_MODULES[extra])} cannot be imported.",
        *format_install_hint(extra).splitlines(),
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("source", ["checkout", "wheel"])
def test_the_install_commands_work_without_a_package_index(source, tmp_path):
    if source == "wheel":
        build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", tmp_path]
        subprocess.run(build, cwd=ROOT, capture_output=True, check=True)
    command = re.search(rf"{source}: +(.*)", format_install_hint("registry", "operator"))[1]
    result = subprocess.run(
        [sys.executable, "-m", *shlex.split(command), "--dry-run", "--no-index", "--no-build-isolation"],
        cwd=tmp_path if source == "wheel" else ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert {"pyjwt", "kopf"} <= {*re.findall(r"already satisfied: (\w+)", result.stdout)}


def test_no_text_installs_rollbook_from_a_package_index():
    by_name = re.compile(r"""(?:pip[3x]?|uv tool) install (?:-\S+ )*['"]?rollbook(?![\w/-])""")
    directories = ("bridge", "charts", "cli", "common", "demo", "docs", "examples", "operator", "registry")
    files = [
        *ROOT.glob("*.md"),
        *(p for d in (*directories, "sdk", "sidecar") for p in (ROOT / d).rglob("*")),
    ]
    found = {
        str(path.relative_to(ROOT))
        for path in files
        if path.is_file() and path.suffix != ".pyc" and by_name.search(path.read_text(errors="replace"))
    }
    assert found == set()


def test_command_line_needs_no_extra():
    names = {name.partition(".")[0] for modules in REQUIRED_MODULES.values() for name in modules}
    result = run_without(names, PROJECT["scripts"]["rollbook"], "--help")
    assert (result.returncode, result.stderr) == (0, "")


def test_diff_without_kubernetes_package_prints_the_install_command():
    result = run_without({"kubernetes"}, PROJECT["scripts"]["rollbook"], "--at", "127.0.0.1:1", "diff")
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr == (
        f"Error: connecting to Kubernetes requires kubernetes.\n{format_install_hint('operator')}\n"
    )


@pytest.mark.parametrize("extra", REQUIRED_MODULES)
def test_every_dependency_of_an_extra_is_checked(extra):
    distributions = importlib.metadata.packages_distributions()
    checked = {
        re.sub(r"[-_.]+", "-", name).lower()
        for module in REQUIRED_MODULES[extra]
        for name in distributions[module.partition(".")[0]]
    }
    declared = {re.match(r"[a-z0-9-]+", line)[0] for line in PROJECT["optional-dependencies"][extra]}
    optional = {"sidecar": {"uvloop", "dnspython"}, "registry": {"jinja2"}, "operator": {"rollbook"}}
    assert declared - checked - optional.get(extra, set()) <= {"aiohttp"}  # the SDK depends on it


@pytest.mark.thorough
def test_a_newer_aiohttp_does_not_prevent_startup(tmp_path):
    # Make the installed package look like a later release.
    (tmp_path / "aiohttp").symlink_to(Path(aiohttp.__file__).parent)
    (tmp_path / "aiohttp-3.99.0.dist-info").mkdir()
    command = [sys.executable, "-c", "import rollbook_registry, rollbook_sidecar"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")

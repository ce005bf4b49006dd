"""Tests for the package's exports, type annotations, and imports."""

import importlib
import importlib.resources
import inspect
import subprocess
import sys
from pathlib import Path

import pytest

import rollbook
from rollbook import balance, events

HERE = Path(__file__).parent
PUBLIC = [rollbook, balance, events]


@pytest.mark.thorough
def test_sample_application_passes_strict_type_checking(tmp_path):
    sources = Path(rollbook.__file__).parent.parent
    finished = subprocess.run(
        [
            sys.executable, "-m", "mypy", "--strict", "--config-file", "", "--cache-dir", str(tmp_path),
            "--no-error-summary", str(HERE / "users_program.py"),
        ],
        env={"MYPYPATH": str(sources), "PATH": ""},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )  # fmt: skip
    assert finished.stdout + finished.stderr == ""
    assert importlib.resources.files("rollbook").joinpath("py.typed").is_file()


@pytest.mark.parametrize("name", rollbook.__all__)
def test_exported_names_exist(name):
    assert getattr(rollbook, name) is not None


def test_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="Cleint"):
        rollbook.Cleint  # noqa: B018  # The attribute access itself raises.


@pytest.mark.parametrize("name", ["pod_barrier", "close_pods", "fence_pods", "report_pod_health", "synced"])
def test_the_client_inherits_the_calls_of_the_operator(name):
    assert name not in vars(rollbook.Client)
    assert inspect.getdoc(getattr(rollbook.Client, name))


def is_public(name, member):
    return not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property))


def public_members():
    for module in PUBLIC:
        for name in getattr(module, "__all__", None) or [n for n in vars(module) if n[0].isupper()]:
            value = getattr(module, name)
            if inspect.isfunction(value):
                yield f"{module.__name__}.{name}", value
            elif inspect.isclass(value) and value.__module__.startswith("rollbook"):
                yield f"{module.__name__}.{name}", value
                members = vars(value).items()
                yield from ((f"{module.__name__}.{name}.{n}", m) for n, m in members if is_public(n, m))


@pytest.mark.parametrize(
    ("name", "member"), list(public_members()), ids=lambda v: v if isinstance(v, str) else ""
)
def test_public_names_have_docstrings(name, member):
    text = inspect.getdoc(member)
    assert text
    assert text.splitlines()[0].strip()


def loaded_by(code):
    """Return the top-level packages that are imported by running the code."""
    script = f"{code}\nimport sys\nprint(*{{name.partition('.')[0] for name in sys.modules}})"
    finished = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    return set(finished.stdout.split())


HEAVY = {
    "click",
    "structlog",
    "prometheus_client",
    "kopf",
    "kubernetes",
    "grpc",
    "cryptography",
    "uvloop",
    "rich",
}


@pytest.mark.slow
def test_importing_the_sdk_loads_only_what_it_needs():
    assert not loaded_by("import rollbook") & (HEAVY | {"aiohttp", "xxhash", "asyncio"})
    assert not loaded_by("from rollbook import Client") & (HEAVY | {"aiohttp"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "package",
    [
        "rollbook",
        "rollbook_common",
        "rollbook_cli",
        "rollbook_registry",
        "rollbook_sidecar",
        "rollbook_operator",
        "rollbook_bridge",
    ],
)
@pytest.mark.thorough
def test_every_module_can_be_imported_by_itself(package):
    command = [sys.executable, str(HERE / "import_each_module.py"), package]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr

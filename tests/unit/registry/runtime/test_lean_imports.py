"""The registry's command loads only what it needs, and leaves the process as it was."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from rollbook_registry.runtime.lean_imports import OPTIONAL_MODULES, REPLACED_MODULES

ON_DEMAND = (
    "cryptography",
    "difflib",
    "frozenlist._frozenlist",
    "google.protobuf.message",
    "h2",
    "jinja2",
    "pygments",
    "rollbook_registry.replication.core.distro",
    "tomllib",
    "zipfile",
)


def after_import(expression, **environment):
    code = f"import importlib, json, os, sys, rollbook_registry.app.cli; print(json.dumps({expression}))"
    clean = {k: v for k, v in os.environ.items() if k != "SSL_CERT_FILE"}
    return json.loads(subprocess.check_output([sys.executable, "-c", code], env=clean | environment))


def test_command_does_not_load_what_few_registries_need():
    loaded = set(after_import("list(sys.modules)"))
    assert "aiohttp.web" in loaded
    assert not loaded & {*ON_DEMAND, *OPTIONAL_MODULES, *REPLACED_MODULES}


def test_hidden_modules_can_be_imported_afterwards():
    names = ["rich", *REPLACED_MODULES]
    files = after_import(f"[importlib.import_module(name).__file__ for name in {names}]")
    assert all(file.endswith(".py") for file in files)


@pytest.mark.parametrize("given", [{}, {"SSL_CERT_FILE": "/etc/own.pem"}], ids=str)
def test_environment_is_as_before(given):
    names = {"SSL_CERT_FILE", "FROZENLIST_NO_EXTENSIONS"}
    assert after_import(f"{{k: v for k, v in os.environ.items() if k in {names}}}", **given) == given

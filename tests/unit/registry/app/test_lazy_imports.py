"""Tests that the registry loads optional features only when they are used."""

import subprocess
import sys

import pytest

LOADED_ON_DEMAND = {
    "cryptography",
    "difflib",
    "google.protobuf.message",
    "h2",
    "jinja2",
    "pygments",
    "rollbook_registry.replication.core.distro",
    "tomllib",
    "yaml",
    "zipfile",
}


@pytest.mark.slow
def test_optional_features_are_not_imported_at_startup():
    # structlog imports rich if it is installed, but the registry's image does not contain it.
    code = "import sys; sys.modules['rich'] = None; import rollbook_registry.app.cli; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    assert "aiohttp.web" in loaded
    assert not loaded & LOADED_ON_DEMAND

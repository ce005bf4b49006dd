"""Tests that the registry loads optional features only when they are used."""

import base64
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


PUBLISH_AND_READ = """
import asyncio, pathlib, sys
import aiohttp
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings

async def main(keys_file=None):
    settings = RegistrySettings(
        data_dir=pathlib.Path("data"), auth="none", http_port=0, session_port=0, grpc_port=0,
        encryption_keys_file=keys_file and pathlib.Path(keys_file),
    )
    async with RegistryServer(settings) as server, aiohttp.ClientSession(raise_for_status=True) as http:
        url = f"http://127.0.0.1:{server.http_port}/configs/app.yaml"
        await http.put(url, data="a: 1")
        assert await (await http.get(url)).text() == "a: 1"

# The second registry loads the records that the first one wrote.
for _ in range(2):
    asyncio.run(main(*sys.argv[1:]))
print("cryptography" in sys.modules)
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_keys", [False, True])
def test_a_running_registry_imports_cryptography_only_if_it_has_a_keys_file(tmp_path, has_keys):
    (tmp_path / "keys").write_bytes(base64.b64encode(bytes(range(32))))
    command = [sys.executable, "-c", PUBLISH_AND_READ, *(["keys"] if has_keys else [])]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert output.splitlines()[-1] == str(has_keys)

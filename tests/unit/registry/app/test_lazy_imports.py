"""Tests that the registry loads optional features only when they are used."""

import base64
import subprocess
import sys

import pytest
from tests.support.programs.inspected_process import InspectedProcess
from tests.support.timeouts import LONG_TIMEOUT

LIBRARIES_LOADED_ON_DEMAND = (
    "aiohttp.connector",
    "argparse",
    "cryptography",
    "difflib",
    "google.protobuf",
    "hpack",
    "jinja2",
    "jwt",
    "kubernetes",
    "pygments",
    "tomllib",
    "websockets",
    "yaml",
    "zipfile",
)

# The packages of each optional feature, and the small modules in them that every registry needs.
OPTIONAL_PACKAGES = {
    "api.rebalancing": (),
    "notifications": ("settings",),
    "app.replication_setup": (),
    "auth.api_server_client": (),
    "auth.oidc": ("settings",),
    "auth.service_account_tokens": (),
    "console": (
        "audit_events",
        "framework",
        "framework.context",
        "lazy_loading",
        "services",
        "services.dashboard_links",
    ),
    "replication": (
        "client_reports",
        "core",
        "core.hybrid_clock",
        "core.intervals_and_limits",
        "core.peer_addresses",
        "settings",
    ),
    "storage.etcd": ("core", "core.connection_settings", "core.copy_names"),
    "tools": (),
}

NACOS_GRPC = "rollbook_registry.api.nacos.grpc"
NACOS_HTTP = "rollbook_registry.api.nacos.http"
NACOS_UDP = "rollbook_registry.api.nacos.udp"


async def inspect_registry(directory, *flags):
    ports = ("--http-port", 0, "--session-port", 0, "--grpc-port", 0)
    async with InspectedProcess(
        "rollbook_registry.app.cli", "--auth", "none", "--data-dir", directory, *ports, *flags
    ) as registry:
        await registry.inspect()
    return registry


@pytest.mark.slow
async def test_features_that_are_off_load_no_code_and_run_no_timers(tmp_path):
    registry = await inspect_registry(tmp_path)
    assert registry.find_modules("aiohttp.web")
    assert registry.find_modules(*LIBRARIES_LOADED_ON_DEMAND) == set()
    for name, needed in OPTIONAL_PACKAGES.items():
        package = f"rollbook_registry.{name}"
        allowed = {package, *(f"{package}.{module}" for module in needed)} if needed else set()
        assert registry.find_modules(package) == allowed
    assert "Revocations.run_checks" not in registry.tasks
    # Even a registry without keys must stop if another process encrypts the store, but it does not poll.
    assert registry.tasks["EncryptedStore.follow_keys"] == "Event.wait"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "expected"),
    [
        ("--nacos", set()),
        pytest.param("--nacos-grpc", {NACOS_HTTP, NACOS_UDP}, marks=pytest.mark.thorough),
        pytest.param("--nacos-http", {NACOS_GRPC}, marks=pytest.mark.thorough),
    ],
)
async def test_a_disabled_nacos_api_is_not_imported(tmp_path, flag, expected):
    registry = await inspect_registry(tmp_path, flag, "false")
    assert {NACOS_GRPC, NACOS_HTTP, NACOS_UDP}.intersection(registry.modules) == expected
    assert (registry.find_log_events("serving")[0]["grpc"] == "off") is (NACOS_GRPC not in expected)
    assert registry.find_modules("google.protobuf") == set()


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


@pytest.mark.thorough
@pytest.mark.parametrize("has_keys", [False, True])
def test_a_running_registry_imports_cryptography_only_if_it_has_a_keys_file(tmp_path, has_keys):
    (tmp_path / "keys").write_bytes(base64.b64encode(bytes(range(32))))
    command = [sys.executable, "-c", PUBLISH_AND_READ, *(["keys"] if has_keys else [])]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=LONG_TIMEOUT)
    assert output.splitlines()[-1] == str(has_keys)

"""Runs the commands from the guides for setting up, backing up, and repairing a registry on a server."""

import asyncio
import os
import re
import shlex
import sys
import tempfile
from pathlib import Path

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import Sidecar, until
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess

pytestmark = pytest.mark.slow

GUIDES = Path(__file__).parents[2] / "docs" / "guides"
PASSWORD = "a-long-password"

# Without root, the test's own user plays both parts.
SERVICE_USER = 65534 if os.geteuid() == 0 else os.geteuid()
# The interpreter may be in root's home directory, so the service user is allowed to read any file.
AS_SERVICE_USER = (
    f"setpriv --reuid {SERVICE_USER} --regid {SERVICE_USER} --clear-groups "
    "--inh-caps +dac_read_search --ambient-caps +dac_read_search "
    if os.geteuid() == 0
    else ""
)


class Server:
    """A directory that stands for the server's file system."""

    def __init__(self, root):
        self.root = root
        self.ports = {name: free_port() for name in ("http", "session", "grpc")}

    def read_guide(self, name):
        text = (GUIDES / f"{name}.md").read_text(encoding="utf-8")
        return re.sub(r"/(etc|var)/", lambda found: f"{self.root}{found[0]}", text)

    def find_command(self, guide, part):
        (command,) = (
            c for c in re.findall(r"^ *\$ (sudo .*)", self.read_guide(guide), re.MULTILINE) if part in c
        )
        command = command.replace("sudo -u rollbook ", AS_SERVICE_USER).removeprefix("sudo ")
        command = command.replace("-o rollbook", f"-o {SERVICE_USER}")
        return re.sub(
            r"rollbook-(registry|records)",
            lambda found: str(Path(sys.executable).with_name(found[0])),
            command,
        )

    async def run(self, command):
        process = await asyncio.create_subprocess_shell(
            command, cwd=self.root, stderr=asyncio.subprocess.PIPE
        )
        return (await process.communicate())[1].decode(), process.returncode

    async def follow(self, guide, part):
        errors, status = await self.run(self.find_command(guide, part))
        assert status == 0, errors
        assert [
            p for p in self.root.glob("var/*/rollbook/*") if p.is_file() and p.stat().st_uid != SERVICE_USER
        ] == []

    async def set_up(self):
        await self.follow("outside-kubernetes", "install -d")
        (settings,) = re.findall(r"```toml\n(.*?)```", self.read_guide("outside-kubernetes"), re.DOTALL)
        (self.root / "etc/rollbook").mkdir(parents=True)
        (self.root / "etc/rollbook/rollbook.toml").write_text(settings)
        (self.root / "etc/rollbook/admin-password").write_text(PASSWORD)
        (self.root / "credentials").write_text(f"nacos:{PASSWORD}")

    def registry(self):
        variables = {f"ROLLBOOK_{name.upper()}_PORT": str(port) for name, port in self.ports.items()}
        command = shlex.split(self.find_command("outside-kubernetes", "rollbook-registry"))
        return LoggedProcess(*command, ROLLBOOK_HOST="127.0.0.1", ROLLBOOK_BACKUP_INTERVAL="2s", **variables)


@pytest.fixture
async def server():
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        server = Server(Path(directory))
        await server.set_up()
        yield server


@pytest.mark.parametrize("remedy", ["restore", "restore before the start", "accept"])
@pytest.mark.thorough
async def test_a_corrupted_database_is_repaired_while_clients_keep_their_configurations(server, remedy):
    async def request(method, path="/configs/app.yaml", data=None):
        url = f"http://127.0.0.1:{server.ports['http']}{path}"
        headers = {"Authorization": aiohttp.encode_basic_auth("nacos", PASSWORD)}
        async with http.request(method, url, data=data, headers=headers) as response:
            return response.status

    async def read_file():
        return file.read_text() if file.exists() else None

    async def wait_for_file(content):
        await until(read_file, lambda seen: seen == content, f"the file contains {content}")

    file = server.root / "files" / "app.yaml"
    variables = {
        "TOKEN_FILE": str(server.root / "credentials"),
        "CONFIGS": "app.yaml?",
        "CONFIGS_DIR": str(file.parent),
    }
    async with (
        aiohttp.ClientSession() as http,
        Sidecar(f"127.0.0.1:{server.ports['session']}", http, **variables),
    ):
        async with server.registry() as registry:
            await registry.wait_for_log_event("serving")
            assert await request("PUT", data="a: 1") == 201
            await wait_for_file("a: 1")
            await server.follow("backup-and-restore", "rollbook-records backup")
            registry.log.clear()
            await registry.wait_for_log_event("backup_created")

        (server.root / "var/lib/rollbook/rulings.db").write_bytes(b"corrupted" * 1000)
        async with server.registry() as registry:
            await registry.wait_for_log_event("cannot_start")
        await server.follow("repair-storage", "mv rulings.db")

        restore = server.find_command("backup-and-restore", "rollbook-records import")
        errors, status = await server.run(restore.partition(" --config")[0])
        assert (status, "--config" in errors, (server.root / "rollbook-data").exists()) == (2, True, False)
        if remedy == "restore before the start":
            await server.follow("backup-and-restore", "rollbook-records import")
        async with server.registry() as registry:
            await registry.wait_for_log_event("serving")
            if remedy != "restore before the start":
                await registry.wait_for_log_event("backup_failed")
                assert (await request("GET"), await read_file()) == (503, "a: 1")
            if remedy == "restore":
                await server.follow("backup-and-restore", "rollbook-records import")
            elif remedy == "accept":
                await server.follow("repair-storage", "accept-store")
                await wait_for_file(None)
            await until(
                lambda: request("GET", "/readyz"), lambda status: status == 200, "the registry is ready"
            )
            assert await request("PUT", data="a: 2") == (201 if remedy == "accept" else 200)
            await wait_for_file("a: 2")

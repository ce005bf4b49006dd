"""Tests how the CLI warns about, imports, and diagnoses broken content."""

import re
import shlex
import zipfile

import pytest

pytestmark = pytest.mark.slow


async def test_put_warns_about_values_that_need_quotes(cli, registry):
    command = "config", "put", "app.yaml", "--type", "text"
    result = await cli("--at", registry.url, *command, input="password: !Qaz2wsx\npin: 000415\n")
    assert "line 1, column 11: the value is read as a YAML tag" in result.stderr
    assert "line 2, column 6: the value is read as a number" in result.stderr


async def test_an_import_is_exempt_and_doctor_offers_a_rollback(cli, start, tmp_path):
    registry = await start(reject_broken_configs=True, nacos_grpc=True, grpc_port=0)
    doctor = f"doctor --session-port {registry.server.session_port} --grpc-port {registry.server.grpc_port}"
    archive, broken = tmp_path / "export.zip", "a:\n\tb: 1\n"

    async def run(command, **options):
        await registry.server.configs.broken.is_idle.wait()
        return await cli("--at", registry.url, *shlex.split(command), **options)

    await run("config put app.yaml", input="a: 1")
    assert "line 2, column 1" in (await run("config put app.yaml", input=broken, status=1)).stderr
    with zipfile.ZipFile(archive, "w") as file:
        file.writestr("DEFAULT_GROUP/app.yaml", broken)
    await run(f"config import {archive} --if-changed overwrite --yes")
    report = " ".join((await run(doctor)).stdout.split())
    assert "version 2 does not parse: line 2, column 1" in report
    await run(re.search(r"`rollbook (config rollback .*?)`", report)[1])
    assert "does not parse" not in (await run(doctor)).stdout

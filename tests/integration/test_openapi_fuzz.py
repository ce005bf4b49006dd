"""Fuzzes a real registry against /openapi.json with Schemathesis.

Every response must match the documented status, content type, headers, and schema. Invalid requests must be
rejected, valid requests must be accepted, and no request may cause a 5xx. ``fuzz/`` contains the constraints
that JSON Schema cannot express.
"""

import asyncio
import os
import sys
from pathlib import Path

import aiohttp
from tests.support.timeouts import TIMEOUT

FUZZ = Path(__file__).parent / "fuzz"
NO_HEALTH_CHECKS = (
    "--check-type", "none", "--check-deny", "0.0.0.0/0,::/0,127.0.0.0/8,::1/128"
)  # fmt: skip
"""Keeps the registry from connecting to generated addresses. ``fuzz_hooks`` disables per-instance checks."""

EXAMPLES = 40
"""Examples per operation and generation mode. Finding rare bugs can take about 300."""


async def wait_for_initial_sync(url: str) -> None:
    async with asyncio.timeout(TIMEOUT), aiohttp.ClientSession() as http:
        while True:
            async with http.get(f"{url}/prometheus/sd") as response:
                if response.status == 200:
                    return
            await asyncio.sleep(0.1)


async def test_the_registry_conforms_to_its_openapi_description(start_registry, tmp_path):
    registry = await start_registry(
        "--heartbeat-interval", "200ms", "--unhealthy-after", "1s", "--remove-after", "1s", *NO_HEALTH_CHECKS
    )
    await wait_for_initial_sync(registry.url)
    path = os.pathsep.join(filter(None, (str(FUZZ), os.environ.get("PYTHONPATH"))))
    repeatable = ["--generation-deterministic"] if os.environ.get("CI") else []
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()",
        "--no-color", "--config-file", str(FUZZ / "schemathesis.toml"),
        "run", f"{registry.url}/openapi.json", "--max-examples", str(EXAMPLES), *repeatable,
        cwd=tmp_path,
        env=os.environ | {"SCHEMATHESIS_HOOKS": "fuzz_hooks", "PYTHONPATH": path},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    assert b" passed" in output

"""Kills a registry process during writes and checks that every acknowledged write survives."""

import asyncio
import contextlib
import json
import os
import random
import sys

import aiohttp
from tests.support.timeouts import TIMEOUT

WRITERS = 8
PORTS = (1, 2, 3)


class Record:
    """Tracks the possible values of a durable record.

    While a write is in flight, the record can hold either the old or the new value. Once the write is
    acknowledged, it must hold the new value.
    """

    def __init__(self, writer: int, kind: str, port: int = 0) -> None:
        self.writer = writer
        self.kind = kind
        self.port = port
        self.possible: set[float | None] = {None}

    @property
    def path(self) -> str:
        service = f"/services/s{self.writer}"
        if self.kind == "settings":
            return f"{service}/settings"
        instance = f"{service}/instances/10.0.0.1:{self.port}"
        return instance if self.kind == "instance" else f"{instance}/override"

    def write(self, value: float | None, rng: random.Random):
        """Return the method, path, and body of a request that writes the value."""
        if value is None:
            return "DELETE", self.path, None
        if self.kind == "settings":
            return "PUT", self.path, {"metadata": {"n": str(value)}}
        if self.kind == "override":
            return "PUT", self.path, {"weight": value}
        if None not in self.possible and rng.random() < 0.3:
            return "PATCH", self.path, {"weight": value}
        body = {"ip": "10.0.0.1", "port": self.port, "weight": value, "ephemeral": False}
        return "POST", f"/services/s{self.writer}/instances", {**body, "check": {"type": "none"}}

    async def read(self, http, url) -> float | None:
        if self.kind == "instance":
            async with http.get(f"{url}/services/s{self.writer}") as response:
                found = (await response.json())["instances"]
            return next((i["weight"] for i in found if i["port"] == self.port), None)
        async with http.get(url + self.path) as response:
            body = await response.json(content_type=None)
        if response.status == 404:
            return None
        return float(body["metadata"]["n"]) if self.kind == "settings" else body["override"]["weight"]


async def run_crash_recovery_rounds(directory, *, rounds: int, seed: int) -> int:
    """Repeatedly kill a registry right after a response, restart it, and verify its records.

    Returns:
        The number of acknowledged writes.
    """
    rng = random.Random(seed)
    # Overrides use separate ports, because an override would mask the instance's own weight.
    records = [
        [
            *(Record(w, "instance", port) for port in PORTS),
            *(Record(w, "override", port + len(PORTS)) for port in PORTS),
            Record(w, "settings"),
        ]
        for w in range(WRITERS)
    ]
    acknowledged = 0
    for life in range(rounds + 1):
        async with _registry(directory) as (process, url), aiohttp.ClientSession() as http:
            for record in (r for mine in records for r in mine):
                found = await record.read(http, url)
                assert found in record.possible, f"seed {seed}, run {life}: {record.path} is {found}"
                record.possible = {found}
            if life == rounds:
                break
            acknowledged += await _write_until_killed(process, http, url, records, rng)
    return acknowledged


async def _write_until_killed(process, http, url, records, rng) -> int:
    kill_after = rng.randrange(1, 200)
    acknowledged = 0

    async def write(mine, rng):
        nonlocal acknowledged
        for n in range(10_000):
            record = rng.choice(mine)
            value = None if rng.random() < 0.3 else float(n % 9_000 + 1)
            method, path, body = record.write(value, rng)
            before, record.possible = record.possible, record.possible | {value}
            async with http.request(method, url + path, json=body) as response:
                status, text = response.status, await response.read()
            if status == 404:
                assert None in before, f"{method} {path}: {text}"
                record.possible = {None}
            else:
                assert status in {200, 201, 204}, f"{method} {path}: {text}"
                record.possible = {value}
            acknowledged += 1
            if acknowledged == kill_after:
                process.kill()

    writers = [asyncio.create_task(write(mine, random.Random(rng.random()))) for mine in records]
    outcomes = await asyncio.gather(*writers, return_exceptions=True)
    for outcome in outcomes:
        if not isinstance(outcome, aiohttp.ClientError | OSError):
            raise outcome
    assert await process.wait() == -9
    return acknowledged


@contextlib.asynccontextmanager
async def _registry(directory):
    environment = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", "from rollbook_registry.app.cli import main; main()", "--auth", "none",
        "--nacos-grpc", "false", "--data-dir", str(directory), "--http-port", "0", "--session-port", "0",
        "--log-level", "info", env=environment, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    log = []
    try:
        async with asyncio.timeout(TIMEOUT):
            while not log or log[-1].get("event") != "serving":
                line = await process.stderr.readline()
                assert line, f"the registry exited during startup: {log}"
                log.append(json.loads(line))
        reading = asyncio.create_task(process.stderr.read())
        yield process, f"http://127.0.0.1:{log[-1]['http']}"
        await _end(process)
        await reading
    finally:
        await _end(process)


async def _end(process):
    with contextlib.suppress(ProcessLookupError):
        process.terminate()
    await process.wait()

"""The throughput and added latency of the sidecar's proxy."""

import asyncio
import itertools
import json
import statistics
import sys
import time
from typing import Final, cast

from benchmarks.clients.http_load import CONNECTIONS, HttpLoad, request
from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import Process, Registry, Sidecar, free_port
from benchmarks.harness.report import Result, Row, Spread

SIZES: Final = (200, 10_000)
"""The response sizes in bytes."""

SAMPLES: Final = 1000
"""The number of requests in each round of the latency measurement."""

PATH: Final = "/proxy/orders/items/7?page=2"


class Instance(asyncio.Protocol):
    """An upstream that sends the same response to each request, which must arrive in one piece."""

    answer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.WriteTransport", transport)

    def data_received(self, data: bytes) -> None:
        if not data.endswith(b"\r\n\r\n"):
            raise RuntimeError(f"incomplete request: {data!r}")
        self._transport.write(Instance.answer)


def _answer(size: int) -> bytes:
    head = f"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {size}\r\n\r\n"
    return head.encode() + b"x" * size


async def run(options: Options) -> Result:
    server = await asyncio.get_running_loop().create_server(Instance, "127.0.0.1", 0)
    instance = int(server.sockets[0].getsockname()[1])
    with Registry(sample_instances.LONG_TIMEOUTS) as registry, Sidecar(registry.session_port) as sidecar:
        entry = json.dumps({"ip": "127.0.0.1", "port": instance}).encode()
        entered = iter([request("POST", "/services/orders/instances", entry)])
        await HttpLoad(registry.port, entered, 201, connections=1).until(1)
        port = free_port()
        command = (sys.executable, "-m", "benchmarks.baselines.reverse_proxy", str(port), str(instance))
        bare = Process(*command, name="bare_proxy", port=port)
        requests = itertools.cycle([request("GET", PATH)])
        rows = []
        with bare:
            for size in SIZES:
                Instance.answer = _answer(size)
                await _wait_until_listening(port)
                rows.append(
                    await compare(
                        f"answers of {size:,} bytes",
                        Side(sidecar, lambda: HttpLoad(sidecar.port, requests)),
                        Side(bare, lambda: HttpLoad(port, requests)),
                        options,
                    )
                )
            Instance.answer = _answer(SIZES[0])
            rows.append(await _measure_added_latency(sidecar.port, port, instance, options))
    server.close()
    return Result(
        rows=rows,
        limit="a minimal aiohttp reverse proxy with one fixed upstream",
        notes=[
            (
                f"{CONNECTIONS} connections with one request in flight each; the load generator is"
                " also the upstream"
            ),
            f"added latency is the median of {SAMPLES} sequential requests minus the median without a proxy",
        ],
    )


async def _wait_until_listening(port: int) -> None:
    async with asyncio.timeout(10):
        while True:
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
            except ConnectionRefusedError:
                await asyncio.sleep(0.05)
            else:
                writer.close()
                return


async def _measure_added_latency(sidecar: int, bare: int, instance: int, options: Options) -> Row:
    """Measure the latency that each proxy adds to a direct request, in interleaved rounds."""
    found: dict[int, list[float]] = {sidecar: [], bare: []}
    for _ in range(options.rounds):
        straight = await _median(instance)
        for port, times in found.items():
            times.append((await _median(port) - straight) * 1000)
    return Row(
        name="time added to a request, p50",
        unit="ms",
        ours=Spread(tuple(found[sidecar])),
        limit=Spread(tuple(found[bare])),
    )


async def _median(port: int) -> float:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    sent, times = request("GET", PATH), []
    for _ in range(SAMPLES):
        began = time.perf_counter()
        writer.write(sent)
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(SIZES[0])
        times.append(time.perf_counter() - began)
        if not head.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(head.decode(errors="replace"))
    writer.close()
    return statistics.median(times)

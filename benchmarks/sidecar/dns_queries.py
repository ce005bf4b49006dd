"""DNS queries per second, versus CoreDNS serving the same records from a file. Requires micromamba."""

import asyncio
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import dns.message

from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options, Side, compare
from benchmarks.harness.process import ROOT, Process, Registry, Sidecar, free_port
from benchmarks.harness.report import Result

COREDNS = "build/coredns/bin/coredns"
INSTANCES = 10
IN_FLIGHT = 50
QUERY = dns.message.make_query("orders.rollbook", "A").to_wire()


class QueryLoad(asyncio.DatagramProtocol):
    """Sends a new query for each response, and counts the responses that contain every instance."""

    def __init__(self, port: int) -> None:
        self._address, self._count = ("127.0.0.1", port), 0

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.create_datagram_endpoint(lambda: self, remote_addr=self._address)
        for _ in range(IN_FLIGHT):
            self._transport.sendto(QUERY)

    def datagram_received(self, data: bytes, _: Any) -> None:
        self._count += int.from_bytes(data[6:8]) == INSTANCES
        self._transport.sendto(QUERY)

    def done(self) -> int:
        return self._count

    async def stop(self) -> None:
        self._transport.close()


def _make_coredns(directory: Path, port: int) -> Process:
    subprocess.run(["make", "--silent", COREDNS], cwd=ROOT, check=True)
    records = "".join(f"orders 1 IN A {sample_instances.address(n)}\n" for n in range(INSTANCES))
    (directory / "zone").write_text(f"@ 1 IN SOA ns hostmaster 1 3600 600 86400 1\n{records}")
    health = free_port()
    plugins = f"bind 127.0.0.1\nfile {directory}/zone\nhealth 127.0.0.1:{health}"
    (directory / "Corefile").write_text(f"rollbook:{port} {{\n{plugins}\n}}\n")
    command = str(ROOT / COREDNS), "-conf", f"{directory}/Corefile"
    return Process(*command, name="coredns", port=health, ready="/health", python=False)


async def run(options: Options) -> Result:
    ours, theirs = free_port(), free_port()
    with (
        tempfile.TemporaryDirectory() as directory,
        Registry(sample_instances.LONG_TIMEOUTS) as registry,
        Sidecar(registry.session_port, {"ROLLBOOK_DNS_PORT": str(ours)}) as sidecar,
        _make_coredns(Path(directory), theirs) as coredns,
    ):
        await sample_instances.register(registry.port, range(INSTANCES), "orders")
        sides = Side(sidecar, lambda: QueryLoad(ours)), Side(coredns, lambda: QueryLoad(theirs))
        row = await compare(f"A queries, {INSTANCES} instances", *sides, options)
    return Result(
        rows=[row], limit="CoreDNS with the file plugin", notes=[f"{IN_FLIGHT} UDP queries in flight"]
    )

"""The gRPC requests for comparing registries, which the fleet's load generator sends and checks."""

import tempfile
import time
from pathlib import Path
from typing import Any, Final

from tests.support.network.certificates import Authority

from benchmarks.clients.http_load import CONNECTIONS
from benchmarks.fleet import load
from benchmarks.fleet.installation import make_tls_settings
from benchmarks.harness.comparison import Round
from benchmarks.nacos.nacos_grpc import GrpcRegistry

OPERATIONS: Final = {
    "gRPC health checks": "health",
    "gRPC lookups of 10": "lookup",
    "gRPC reads of 5 KB": "read",
    "gRPC registrations and deregistrations": "write",
}
"""The rows of the result file, and the generator's names for their requests."""


class RelayedRegistry(GrpcRegistry):
    """A registry that the generator reaches as sidecars do, through the relay and over TLS."""

    def __init__(self) -> None:
        self._certificates = tempfile.TemporaryDirectory(prefix="rollbook-peer-")
        authority = Authority(Path(self._certificates.name))
        # The readiness check is the only request in plaintext.
        super().__init__(**make_tls_settings(authority), ROLLBOOK_TLS_REQUIRED="false")
        self.name = "relayed-registry"

    def stop(self) -> None:
        super().stop()
        self._certificates.cleanup()


async def measure_grpc_round(server: Any, operation: str, seconds: float) -> Round:
    """Repeat a request on new connections, and raise `RuntimeError` if any response is wrong."""
    flags = [f"-address=127.0.0.1:{server.grpc_port}"]
    if isinstance(server, RelayedRegistry):
        flags = [f"-address=127.0.0.1:{server.session_port}", "-relay"]
    async with load.run_generator(load.make_pods(CONNECTIONS), *flags) as generator:
        await generator.send_command(f"prepare {operation}")
        began, used, own = time.perf_counter(), server.cpu_seconds, generator.cpu_seconds
        counters = await generator.send_command(f"repeat {seconds}s")
        took = time.perf_counter() - began
        used, own = server.cpu_seconds - used, generator.cpu_seconds - own
    if counters["failed_requests"]:
        raise RuntimeError(f"a request to {server.name} failed: {generator.last_error}")
    return Round(rate=counters["responses"] / took, server_busy=used / took, load_busy=own / took)

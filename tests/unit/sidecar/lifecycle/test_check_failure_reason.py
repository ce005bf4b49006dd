"""The reason for a failed health check, from a real sidecar to the CLI and the console."""

import asyncio

import pytest
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.registry.replicas import replicas
from tests.support.timeouts import until

from rollbook.model import Entry
from rollbook_cli.commands import main
from rollbook_registry.naming.reports.explanations import explain_with_reasons
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings


@pytest.mark.slow
async def test_every_replica_explains_why_the_health_check_fails(tmp_path):
    port = free_port()
    refused = f"health check is failing (nothing is listening on port {port})"
    ref = Entry(service="orders", ip="127.0.0.1", port=port).ref
    async with replicas(tmp_path, 2) as cluster:
        first, second = await cluster.ready()
        registry = second.server.registry

        def explain():
            return explain_with_reasons(registry.catalog, ref, registry.now()).response

        settings = SidecarSettings(
            registry=(first.address,),
            service="orders",
            ip="127.0.0.1",
            ports=str(port),
            lookup_port=0,
            hooks_port=free_port(),
            check_interval=0.1,
            heartbeat_interval=0.5,
            linger=0.0,
        )
        async with Sidecar(settings).running():
            await until(lambda: refused in explain().because)
            async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port):
                await until(lambda: explain().instance.healthy)
                assert [entry.reason for entry in explain().entries] == [""]
            await until(lambda: refused in explain().because)
            result = await asyncio.to_thread(
                CliRunner().invoke, main, ["--at", second.url, "explain", "orders"]
            )
            assert refused in " ".join(result.stdout.split())
            assert refused in await second.text("/console/services/public/DEFAULT_GROUP/orders")

"""The registry distinguishes a Nacos gRPC client's crash from its clean shutdown.

The process must outlive the shutdown. The Java SDK only queues the frames that end its stream, so a JVM that
exits immediately may never send them, which is indistinguishable from a crash.
"""

import pytest

from sdks import GRPC, entry


@pytest.mark.parametrize("grpc_kind", GRPC)
@pytest.mark.parametrize(
    ("ending", "reasons"), [("kill", ["disconnected"]), ("shut_down", [])], ids=["crash", "shutdown"]
)
async def test_only_a_crash_is_an_outage(registry, own_clients, service, grpc_kind, ending, reasons):
    client = await own_clients.start_client(grpc_kind)
    await client.register(service, entry(8080))
    await registry.wait_for_native_instances(service, lambda seen: len(seen) == 1)
    await getattr(client, ending)()
    await registry.wait_for_native_instances(service, lambda seen: seen == [])
    report = (await registry.ask("GET", "/outages"))[1]
    assert [outage["reason"] for outage in report["outages"] if outage["service"] == service] == reasons

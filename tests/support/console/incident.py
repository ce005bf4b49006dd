"""Replays an incident among 30 Spring-like applications, which use the Nacos gRPC API.

All of them connect from the loopback address but register another one, as they would in Docker.
"""

import asyncio
import contextlib

from tests.support.nacos.grpc_client import connected
from tests.support.registry.workloads import report_pods
from tests.support.timeouts import until

from rollbook.model.configs import compute_md5
from rollbook.model.identifiers import ServiceKey
from rollbook_registry.incidents.core.reports import UsageQuestion

SETTINGS = {"nacos_grpc": True, "grpc_port": 0, "unhealthy_after": 300.0, "remove_after": 600.0}
NAMES = ["orders", "gateway", "checkout", *(f"service{n:02}" for n in range(27))]
ORDERS = ServiceKey("prod", "DEFAULT_GROUP", "orders")
COMMON = "pool:\n  max-active: 20\n"
PASSWORD = "db:\n  password: hunter2\n"


async def put(registry, name, text, query="", **options):
    path = f"/configs/{name}?namespace=prod&{query}"
    status, body, _ = await registry.request("PUT", path, data=text.encode(), **options)
    assert status in {200, 201}, body


@contextlib.asynccontextmanager
async def run_application(registry, name, *, calls=(), config_registry=None):
    """Register a service on one connection, and watch its configurations on another."""
    async with (
        connected(registry.server.grpc_port) as naming,
        connected((config_registry or registry).server.grpc_port, client_ip="192.0.2.9") as config,
    ):
        instance = {"ip": f"10.0.0.{NAMES.index(name) + 1}", "port": 8080}
        await naming.about(
            "InstanceRequest", name, namespace="prod", type="registerInstance", instance=instance
        )
        for service in calls:
            await naming.about(
                "SubscribeServiceRequest", service, namespace="prod", subscribe=True, clusters=""
            )
            await naming.pushed()
        contexts = [
            {"tenant": "prod", "group": "DEFAULT_GROUP", "dataId": data_id, "md5": compute_md5(text.encode())}
            for data_id, text in ((f"{name}.yml", PASSWORD), ("common.yml", COMMON))
        ]
        await until(
            lambda: (config_registry or registry).server.registry.catalog.get_service(
                ORDERS._replace(name=name)
            )
        )
        await config.ask("ConfigBatchListenRequest", listen=True, configListenContexts=contexts)

        async def acknowledge_pushes():
            while True:
                with contextlib.suppress(TimeoutError):
                    await naming.pushed()

        jobs = [naming.keep_alive(), config.keep_alive(), *([acknowledge_pushes()] if calls else [])]
        tasks = [asyncio.create_task(job) for job in jobs]
        try:
            yield config
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def replay_incident(registry, names=NAMES, *, config_registry=None, **options):
    """Publish ``common.yml``, lose ``orders``, and then rotate a password in up to 22 configurations."""
    registry.server.registry.complete_initial_sync()
    for name in (*names, "unused"):
        await put(registry, f"{name}.yml", PASSWORD, "note=Initial+import", **options)
    await put(registry, "common.yml", COMMON, "note=Initial+import", **options)
    async with contextlib.AsyncExitStack() as stack:
        for name in names[1:]:
            calls = ["orders"] if name in {"gateway", "checkout"} else []
            await stack.enter_async_context(run_application(registry, name, calls=calls))
        async with run_application(registry, "orders", config_registry=config_registry) as config:
            await put(registry, "common.yml", COMMON.replace("20", "0"), "note=Tune+the+pool", **options)
            await put(registry, "gateway.yml", f"{PASSWORD}timeout: 3s\n", **options)
            await config.hear("ConfigChangeNotifyRequest")
        await until(lambda: registry.server.registry.outages.find_outage(ORDERS))
        for name in [name for name in names if name != "gateway"][:22]:
            await put(
                registry, f"{name}.yml", PASSWORD.replace("2", "3"), "note=Rotate+the+password", **options
            )
        yield


async def roll_out_crashing_image(cluster, name="payments", *, is_registered=True):
    """Start a pod that crashes, while the pod of the previous revision keeps serving."""
    await cluster.run_pod(name, "6d8f9", image=f"shop/{name}:1.4", age=7200, services=[name] * is_registered)
    return await cluster.run_pod(name, "7c5b4", image=f"shop/{name}:1.5", state="CrashLoopBackOff")


@contextlib.asynccontextmanager
async def replay_three_failures(registry):
    """Break ``orders`` and ``checkout`` with a tab in ``common.yml``, and ``payments`` with an image."""
    server, names = registry.server, ["orders", "checkout"]
    server.registry.complete_initial_sync()
    await put(registry, "common.yml", COMMON, "note=Initial+import")
    async with report_pods(registry) as cluster, run_application(registry, "gateway", calls=names):
        async with run_application(registry, "orders"), run_application(registry, "checkout"):
            await put(registry, "common.yml", COMMON.replace("  ", "\t"), "note=Tune+the+pool")
            await until(
                lambda: all(server.usage.describe_usage(UsageQuestion(reached=[n])).reached for n in names)
            )
        await until(lambda: all(server.registry.outages.find_outage(ORDERS._replace(name=n)) for n in names))
        await roll_out_crashing_image(cluster)
        yield cluster

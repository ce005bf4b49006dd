"""Tests for pod exclusion and ConfigMap publishing, run against a real registry."""

import asyncio
import contextlib

import msgspec
import pytest
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.registry.servers import starter
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_cli.services.explain_and_events import _format_explanation
from rollbook_common.api.responses import ExplainedInstance
from rollbook_operator.app import OperatorApp
from rollbook_operator.settings import OperatorSettings
from rollbook_registry.configs.core.write_request import Author

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def running_operator(kube, registry, directory, **more):
    token = directory / "token"
    token.write_text("anybody")
    chosen = OperatorSettings(
        registry=(f"127.0.0.1:{registry.server.session_port}",),
        registry_http_port=registry.server.http_port,
        token_file=token,
        pod_namespace="rollbook",
        health_port=0,
        reconcile_interval=1.0,
        **more,
    )
    operator = OperatorApp(chosen, kube, health_host="127.0.0.1")
    task = asyncio.create_task(operator.run_until_stopped())
    try:
        yield operator
    finally:
        operator.stop()
        async with asyncio.timeout(TIMEOUT):
            await task


async def test_excluded_pod_stays_excluded_after_restarts(kube, kube_server, pod, tmp_path, eventually):
    env = {"ROLLBOOK_SERVICE": "orders", "ROLLBOOK_PORTS": "8080"}
    sidecar = {"name": "rollbook-sidecar", "env": [{"name": n, "value": v} for n, v in env.items()]}

    def set_register_annotation(register):
        annotations = {"rollbook.io/service": "orders", "rollbook.io/register": register}
        kube_server.put(pod("blue", annotations=annotations, spec__initContainers=[sidecar]))

    def instance_health(registry):
        service = registry.catalog.get_service(ORDERS)
        return [i.healthy for i in service.instances.values()] if service else []

    own = an_entry(ip="10.1.0.1", owner="uid-blue")
    async with starter(tmp_path / "registry") as start:
        registry = await start(auth="none")
        speaker = await registry.open_raw_session()
        await speaker.attach("sidecar")
        await speaker.register(own)
        set_register_annotation("true")
        async with running_operator(kube, registry, tmp_path):
            await eventually(lambda: registry.catalog.groups.get("uid-blue").entries[1:])
            assert instance_health(registry) == [True]
            set_register_annotation("false")
            await eventually(lambda: instance_health(registry) == [])
            set_register_annotation("true")
            await eventually(lambda: instance_health(registry) == [True])
            set_register_annotation("false")
            await eventually(lambda: instance_health(registry) == [])
        await speaker.register(own)
        async with running_operator(kube, registry, tmp_path) as second:
            await eventually(lambda: second._components and second._components.reconciler.complete)
            await speaker.register(own)
            assert instance_health(registry) == []
        await registry.server.__aexit__(None, None, None)
        registry = await start(auth="none")
        speaker = await registry.open_raw_session()
        await speaker.attach("sidecar", term=1)
        await speaker.register(own)
        assert instance_health(registry) == []
        set_register_annotation("true")
        async with running_operator(kube, registry, tmp_path):
            await eventually(lambda: instance_health(registry) == [True])


@pytest.mark.parametrize("denied", ["admin", "orders"])
async def test_services_are_added_and_removed_while_one_is_denied(
    kube, kube_server, pod, tmp_path, eventually, denied
):
    env = {"ROLLBOOK_SERVICE": "orders", "ROLLBOOK_PORTS": "8080"}
    sidecar = {"name": "rollbook-sidecar", "env": [{"name": n, "value": v} for n, v in env.items()]}
    allowed = {"orders", "admin", "checkout"} - {denied}
    rules = tuple(f"shop=public/{name}" for name in sorted(allowed))

    def annotate(**services):
        annotations = {"rollbook.io/register": "true", "rollbook.io/service": "orders"}
        annotations |= {f"services.rollbook.io/{name}": port for name, port in services.items()}
        kube_server.put(pod("blue", annotations=annotations, spec__initContainers=[sidecar]))

    def healthy_services():
        group = registry.catalog.groups.get("uid-blue")
        return {one.service.name for one in group.listed if one.instance.healthy} if group else set()

    async with starter(tmp_path / "registry") as start:
        registry = await start(auth="none", kubernetes_namespaces=rules)
        if denied != "orders":
            speaker = await registry.open_raw_session()
            await speaker.attach("sidecar")
            await speaker.register(an_entry(8080, ip="10.1.0.1", owner="uid-blue", alive=True))
        annotate(admin="9090")
        async with running_operator(kube, registry, tmp_path, kubernetes_namespaces=rules):
            await eventually(lambda: healthy_services() == allowed - {"checkout"})
            await eventually(lambda: f"the registry rejected {denied}:" in str(kube_server.events))
            annotate(admin="9090", checkout="9091")
            await eventually(lambda: healthy_services() == allowed)
            _, body, _ = await registry.request("GET", "/services/checkout/instances/10.1.0.1:9091/explain")
            summary, table = _format_explanation(msgspec.convert(body, ExplainedInstance)).split("\n\n")[:2]
            assert "it is healthy" in summary
            assert {row.split()[0] for row in table.splitlines()} == {"SERVICE", *allowed}
        checkout = registry.catalog.get_service(ServiceKey("public", "DEFAULT_GROUP", "checkout"))
        version = checkout.version
        async with running_operator(kube, registry, tmp_path, kubernetes_namespaces=rules) as second:
            await eventually(lambda: second._components and second._components.reconciler.complete)
            assert (healthy_services(), checkout.version) == (allowed, version)
            annotate(admin="9090")
            await eventually(lambda: healthy_services() == allowed - {"checkout"})
            kube_server.delete("shop", "blue")
            await eventually(lambda: registry.catalog.pods.pod_state("uid-blue") == "fenced")
            assert healthy_services() == set()


async def test_config_maps_are_published_as_configurations(kube, kube_server, tmp_path, eventually):
    def put(**data):
        metadata = {
            "name": "orders",
            "namespace": "shop",
            "uid": "1",
            "labels": {"rollbook.io/publish": "true"},
        }
        kube_server.put_config_map({"metadata": metadata, "data": data})

    def contents():
        return {config.key.config.data_id: config.content.decode() for config in catalog.iter_configs()}

    async with starter(tmp_path / "registry") as start:
        registry = await start(auth="none")
        configs, catalog = registry.server.configs, registry.server.configs.catalog
        put(**{"app.yaml": "a: 1\r\n", "b": "é"})
        async with running_operator(kube, registry, tmp_path, configs=True):
            await eventually(lambda: contents() == {"app.yaml": "a: 1\r\n", "b": "é"})
            put(**{"app.yaml": "a: 2"})
            await eventually(lambda: contents() == {"app.yaml": "a: 2"})
            key = ConfigKey("public", "DEFAULT_GROUP", "app.yaml")
            with pytest.raises(Problem, match="configmap shop/orders; make the change there"):
                await configs.writer.publish(key, b"mine", author=Author("me"))
        version = catalog.find_config(key).record.version
        async with running_operator(kube, registry, tmp_path, configs=True):
            put(**{"app.yaml": "a: 2", "last": "1"})
            await eventually(lambda: "last" in contents())
            assert catalog.find_config(key).record.version == version
            kube_server.delete_config_map("shop", "orders")
            await eventually(lambda: contents() == {})

"""Test driver for nacos-sdk-python, which runs in its own virtual environment.

It reads JSON Lines commands from stdin and writes responses and events to stdout. See
``tests/conformance/README.md`` for the protocol.
"""

import asyncio
import importlib.metadata
import json
import sys
import time

from v2.nacos import (
    BatchRegisterInstanceParam,
    ClientConfigBuilder,
    ConfigParam,
    DeregisterInstanceParam,
    ListInstanceParam,
    ListServiceParam,
    NacosConfigService,
    NacosNamingService,
    RegisterInstanceParam,
    SubscribeServiceParam,
)
from v2.nacos.transport.rpc_client import ReconnectContext


def emit(**fields):
    sys.stdout.write(json.dumps({**fields, "at": time.time()}) + "\n")
    sys.stdout.flush()


def serialize_hosts(hosts):
    return [
        {
            "id": host.instanceId,
            "ip": host.ip,
            "port": host.port,
            "weight": host.weight,
            "healthy": host.healthy,
            "enabled": host.enabled,
            "ephemeral": host.ephemeral,
            "cluster": host.clusterName,
            "metadata": host.metadata,
        }
        for host in hosts
    ]


async def on_config(_, group, data_id, content):
    emit(event="config", data_id=data_id, group=group, content=content)


def keep_listening(proxy):
    """Restart the listener task if the SDK canceled it (see ``docs/reference/nacos-compatibility.md``).

    gRPC cancels a caller only when the client closes its own channel, so this cannot mask a server error.
    """

    def restart(task):
        if task.cancelled():
            proxy.listen_task = asyncio.create_task(proxy._execute_config_listen_task())
            keep_listening(proxy)

    proxy.listen_task.add_done_callback(restart)


class Driver:
    def __init__(self, config, naming):
        self._config = config
        self._naming = naming
        self._callbacks = {}
        self._config_service = None
        self._config_lock = asyncio.Lock()

    def _entry(self, command, instance):
        return RegisterInstanceParam(
            service_name=command["service"],
            group_name=command["group"],
            ip=instance["ip"],
            port=instance["port"],
            weight=instance["weight"],
            enabled=instance["enabled"],
            healthy=instance["healthy"],
            ephemeral=instance["ephemeral"],
            cluster_name=instance["cluster"],
            metadata=instance["metadata"],
        )

    def _batch(self, command):
        return BatchRegisterInstanceParam(
            service_name=command["service"],
            group_name=command["group"],
            instances=[self._entry(command, instance) for instance in command["instances"]],
        )

    async def register(self, command):
        return await self._naming.register_instance(self._entry(command, command["instance"]))

    async def update(self, command):
        return await self._naming.update_instance(self._entry(command, command["instance"]))

    async def deregister(self, command):
        instance = command["instance"]
        return await self._naming.deregister_instance(
            DeregisterInstanceParam(
                service_name=command["service"],
                group_name=command["group"],
                ip=instance["ip"],
                port=instance["port"],
                cluster_name=instance["cluster"],
                ephemeral=instance["ephemeral"],
            )
        )

    async def batch(self, command):
        return await self._naming.batch_register_instances(self._batch(command))

    async def batch_deregister(self, command):
        return await self._naming.batch_deregister_instances(self._batch(command))

    async def subscribe(self, command):
        where = {name: command[name] for name in ("service", "group", "clusters")}

        async def on_change(hosts):
            emit(event="list", **where, hosts=serialize_hosts(hosts))

        param = SubscribeServiceParam(
            service_name=command["service"],
            group_name=command["group"],
            clusters=command["clusters"],
            subscribe_callback=on_change,
        )
        self._callbacks[json.dumps(where)] = param
        await self._naming.subscribe(param)

    async def unsubscribe(self, command):
        where = {name: command[name] for name in ("service", "group", "clusters")}
        await self._naming.unsubscribe(self._callbacks.pop(json.dumps(where)))

    async def list(self, command):
        # The public API returns the subscription's cached instances. Only this call queries the registry.
        proxy = self._naming.grpc_client_proxy
        service = await proxy.query_instance_of_service(
            command["service"], command["group"], ",".join(command["clusters"]), command["healthy_only"]
        )
        return serialize_hosts(service.hosts)

    async def select(self, command):
        return serialize_hosts(
            await self._naming.list_instances(
                ListInstanceParam(
                    service_name=command["service"],
                    group_name=command["group"],
                    clusters=command["clusters"],
                    subscribe=True,
                    healthy_only=command["healthy"],
                )
            )
        )

    async def services(self, command):
        found = await self._naming.list_services(
            ListServiceParam(
                namespace_id=command["namespace"],
                group_name=command["group"],
                page_no=command["page"],
                page_size=command["size"],
            )
        )
        return {"count": found.count, "names": found.services}

    async def _configs(self):
        async with self._config_lock:
            if self._config_service is None:
                self._config_service = await NacosConfigService.create_config_service(self._config)
                keep_listening(self._config_service.grpc_client_proxy)
        return self._config_service

    async def get_config(self, command):
        param = ConfigParam(data_id=command["data_id"], group=command["group"])
        return await (await self._configs()).get_config(param)

    async def publish_config(self, command):
        param = ConfigParam(
            data_id=command["data_id"],
            group=command["group"],
            content=command["content"],
            type=command["type"],
            cas_md5=command["md5"],
        )
        return await (await self._configs()).publish_config(param)

    async def remove_config(self, command):
        param = ConfigParam(data_id=command["data_id"], group=command["group"])
        return await (await self._configs()).remove_config(param)

    async def listen_config(self, command):
        await (await self._configs()).add_listener(command["data_id"], command["group"], on_config)

    async def stop_config(self, command):
        await (await self._configs()).remove_listener(command["data_id"], command["group"], on_config)

    async def status(self, _):
        return "UP" if await self._naming.server_health() else "DOWN"

    async def reconnect(self, _):
        # After an outage, the SDK's health check and its stream watcher can each make this call.
        client = self._naming.grpc_client_proxy.rpc_client
        await client.reconnect(ReconnectContext(server_info=None, on_request_fail=False))

    async def close(self, _):
        await self._naming.shutdown()

    async def do(self, command):
        try:
            emit(id=command["id"], value=await getattr(self, command["do"])(command))
        except asyncio.CancelledError:
            if asyncio.current_task().cancelling():
                raise
            await self.do(command)  # canceled by the SDK; see keep_listening
        except Exception as error:  # noqa: BLE001  # the response reports any exception of the SDK
            emit(id=command["id"], error=f"{type(error).__name__}: {error}")


async def main():
    options = json.loads(sys.argv[1])
    config = (
        ClientConfigBuilder()
        .server_address(options["server"])
        .namespace_id(options["namespace"])
        .username(options["username"])
        .password(options["password"])
        .log_dir(options["directory"])
        .cache_dir(options.get("cache", options["directory"]))
        .load_cache_at_start(load_cache_at_start="cache" in options)
        .build()
    )
    # By default, the SDK does not report that a service has become empty.
    config.set_update_cache_when_empty(update_cache_when_empty=not options.get("ignore_empty"))
    driver = Driver(config, await NacosNamingService.create_naming_service(config))
    emit(event="ready", client=f"nacos-sdk-python {importlib.metadata.version('nacos-sdk-python')}")
    reader = asyncio.StreamReader(limit=1 << 23)
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    tasks = set()
    while line := await reader.readline():
        command = json.loads(line)
        task = asyncio.create_task(driver.do(command))
        tasks.add(task)
        task.add_done_callback(tasks.discard)


asyncio.run(main())

"""Test driver for the synchronous nacos-sdk-python 1.x.

It reads JSON Lines commands from stdin and writes responses and events to stdout. See
``tests/conformance/README.md`` for the protocol.
"""

import importlib.metadata
import json
import multiprocessing
import os
import sys
import threading
import time

import nacos
from nacos.listener import SubscribeListener

HEARTBEAT_INTERVAL = 5.0
POLL_INTERVAL = 1
"""The polling interval of a subscription, in seconds."""

_output_lock = threading.Lock()


def emit(**fields):
    with _output_lock:
        sys.stdout.write(json.dumps({**fields, "at": time.time()}) + "\n")
        sys.stdout.flush()


def serialize_hosts(hosts):
    names = {"id": "instanceId", "cluster": "clusterName"}
    fields = ("id", "ip", "port", "weight", "healthy", "enabled", "ephemeral", "cluster", "metadata")
    return [{field: host[names.get(field, field)] for field in fields} for host in hosts]


class Driver:
    def __init__(self, client):
        self._client = client

    def register(self, command):
        instance = command["instance"]
        return self._client.add_naming_instance(
            command["service"],
            instance["ip"],
            instance["port"],
            cluster_name=instance["cluster"],
            weight=instance["weight"],
            metadata=instance["metadata"],
            group_name=command["group"],
            heartbeat_interval=HEARTBEAT_INTERVAL,
        )

    def deregister(self, command):
        instance = command["instance"]
        return self._client.remove_naming_instance(
            command["service"], instance["ip"], instance["port"], group_name=command["group"]
        )

    def subscribe(self, command):
        # The SDK reports one changed instance at a time, so the listener fetches the full list.
        where = {name: command[name] for name in ("service", "group", "clusters")}

        def on_change(_event, _instance):
            emit(event="list", **where, hosts=self.list(command))

        self._client.subscribe(
            SubscribeListener(on_change, "driver"),
            POLL_INTERVAL,
            service_name=command["service"],
            group_name=command["group"],
        )

    def list(self, command):
        found = self._client.list_naming_instance(command["service"], group_name=command["group"])
        return serialize_hosts(found["hosts"])

    def get_config(self, command):
        return self._client.get_config(command["data_id"], command["group"])

    def publish_config(self, command):
        return self._client.publish_config(
            command["data_id"], command["group"], command["content"], config_type=command["type"]
        )

    def get_configs(self, command):
        return self._client.get_configs(group=command["group"], no_snapshot=True)

    def remove_config(self, command):
        return self._client.remove_config(command["data_id"], command["group"])

    def listen_config(self, command):
        def on_change(change):
            emit(event="config", **{name: change[name] for name in ("data_id", "group", "content")})

        self._client.add_config_watcher(command["data_id"], command["group"], on_change)

    def close(self, _):
        self._client.stop_subscribe()

    def do(self, command):
        try:
            emit(id=command["id"], value=getattr(self, command["do"])(command))
        except Exception as error:  # noqa: BLE001  # the response reports any exception of the SDK
            emit(id=command["id"], error=f"{type(error).__name__}: {error}")


def main():
    options = json.loads(sys.argv[1])
    namespace = options["namespace"]
    client = nacos.NacosClient(
        options["server"],
        # This SDK expects an empty string for the default namespace.
        namespace="" if namespace == "public" else namespace,
        username=options["username"] or None,
        password=options["password"] or None,
        logDir=options["directory"],
    )
    client.set_options(
        snapshot_base=f"{options['directory']}/snapshots", failover_base=f"{options['directory']}/failover"
    )
    if "request_timeout_ms" in options:
        client.set_options(default_timeout=options["request_timeout_ms"] / 1000)
    driver = Driver(client)
    emit(event="ready", client=f"nacos-sdk-python {importlib.metadata.version('nacos-sdk-python')}")
    for line in sys.stdin:
        command = json.loads(line)
        driver.do(command)
        if command["do"] == "close":
            break
    # The SDK's child processes and threads never exit on their own.
    for process in multiprocessing.active_children():
        process.terminate()
    os._exit(0)


if __name__ == "__main__":
    main()

"""The HTTP requests for comparing registries, in both the Nacos API and Rollbook's native API.

To keep the load generator fast, each request is encoded once as a template with fixed-width placeholders.
"""

import json
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import urlencode

from benchmarks.clients.http_load import request
from benchmarks.harness.sample_instances import METADATA, PER_SERVICE, PORT
from benchmarks.nacos import nacos_http
from benchmarks.registry.configs import make_text

CONFIGS: Final = 100

_SERVICE: Final = b"orders-0000000"
_ADDRESS: Final = b"10.100.100.100"
_CONFIG: Final = b"config-00"
_CHANGE: Final = b"00000000"
_TEXT: Final = b"change: " + _CHANGE + b"\n" + make_text(0)

_LONG_TIMEOUT_METADATA: Final = METADATA | {
    "preserved.heart.beat.timeout": "3600000",
    "preserved.ip.delete.timeout": "3600000",
}
"""Keeps an instance registered for an hour without heartbeats."""


class Requests(NamedTuple):
    """The request builders and expected status codes for one API.

    Attributes:
        register: Registers the nth instance. By default, each service gets ten instances.
        deregister: Deregisters the nth instance.
        heartbeat: Sends a heartbeat for the nth instance.
        list_instances: Lists the instances of a service.
        publish: Publishes the nth change, cycling through the configurations.
        read_config: Reads the nth configuration.
        registered: The status code for a registration.
        deregistered: The status code for a deregistration.
        renewed: The status code for a heartbeat.
        created: The status code for a new configuration.
    """

    register: Callable[..., bytes]
    deregister: Callable[..., bytes]
    heartbeat: Callable[..., bytes]
    list_instances: Callable[[str], bytes]
    publish: Callable[[int], bytes]
    read_config: Callable[[int], bytes]
    registered: int = 200
    deregistered: int = 200
    renewed: int = 200
    created: int = 200


def _instance_request_builder(template: bytes) -> Callable[..., bytes]:
    def make(number: int, service: str = "") -> bytes:
        name = service.encode() or b"orders-%07d" % (number // PER_SERVICE)
        address = b"10.%d.%d.%d" % (
            100 + number // 10_000 % 100,
            100 + number // 100 % 100,
            100 + number % 100,
        )
        return template.replace(_SERVICE, name).replace(_ADDRESS, address)

    return make


def _config_request_builder(template: bytes) -> Callable[[int], bytes]:
    def make(number: int) -> bytes:
        return template.replace(_CONFIG, b"config-%02d" % (number % CONFIGS)).replace(
            _CHANGE, b"%08d" % number
        )

    return make


def make_nacos_requests() -> Requests:
    instance = {
        "serviceName": f"DEFAULT_GROUP@@{_SERVICE.decode()}",
        "groupName": "DEFAULT_GROUP",
        "namespaceId": "public",
        "clusterName": "DEFAULT",
        "ip": _ADDRESS.decode(),
        "port": PORT,
        "ephemeral": "true",
    }
    details = {
        "weight": "1.0",
        "enable": "true",
        "healthy": "true",
        "metadata": json.dumps(_LONG_TIMEOUT_METADATA),
    }
    config = {"dataId": _CONFIG.decode(), "group": "DEFAULT_GROUP"}
    publication = request("POST", "/nacos/v1/cs/configs", urlencode(config | {"content": _TEXT}).encode())
    return Requests(
        register=_instance_request_builder(nacos_http.request("POST", "/instance", instance | details)),
        deregister=_instance_request_builder(nacos_http.request("DELETE", "/instance", instance)),
        heartbeat=_instance_request_builder(nacos_http.request("PUT", "/instance/beat", instance)),
        list_instances=nacos_http.poll,
        publish=_config_request_builder(
            publication.replace(b"application/json", b"application/x-www-form-urlencoded")
        ),
        read_config=_config_request_builder(request("GET", f"/nacos/v1/cs/configs?{urlencode(config)}")),
    )


def make_native_requests() -> Requests:
    address, service, config = _ADDRESS.decode(), _SERVICE.decode(), _CONFIG.decode()
    body = {"ip": address, "port": PORT, "instance_id": address, "metadata": METADATA}
    instance = f"/services/{service}/instances/{address}:{PORT}:DEFAULT"
    publication = request("PUT", f"/configs/{config}", _TEXT)
    return Requests(
        register=_instance_request_builder(
            request("POST", f"/services/{service}/instances", json.dumps(body).encode())
        ),
        deregister=_instance_request_builder(request("DELETE", instance)),
        heartbeat=_instance_request_builder(request("PUT", f"{instance}/beat?term=1")),
        list_instances=lambda name: request("GET", f"/services/{name}"),
        publish=_config_request_builder(publication.replace(b"application/json", b"text/plain")),
        read_config=_config_request_builder(request("GET", f"/configs/{config}")),
        registered=201,
        deregistered=204,
        renewed=202,
        created=201,
    )

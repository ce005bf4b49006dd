"""Handlers for the Nacos endpoints that report server health, metrics, and switches (runtime settings).

Many of the reported fields have no Rollbook equivalent. They have fixed values so that tools written for
Nacos can parse the responses.
"""

from collections.abc import Callable
from typing import Any, Final

from aiohttp import web

from rollbook.errors import bad_value
from rollbook.model.identifiers import format_url_host
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.http.clients import ClientHandlers
from rollbook_registry.api.nacos.http.errors import NacosError, invalid_request
from rollbook_registry.api.nacos.http.parameters import parse_nacos_boolean
from rollbook_registry.api.nacos.http.response_formats import TEXT, V1, RequestContext
from rollbook_registry.api.serving.prometheus_formats import make_metrics_response
from rollbook_registry.api.settings import ApiSettings
from rollbook_registry.auth.audit import note_effect
from rollbook_registry.runtime.metrics import MetricsRegistry

NACOS_VERSION: Final = "2.5.1"
"""The Nacos version that the registry emulates. Tools use it to decide which endpoints to call."""

_NODE_STATES: Final = ("STARTING", "UP", "SUSPICIOUS", "DOWN", "ISOLATION")

_STATUS_SWITCH: Final = "overriddenServerStatus"

_SWITCH_ALIASES: Final = {"check": "healthCheckEnabled", "distro": "distroEnabled"}
"""Maps the name used to set a switch to the name under which it is reported, where the two differ."""


class NacosSwitches:
    """The Nacos switches of one replica. Changes are neither replicated nor persisted.

    Only two switches can be changed, and the rest are fixed or reflect registry settings. Setting a read-only
    switch to its current value succeeds, because tools and tests do this during setup.

    Attributes:
        light_beat_enabled: Whether Nacos 1.x clients can omit the registration from their heartbeats.
        auto_change_checks: Stored and reported, but has no effect.
    """

    def __init__(self, settings: ApiSettings, *, heartbeat_interval: float) -> None:
        self._settings = settings
        self._heartbeat_interval = heartbeat_interval
        self.light_beat_enabled = True
        self.auto_change_checks = True

    def set_switch(self, name: str, value: str) -> None:
        if name == "lightBeatEnabled":
            self.light_beat_enabled = parse_nacos_boolean(value)
        elif name == "autoChangeHealthCheckEnabled":
            self.auto_change_checks = parse_nacos_boolean(value)
        elif name == _STATUS_SWITCH:
            if value not in {"UP", "NULL", ""}:
                raise _switch_not_changeable(name, "UP")
        else:
            current = self.describe_switches().get(_SWITCH_ALIASES.get(name, name))
            if current is None or str(current).lower() != value.strip().lower():
                raise _switch_not_changeable(name, str(current).lower() if current is not None else "")

    def describe_switches(self) -> dict[str, Any]:
        settings = self._settings
        factors = {"max": 5000, "min": 500, "factor": 0.85}
        return {
            "masters": None,
            "adWeightMap": {},
            "defaultPushCacheMillis": 10_000,
            "clientBeatInterval": round(self._heartbeat_interval * 1000),
            "defaultCacheMillis": 3000,
            "distroThreshold": 0.7,
            "healthCheckEnabled": True,
            "autoChangeHealthCheckEnabled": self.auto_change_checks,
            "distroEnabled": True,
            "enableStandalone": True,
            "pushEnabled": True,
            "checkTimes": settings.check_failures,
            "httpHealthParams": factors,
            "tcpHealthParams": factors | {"min": 1000, "factor": 0.75},
            "mysqlHealthParams": {"max": 3000, "min": 2000, "factor": 0.65},
            "incrementalList": [],
            "serverStatusSynchronizationPeriodMillis": 2000,
            "serviceStatusSynchronizationPeriodMillis": 5000,
            "disableAddIP": False,
            "sendBeatOnly": False,
            "lightBeatEnabled": self.light_beat_enabled,
            "limitedUrlMap": {},
            "distroServerExpiredMillis": 10_000,
            "pushGoVersion": "0.1.0",
            "pushJavaVersion": "0.1.0",
            "pushPythonVersion": "0.4.3",
            "pushCVersion": "1.0.12",
            "pushCSharpVersion": "0.9.0",
            "enableAuthentication": settings.needs_login,
            _STATUS_SWITCH: None,
            "defaultInstanceEphemeral": True,
            "healthCheckWhiteList": [],
            "name": "00-00---000-NACOS_SWITCH_DOMAIN-000---00-00",
            "checksum": None,
        }


def _switch_not_changeable(name: str, current_value: str) -> NacosError:
    state = f"is set to {current_value}" if current_value else "is unknown"
    return invalid_request(
        f"switch '{name}' {state} and cannot be changed through the Nacos API; "
        "use the registry settings instead"
    )


class ServerStateHandlers:
    def __init__(
        self,
        context: NacosContext,
        clients: ClientHandlers,
        switches: NacosSwitches,
        is_healthy: Callable[[], bool],
        metrics: MetricsRegistry,
    ) -> None:
        self._metrics = metrics
        self._registry = context.registry
        self._settings = context.settings
        self._has_configs = context.configs.enabled
        self._clients = clients
        self._switches = switches
        self._is_healthy = is_healthy

    def show_health(self, request: RequestContext) -> HttpReply | None:
        if not self._is_healthy():
            raise NacosError("the registry has stopped expiring instances", status=500)
        return HttpReply(200, b"OK", content_type=TEXT) if request.codec is V1 else None

    def show_actuator_health(self, _: RequestContext) -> HttpReply:
        """Report health in the format of Spring Boot Actuator."""
        if self._is_healthy():
            return HttpReply(200, b'{"status":"UP"}')
        return HttpReply(503, b'{"status":"DOWN"}')

    def list_actuator_links(self, request: RequestContext) -> HttpReply:
        http = request.http_request
        base = f"{http.scheme}://{request.server_address}{http.path.removesuffix('/')}"
        urls = {"self": base, "health": f"{base}/health", "prometheus": f"{base}/prometheus"}
        links = {name: {"href": url, "templated": False} for name, url in urls.items()}
        return V1.encode_result({"_links": links})

    def show_prometheus_metrics(self, request: RequestContext) -> web.Response:
        return make_metrics_response(self._metrics, request.http_request)

    def list_servers(self, request: RequestContext) -> HttpReply:
        """Serve the server list for clients that are configured with an ``endpoint``.

        The list contains only the address that the client used, since that address reaches all replicas.
        """
        return HttpReply(200, f"{request.server_address}\n".encode(), content_type=TEXT)

    async def describe_metrics(self, request: RequestContext) -> dict[str, Any]:
        if request.parameters.get_boolean("onlyStatus", default=True):
            return {"status": "UP"}
        services = self._registry.catalog.services
        responsible = {"responsibleInstanceCount": services.instance_count} if request.codec is V1 else {}
        return {
            "status": "UP",
            "serviceCount": len(services),
            "instanceCount": services.instance_count,
            **responsible,
            **await self._clients.count_clients(),
            # These are placeholders. The real resource usage is available at /metrics.
            "cpu": 0.0,
            "load": -1.0,
            "mem": 0.0,
        }

    def describe_server(self, _: RequestContext) -> dict[str, Any]:
        return {
            "version": NACOS_VERSION,
            "startup_mode": "standalone",
            "function_mode": None if self._has_configs else "naming",
            "auth_enabled": str(self._settings.needs_login).lower(),
            "auth_system_type": "nacos",
            "auth_admin_request": "false",
            "login_page_enabled": "false",
            "console_ui_enabled": "false",
            "server_port": str(self._settings.http_port),
        }

    def list_nodes(self, request: RequestContext) -> list[dict[str, Any]]:
        """List the replicas by their peer host names, assuming that all use the same HTTP port."""
        settings, replicas = self._settings, self._registry.other_replicas
        own_host, _, own_port = request.server_address.rpartition(":")
        hosts = {ordinal: peer.host for ordinal, peer in settings.peer_addresses.items()}
        port = settings.http_port if hosts or not own_port else int(own_port)
        serving = replicas.serving_replicas() if replicas is not None else {0}
        prefix, state = request.parameters.get_text("address"), request.parameters.get_text("state").upper()
        if state not in {"", *_NODE_STATES}:
            raise bad_value("state", state, f"one of {', '.join(_NODE_STATES)}")
        nodes: list[dict[str, Any]] = [
            {
                "ip": host,
                "port": port,
                "address": f"{format_url_host(host)}:{port}",
                "state": "UP" if ordinal in serving else "DOWN",
                "extendInfo": {"version": NACOS_VERSION, "ordinal": ordinal},
            }
            for ordinal, host in (hosts or {0: own_host.strip("[]")}).items()
        ]
        return [node for node in nodes if node["address"].startswith(prefix) and state in {"", node["state"]}]

    def describe_switches(self, _: RequestContext) -> dict[str, Any]:
        return self._switches.describe_switches()

    def set_switch(self, request: RequestContext) -> None:
        parameters, before = request.parameters, self._switches.describe_switches()
        self._switches.set_switch(parameters.require_spring("entry"), parameters.require_spring("value"))
        if self._switches.describe_switches() != before:
            note_effect()

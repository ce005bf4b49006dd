"""Handlers for the Nacos endpoints that manage services and clusters, and list their subscribers.

Creating or updating a service or cluster stores service settings, which are durable records. This module also
implements the Nacos endpoint for Prometheus service discovery.

Every paged list is sorted, because a client can read each page from a different replica, and replicas store
services and instances in the order in which they received them.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final
from urllib.parse import unquote_plus

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model import Instance, check_metadata, identifiers
from rollbook.model.identifiers import DEFAULT_CLUSTER, DEFAULT_GROUP, DEFAULT_NAMESPACE, NO_PORT, ServiceKey
from rollbook.model.protect_threshold import reaches_threshold
from rollbook.model.records import (
    Check,
    ClusterSettings,
    ServiceSettings,
    check_cluster_settings,
    validate_health_check,
)
from rollbook_common.program.pacing import run_paced, select_paced
from rollbook_common.program.pausable_computations import sort_in_steps
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode, invalid_request, not_found
from rollbook_registry.api.nacos.http.parameters import Parameters, parse_json_parameter, parse_nacos_boolean
from rollbook_registry.api.nacos.http.response_formats import V1, RequestContext
from rollbook_registry.api.nacos.service_info import HostInfo
from rollbook_registry.api.nacos.service_names import grouped_service_name, parse_cluster_name
from rollbook_registry.api.serving.prometheus_formats import TargetGroup, make_metadata_labels
from rollbook_registry.naming.model.service_filter import any_service
from rollbook_registry.naming.model.services import Service
from rollbook_registry.storage.core.preconditions import Precondition

NO_SELECTOR: Final = {"type": "none", "contextType": "NONE"}

HEALTH_CHECK_TYPES: Final = ("tcp", "http", "none")
"""The supported health check types. The Nacos ``MYSQL`` type is not supported."""

MAX_SELECTOR_LENGTH: Final = 65_536
"""Maximum length of a Nacos selector, which is JSON and unrelated to a Rollbook selector."""


class HealthChecker(msgspec.Struct, rename="camel"):
    """A health check in the Nacos wire format (``AbstractHealthChecker``)."""

    type: str = "NONE"
    path: str = ""
    headers: str = ""


class ServiceHandlers:
    def __init__(self, context: NacosContext) -> None:
        self._context = context
        self._registry = context.registry
        self._record_writer = context.record_writer
        self._access = context.service_access

    # --- writing ---------------------------------------------------------------------------------------

    async def create_service(self, request: RequestContext) -> None:
        """Create a service, or give settings to a service that a bridge has imported without them."""
        parameters = request.parameters
        request.codec.require(parameters, "serviceName")
        key = parameters.get_target_service()
        settings = ServiceSettings(
            protect_threshold=parameters.get_ratio("protectThreshold", 0.0),
            metadata=parameters.get_metadata(),
            ephemeral=request.codec is not V1 and parameters.get_boolean("ephemeral", default=False),
        )
        _check_selector(parameters)
        exists = NacosError(
            f"specified service {grouped_service_name(key)} already exists!", code=NacosErrorCode.EXISTS
        )
        if (service := self._registry.catalog.get_service(key)) is not None:
            if not service.copies or key in self._registry.catalog.durable_records.service_settings:
                raise exists
            # A persistent service would reject ephemeral instances that have not migrated here yet.
            kind = self._context.service_persistence.is_ephemeral_service(key)
            settings = msgspec.structs.replace(settings, ephemeral=settings.ephemeral or kind)
        try:
            await self._record_writer.write_service_settings(
                key, settings, precondition=Precondition(must_be_new=True)
            )
        except Problem as problem:
            if problem.code == "precondition_failed":
                raise exists from None
            raise

    async def update_service(self, request: RequestContext) -> None:
        """Update a service's protection threshold and metadata, leaving its other settings unchanged."""
        parameters = request.parameters
        if request.codec is V1:
            parameters.require_text("serviceName")
            parameters.require_text("protectThreshold")
        else:
            parameters.require_typed("serviceName")
        key = parameters.get_target_service()
        threshold = parameters.get_ratio("protectThreshold", 0.0)
        metadata = parameters.get_metadata()
        _check_selector(parameters)
        self._require_service(key)

        def change(known: ServiceSettings) -> ServiceSettings:
            return msgspec.structs.replace(
                known,
                protect_threshold=threshold,
                metadata=metadata,
                ephemeral=self._is_ephemeral(key, known),
            )

        await self._record_writer.update_service_settings(key, change)

    def _is_ephemeral(self, key: ServiceKey, settings: ServiceSettings) -> bool | None:
        if settings.ephemeral is not None:
            return settings.ephemeral
        return self._context.service_persistence.is_ephemeral_service(key)

    async def delete_service(self, request: RequestContext) -> None:
        request.codec.require(request.parameters, "serviceName")
        key = request.parameters.get_target_service()
        service = self._require_service(key)
        if service.instances or service.private:
            raise NacosError(
                f"Service {grouped_service_name(key)} is not empty, can't be delete. "
                "Please unregister instance first",
                code=NacosErrorCode.NOT_EMPTY,
            )
        if key in self._registry.catalog.durable_records.service_settings:
            await self._record_writer.delete_service_settings(key)
        self._registry.apply(lambda c, _: c.instance_lists.remove_empty_service(key))

    def _require_service(self, key: ServiceKey) -> Service:
        service = self._registry.catalog.get_service(key)
        if service is None:
            raise NacosError(
                f"service {grouped_service_name(key)} not found!", code=NacosErrorCode.NO_SERVICE
            )
        return service

    async def update_cluster(self, request: RequestContext) -> None:
        """Set a cluster's metadata and the health check for its persistent instances."""
        parameters = request.parameters
        cluster = parse_cluster_name(parameters.require_text("clusterName"))
        key = parameters.get_target_service()
        parameters.require_text("checkPort")
        uses_instance_port = parse_nacos_boolean(parameters.require_text("useInstancePort4Check"))
        port = None if uses_instance_port else parameters.get_integer("checkPort", 0)
        check = self._parse_health_checker(parameters.require_text("healthChecker"), port)
        metadata = parameters.get_metadata()
        check_metadata(metadata)
        if self._registry.catalog.get_service(key) is None:
            raise NacosError(
                f"service not found:{parameters.get_text('serviceName')}", code=NacosErrorCode.NO_SERVICE
            )

        def change(known: ServiceSettings) -> ServiceSettings:
            clusters = known.clusters | {cluster: ClusterSettings(check=check, metadata=metadata)}
            check_cluster_settings(clusters)
            return msgspec.structs.replace(known, clusters=clusters, ephemeral=self._is_ephemeral(key, known))

        await self._record_writer.update_service_settings(key, change)

    def _parse_health_checker(self, text: str, port: int | None) -> Check:
        checker = parse_json_parameter("healthChecker", text, HealthChecker)
        check_type = checker.type.lower()
        if check_type not in HEALTH_CHECK_TYPES:
            accepted = ", ".join(HEALTH_CHECK_TYPES).upper()
            raise invalid_request(f"invalid healthChecker.type {checker.type!r}: must be one of {accepted}")
        if checker.headers:
            raise invalid_request(
                "invalid healthChecker.headers: must be empty, because custom headers are not supported"
            )
        path = f"/{checker.path.removeprefix('/')}" if check_type == "http" else "/"
        check = msgspec.structs.replace(
            self._context.settings.default_check, type=check_type, path=path, port=port
        )
        return validate_health_check(check, "healthChecker")

    # --- one service -----------------------------------------------------------------------------------

    def describe_service_v1(self, request: RequestContext) -> dict[str, Any]:
        key = request.parameters.get_target_service()
        clusters, settings = self._find_clusters(key), self._service_settings(key)
        return {
            "namespaceId": key.namespace,
            "groupName": key.group,
            "name": key.name,
            "protectThreshold": settings.protect_threshold or 0.0,
            "metadata": settings.metadata,
            "selector": NO_SELECTOR,
            "clusters": [{"name": name, **self._describe_cluster(settings, name)} for name in clusters],
        }

    def describe_service_v2(self, request: RequestContext) -> dict[str, Any]:
        request.parameters.require_typed("serviceName")
        key = request.parameters.get_target_service()
        clusters, settings = self._find_clusters(key), self._service_settings(key)
        return {
            "namespace": key.namespace,
            "serviceName": key.name,
            "groupName": key.group,
            "clusterMap": {
                name: {"clusterName": name, **self._describe_cluster(settings, name), "hosts": None}
                for name in clusters
            },
            "metadata": settings.metadata,
            "protectThreshold": settings.protect_threshold or 0.0,
            "selector": {"type": "NoneSelector", **NO_SELECTOR},
            "ephemeral": self._context.service_persistence.is_ephemeral_service(key) is not False,
        }

    def describe_service_clusters(self, request: RequestContext) -> dict[str, Any]:
        """Describe a service and its clusters in the format that the Nacos console uses."""
        key = request.parameters.get_target_service()
        service, settings = self._find_in_catalog(key), self._service_settings(key)
        return {
            "service": {
                "name": key.name,
                "groupName": key.group,
                "protectThreshold": settings.protect_threshold or 0.0,
                "selector": NO_SELECTOR,
                "metadata": settings.metadata,
            },
            "clusters": [
                {
                    "serviceName": grouped_service_name(key),
                    "name": name,
                    **self._describe_cluster(settings, name),
                    "defaultPort": 80,
                    "defaultCheckPort": port or 80,
                    "useIPPort4Check": port is None,
                }
                for name in _cluster_names(service)
                for port in [self._find_check(settings, name).port]
            ],
        }

    def _find_in_catalog(self, key: ServiceKey) -> Service:
        service = self._registry.catalog.get_service(key)
        if service is None:
            raise not_found(f"service {grouped_service_name(key)} is not found!")
        return service

    def _find_clusters(self, key: ServiceKey) -> list[str]:
        service = self._registry.catalog.get_service(key)
        if service is None:
            raise NacosError(
                f"service not found, namespace: {key.namespace}, serviceName: {grouped_service_name(key)}",
                code=NacosErrorCode.NO_SERVICE,
            )
        return _cluster_names(service)

    def _describe_cluster(self, settings: ServiceSettings, name: str) -> dict[str, Any]:
        check = self._find_check(settings, name)
        checker: dict[str, Any] = {"type": check.type.upper()}
        if check.type in {"http", "https"}:
            checker |= {"path": check.path, "headers": "", "expectedResponseCode": 200}
        return {"healthChecker": checker, "metadata": settings.clusters.get(name, ClusterSettings()).metadata}

    def _find_check(self, settings: ServiceSettings, cluster: str) -> Check:
        own = settings.clusters.get(cluster, ClusterSettings()).check
        return own or settings.check or self._context.settings.default_check

    def _service_settings(self, key: ServiceKey) -> ServiceSettings:
        return self._registry.catalog.durable_records.service_settings.get(key) or ServiceSettings()

    # --- lists of services -----------------------------------------------------------------------------

    async def list_service_names_v1(self, request: RequestContext) -> web.Response:
        request.parameters.require_text("pageNo")
        request.parameters.require_text("pageSize")
        page = request.parameters.get_page(1)
        names = await self._find_service_names(request)
        return await request.codec.encode_large_result({"count": len(names), "doms": iter(names[page])})

    async def list_service_names_v2(self, request: RequestContext) -> web.Response:
        page = request.parameters.get_page(20)
        names = await self._find_service_names(request)
        return await request.codec.encode_large_result({"count": len(names), "services": iter(names[page])})

    async def _find_service_names(self, request: RequestContext) -> list[str]:
        group = identifiers.check_group(
            request.parameters.get_text("groupName") or DEFAULT_GROUP, "groupName"
        )
        names = [s.key.name for s in await self._find_readable_services(request) if s.key.group == group]
        return await run_paced(sort_in_steps(names))

    async def _find_readable_services(self, request: RequestContext) -> Iterable[Service]:
        can_read = self._access.authorize_listing(request.identity)
        namespace = identifiers.check_namespace(
            request.parameters.get_namespace_id() or DEFAULT_NAMESPACE, "namespaceId"
        )
        found = self._registry.catalog.services.services_in(namespace)
        return found if can_read is any_service else await select_paced(found, lambda s: can_read(s.key))

    async def list_service_catalog(self, request: RequestContext) -> web.Response:
        parameters, encode = request.parameters, request.codec.encode_large_result
        group, name = parameters.get_text("groupNameParam"), parameters.get_text("serviceNameParam")
        found = await select_paced(
            await self._find_readable_services(request),
            lambda s: group in s.key.group and name in s.key.name,
            sort_key=lambda s: s.key,
        )
        if parameters.get_boolean("withInstances", default=False):
            return await encode(
                self._describe_with_instances(request, s) for s in found[parameters.get_page(20)]
            )
        if parameters.get_boolean("hasIpCount", default=False):
            found = [s for s in found if s.instances]
        page = found[parameters.get_page(20)]
        return await encode({"count": len(found), "serviceList": map(self._summarize_service, page)})

    def _summarize_service(self, service: Service) -> dict[str, Any]:
        key, total = service.key, len(service.instances)
        threshold = self._service_settings(key).protect_threshold or 0.0
        protected = reaches_threshold(healthy=service.healthy, total=total, threshold=threshold)
        return {
            "name": key.name,
            "groupName": key.group,
            "clusterCount": len(_cluster_names(service)),
            "ipCount": total,
            "healthyInstanceCount": service.healthy,
            "triggerFlag": "true" if protected else "false",
        }

    def _describe_with_instances(self, request: RequestContext, service: Service) -> dict[str, Any]:
        clusters: dict[str, list[Instance]] = {}
        for instance in service.instances.values():
            clusters.setdefault(instance.cluster or DEFAULT_CLUSTER, []).append(instance)
        hosts = {
            name: map(_describe_catalog_host, self._redact(request, service.key, instances))
            for name, instances in clusters.items()
        }
        settings = self._service_settings(service.key)
        return {
            "namespace": None,
            "serviceName": service.key.name,
            "groupName": service.key.group,
            "clusterMap": {
                name: {"clusterName": None, "healthChecker": None, "metadata": None, "hosts": hosts[name]}
                for name in hosts
            },
            "metadata": settings.metadata,
            "protectThreshold": settings.protect_threshold or 0.0,
            "selector": None,
            "ephemeral": None,
        }

    # --- instances and subscribers of a service --------------------------------------------------------

    async def list_cluster_instances(self, request: RequestContext) -> web.Response:
        parameters = request.parameters
        key = parameters.get_target_service()
        cluster = parameters.require_spring("clusterName")
        service = self._find_in_catalog(key)
        if cluster not in _cluster_names(service):
            raise not_found(f"cluster {cluster} is not found!")
        found = await select_paced(
            service.instances.values(),
            lambda i: (i.cluster or DEFAULT_CLUSTER) == cluster,
            sort_key=lambda i: i.key,
        )
        parameters.require_spring("pageNo")
        parameters.require_spring("pageSize")
        hosts = self._build_hosts(request, key, found[parameters.get_page(1)])
        return await request.codec.encode_large_result({"list": hosts, "count": len(found)})

    async def list_filtered_instances(self, request: RequestContext) -> web.Response:
        parameters = request.parameters
        parameters.require_typed("serviceName")
        key = parameters.get_target_service()
        service = self._registry.catalog.get_service(key)
        found = list(service.instances.values()) if service is not None else []
        if "healthyOnly" in parameters:
            healthy = parameters.get_boolean("healthyOnly", default=True)
            found = [i for i in found if i.healthy == healthy]
        if "enabledOnly" in parameters:
            enabled = parameters.get_boolean("enabledOnly", default=True)
            found = [i for i in found if i.enabled == enabled]
        found = await run_paced(sort_in_steps(found, lambda i: i.key))
        hosts = self._build_hosts(request, key, found[parameters.get_page(20)])
        return await request.codec.encode_large_result({"instances": hosts, "count": len(found)})

    def _redact(
        self, request: RequestContext, key: ServiceKey, instances: list[Instance]
    ) -> Iterator[Instance]:
        return (self._access.redact(request.identity, key, i) for i in instances)

    def _build_hosts(
        self, request: RequestContext, key: ServiceKey, instances: list[Instance]
    ) -> Iterator[HostInfo]:
        return (
            self._context.service_info_cache.build_host(key, i) for i in self._redact(request, key, instances)
        )

    async def list_subscribers(self, request: RequestContext) -> dict[str, Any]:
        """List the distinct subscribers of all services whose names contain the requested name."""
        wanted, can_read = request.parameters.get_target_service(), self._access.make_filter(request.identity)
        distinct = {
            s._replace(client_id="")
            for s in self._context.iter_subscriptions()
            if s.service.namespace == wanted.namespace
            and wanted.name in s.service.name
            and wanted.group in s.service.group
            and can_read(s.service)
        }
        found = await run_paced(sort_in_steps(list(distinct)))
        return {
            "subscribers": [
                {
                    "addrStr": s.client_address,
                    "agent": s.user_agent,
                    "app": s.app or "unknown",
                    "ip": s.ip,
                    "port": s.port,
                    "namespaceId": s.service.namespace,
                    "serviceName": grouped_service_name(s.service),
                    "cluster": s.clusters,
                }
                for s in found[request.parameters.get_page(1000)]
            ],
            "count": len(found),
        }

    # --- Prometheus ------------------------------------------------------------------------------------

    async def list_prometheus_targets(self, request: RequestContext) -> web.Response:
        """List instances for Prometheus ``http_sd_configs``.

        The request fails during initial sync, so that Prometheus keeps its previous targets instead of
        switching to an incomplete list.
        """
        can_read = self._access.authorize_listing(request.identity)
        if not self._registry.subscriptions.initial_sync_complete:
            raise Problem("not_ready", "the registry has not finished its initial sync; try again shortly")
        namespace, name = request.parameters.get_namespace_id(), request.parameters.get_text("service")
        services = self._registry.catalog.services
        found = services.services_in(namespace) if namespace else services
        keys = await select_paced(
            (s.key for s in found), lambda key: name in {"", key.name} and can_read(key)
        )
        return await V1.encode_large_result(self._iter_target_groups(request, keys))

    def _iter_target_groups(self, request: RequestContext, keys: list[ServiceKey]) -> Iterator[TargetGroup]:
        for key in keys:
            # Look the service up again, because it may have changed while the response was being sent.
            service = self._registry.catalog.get_service(key)
            for instance in list(service.instances.values()) if service is not None else ():
                if instance.port != NO_PORT:
                    yield _make_target_group(self._access.redact(request.identity, key, instance))


def _describe_catalog_host(instance: Instance) -> dict[str, Any]:
    return {
        "valid": instance.healthy,
        "weight": instance.weight,
        "ip": instance.ip,
        "port": instance.port,
        "metadata": instance.metadata,
        "enabled": instance.enabled,
    }


def _make_target_group(instance: Instance) -> TargetGroup:
    labels = {"__meta_clusterName": instance.cluster or DEFAULT_CLUSTER}
    for name, value in make_metadata_labels(instance.metadata, prefix="").items():
        # Prometheus rejects the entire response if any label name starts with a digit.
        labels[name if name and not name[0].isdigit() else f"_{name}"] = value
    return TargetGroup(targets=[instance.url_host], labels=labels)


def _cluster_names(service: Service) -> list[str]:
    return list(dict.fromkeys(i.cluster or DEFAULT_CLUSTER for i in service.instances.values()))


def _check_selector(parameters: Parameters) -> None:
    """Validate a Nacos selector. Selectors have no effect, because the registry has no client labels."""
    text = parameters.get_text("selector")
    if not text:
        return
    if len(text) > MAX_SELECTOR_LENGTH:
        raise NacosError(
            f"invalid selector ({len(text)} characters): must be at most {MAX_SELECTOR_LENGTH} characters",
            code=NacosErrorCode.SELECTOR,
        )
    text = unquote_plus(text)
    try:
        selector_type = msgspec.json.decode(text, type=dict[str, Any]).get("type")
    except msgspec.DecodeError, UnicodeError, RecursionError:
        selector_type = None
    if not isinstance(selector_type, str) or selector_type not in {"none", "label"}:
        raise NacosError("not match any type of selector!", code=NacosErrorCode.SELECTOR)

"""The lookup API that the application calls on localhost.

The URLs have the same meaning as on the registry, except that ``GET /services`` returns only the services
that this sidecar subscribes to. Responses come from memory, and both parsed queries and encoded lists are
cached, so a repeated lookup does almost no work.

During a registry outage, the sidecar serves the last known lists, and the ``Age`` and ``X-Rollbook-Stale``
headers tell the caller how fresh they are. If the sidecar has no data for a service, it returns 503. It never
makes up an empty list, which would look like a service without instances.
"""

import sys
import time
from collections.abc import Callable
from typing import Any, Final, Protocol
from urllib.parse import parse_qsl, unquote

import msgspec

from rollbook import __version__
from rollbook.errors import Problem, bad_value, problem_from_validation
from rollbook.filters import NO_FILTER, estimate_filter_size
from rollbook.model import ServicePage, identifiers
from rollbook.model.identifiers import InstanceKey
from rollbook_sidecar.api.query_parameters import (
    DEFAULT_SERVICES_PER_PAGE,
    MAX_SERVICES_PER_PAGE,
    ListQuery,
    PickQuery,
    check_query_parameters,
    parse_list_query,
    parse_page_parameter,
    parse_pick_query,
    parse_query_service,
)
from rollbook_sidecar.discovery.cache import CachedService, ServiceCache
from rollbook_sidecar.discovery.list_snapshot import ListSnapshot
from rollbook_sidecar.discovery.other_namespaces import split_namespace, suggest_paths
from rollbook_sidecar.lifecycle.registration import Registrar
from rollbook_sidecar.metrics import SidecarMetrics
from rollbook_sidecar.transport.http_responses import (
    JSON_HEADER,
    PendingResponse,
    SidecarResponse,
    await_response,
    respond_unknown_route,
    respond_with_error,
    respond_with_json,
    respond_with_problem,
)
from rollbook_sidecar.transport.http_server import MAX_BODY_BYTES

MAX_CACHED_URLS: Final = 4096
MAX_CACHED_QUERY_BYTES: Final = 4 * 1024 * 1024

MAX_REPORTED_SECONDS: Final = 24 * 3600.0


class RequestReport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    key: InstanceKey
    seconds: float
    failed: bool = False


class ConfigLookups(Protocol):
    """Handles requests for ``/configs/{dataId}``. The implementation is imported on first use."""

    def handle_lookup(
        self, data_id: str, pairs: list[tuple[str, str]], if_none_match: str
    ) -> PendingResponse: ...


class LookupApi:
    """Routes the application's requests, independently of the HTTP server that received them.

    A lookup of a cached service returns its response synchronously. Only a request that must wait returns an
    awaitable, so the common case needs no task. The instance lists belong to `ServiceCache`. This class
    stores only parsed URLs, and discards all of them when there are too many.
    """

    def __init__(
        self,
        cache: ServiceCache,
        registrar: Registrar,
        metrics: SidecarMetrics,
        *,
        default_namespace: str,
        open_configs: Callable[[], ConfigLookups],
        describe_configs: Callable[[], dict[str, Any]],
        xds_bootstrap: str = "",
    ) -> None:
        """``open_configs`` returns the handler for configurations, loading it on the first call."""
        self._cache = cache
        self._open_configs = open_configs
        self._describe_configs = describe_configs
        self._xds_bootstrap = xds_bootstrap
        self._registrar = registrar
        self._metrics = metrics
        self._default_namespace = default_namespace
        self._query_by_url: dict[str, ListQuery | PickQuery] = {}
        self._cached_query_bytes = 0

    def handle_lookup(
        self, method: str, target: str, *, if_none_match: str = "", accept: str = "", body: bytes = b""
    ) -> PendingResponse:
        try:
            known = self._query_by_url.get(target) if method == "GET" else None
            if known is None:
                return self._route_lookup(method, target, if_none_match, accept, body)
            return self._respond_to_query(known, if_none_match)
        except Exception as error:  # noqa: BLE001
            return respond_with_error(error, target)

    def _route_lookup(
        self, method: str, target: str, if_none_match: str, accept: str, body: bytes
    ) -> PendingResponse:
        namespace, rest = split_namespace(target)
        path, _, query = rest.partition("?")
        pairs = parse_qsl(query, keep_blank_values=True)
        if namespace or all(name != "namespace" for name, _ in pairs):
            pairs.append(("namespace", namespace or self._default_namespace))
        response: PendingResponse
        match method, path.split("/")[1:]:
            case "GET" | "HEAD", ["services", name] if name:
                list_query = parse_list_query(unquote(name), pairs)
                response = self._respond_to_query(self._cache_query(target, list_query), if_none_match)
            case "GET" | "HEAD", ["services", name, "pick"] if name:
                pick_query = parse_pick_query(unquote(name), pairs)
                response = self._respond_to_query(self._cache_query(target, pick_query), if_none_match)
            case "POST", ["services", name, "report"] if name:
                response = self._accept_report(unquote(name), pairs, body)
            case "GET" | "HEAD", ["configs", data_id] if data_id:
                response = self._open_configs().handle_lookup(unquote(data_id), pairs, if_none_match)
            case "GET" | "HEAD", ["services"]:
                response = self._list_followed_services(pairs)
            case "GET" | "HEAD", ["metrics"]:
                response = self._metrics.respond_with_metrics(accept)
            case "GET" | "HEAD", ["healthz"]:
                response = self._respond_with_health()
            case "GET" | "HEAD", ["xds", "bootstrap"]:
                response = self._respond_with_xds_bootstrap()
            case _:
                response = respond_unknown_route(method, path)
        return response

    def _respond_with_xds_bootstrap(self) -> SidecarResponse:
        if not self._xds_bootstrap:
            raise Problem("not_found", "xDS is disabled; start the sidecar with --xds-port to enable it")
        return SidecarResponse(200, JSON_HEADER, self._xds_bootstrap.encode())

    def _cache_query(self, target: str, query: ListQuery | PickQuery) -> ListQuery | PickQuery:
        if isinstance(query, PickQuery) and (query.key or query.tried):
            # URLs with a key or a list of tried instances rarely repeat, so they are not worth caching.
            return query
        if len(self._query_by_url) >= MAX_CACHED_URLS or self._cached_query_bytes > MAX_CACHED_QUERY_BYTES:
            self._query_by_url.clear()
            self._cached_query_bytes = 0
        # Count the URL twice, because the query contains copies of its parts.
        self._cached_query_bytes += 2 * sys.getsizeof(target) + estimate_filter_size(query.instance_filter)
        self._query_by_url[target] = query
        return query

    def _respond_to_query(self, query: ListQuery | PickQuery, if_none_match: str) -> PendingResponse:
        started = time.perf_counter()
        cached = self._cache.get_cached_service(query.service)
        if cached is None:
            return await_response(
                self._respond_after_first_list(query, if_none_match, started), str(query.service)
            )
        if isinstance(query, PickQuery):
            return self._respond_with_pick(cached, query, started)
        if query.revision is not None and query.revision == cached.current_snapshot.revision:
            return await_response(self._long_poll_list(cached, query, if_none_match), str(query.service))
        return self._respond_with_list(cached.current_snapshot, query, if_none_match, started)

    async def _respond_after_first_list(
        self, query: ListQuery | PickQuery, if_none_match: str, started: float
    ) -> SidecarResponse:
        cached = await self._cache.wait_for_initial_list(query.service)
        if isinstance(query, PickQuery):
            response = self._respond_with_pick(cached, query, started)
            return response if isinstance(response, SidecarResponse) else await response
        if query.revision is not None and query.revision == cached.current_snapshot.revision:
            return await self._long_poll_list(cached, query, if_none_match)
        return self._respond_with_list(cached.current_snapshot, query, if_none_match, started)

    async def _long_poll_list(
        self, cached: CachedService, query: ListQuery, if_none_match: str
    ) -> SidecarResponse:
        snapshot = await self._cache.poll_snapshot(cached, query.revision or "", query.wait)
        return self._respond_with_list(snapshot, query, if_none_match, None)

    def _respond_with_list(
        self, snapshot: ListSnapshot, query: ListQuery, if_none_match: str, started: float | None
    ) -> SidecarResponse:
        headers = f'{self._make_age_headers(snapshot)}ETag: "{snapshot.revision}"\r\n'
        if if_none_match and etag_matches(if_none_match, snapshot.revision):
            return SidecarResponse(304, headers, b"")
        response = SidecarResponse(200, headers + JSON_HEADER, snapshot.list_json(query.instance_filter))
        if started is not None:
            self._metrics.list_seconds.observe(time.perf_counter() - started)
        return response

    def _respond_with_pick(self, cached: CachedService, query: PickQuery, started: float) -> PendingResponse:
        service, balancing, instance_filter, key, tried, expects_report = query
        snapshot = cached.current_snapshot
        chosen = cached.picker.pick_instance(snapshot, balancing, instance_filter, key=key, tried=tried)
        headers = self._make_age_headers(snapshot)
        if chosen is None:
            detail = (
                f"{service} has no eligible instance"
                + (" that matches the request" if instance_filter != NO_FILTER or tried else "")
                + f" ({len(snapshot.instances)} registered); an eligible instance is healthy and enabled, "
                "and has a nonzero weight and port"
            )
            if snapshot.instances:
                return respond_with_problem(Problem("no_instance", detail), headers)
            return self._explain_empty_service(cached, detail, headers)
        if expects_report:
            cached.picker.pending_reports.expect_report(chosen.key)
        response = respond_with_json(chosen, headers)
        self._metrics.pick_seconds.observe(time.perf_counter() - started)
        return response

    async def _explain_empty_service(
        self, cached: CachedService, detail: str, headers: str
    ) -> SidecarResponse:
        hint = suggest_paths(cached.service, await self._cache.find_elsewhere(cached), is_proxy=False)
        return respond_with_problem(Problem("no_instance", detail + hint), headers)

    def _accept_report(self, name: str, pairs: list[tuple[str, str]], body: bytes) -> SidecarResponse:
        service = parse_query_service(name, check_query_parameters(pairs, ("namespace", "group")))
        report = _decode_report(body)
        cached = self._cache.get_cached_service(service)
        if cached is None:
            raise Problem("not_found", f"the sidecar is not subscribed to {service}; pick an instance first")
        if cached.view.get_instance(report.key) is None:
            raise Problem("unknown_instance", f"{service} has no instance with the key {report.key!r}")
        cached.picker.pending_reports.record_report(report.key, report.seconds, failed=report.failed)
        return SidecarResponse(204, "", b"")

    def _list_followed_services(self, pairs: list[tuple[str, str]]) -> SidecarResponse:
        query = check_query_parameters(pairs, ("namespace", "group", "page", "size"))
        namespace = identifiers.check_namespace(query["namespace"])
        group = identifiers.check_group(query["group"]) if "group" in query else None
        page = parse_page_parameter(query, "page", default=1, maximum=1_000_000)
        size = parse_page_parameter(
            query, "size", default=DEFAULT_SERVICES_PER_PAGE, maximum=MAX_SERVICES_PER_PAGE
        )
        found = [
            snapshot
            for snapshot in self._cache.list_snapshots()
            if snapshot.service.namespace == namespace and group in {None, snapshot.service.group}
        ]
        shown = found[(page - 1) * size : page * size]
        response = ServicePage(
            total=len(found), page=page, size=size, services=[s.count_instances() for s in shown]
        )
        return respond_with_json(
            response, format_age_headers(None if self._cache.connected else self._cache.cache_age)
        )

    def _respond_with_health(self) -> SidecarResponse:
        return respond_with_json(
            {
                "status": "ok",
                "version": __version__,
                "connected": self._cache.connected,
                "connection_error": self._cache.connection_error,
                "registry": self._cache.registry_url,
                "age": int(self._cache.cache_age),
                "registration": self._registrar.state,
                "services": len(self._cache),
                "namespace": self._default_namespace,
                **self._describe_configs(),
            }
        )

    def _make_age_headers(self, snapshot: ListSnapshot) -> str:
        return format_age_headers(self._cache.list_staleness(snapshot.service))


def format_age_headers(staleness: float | None) -> str:
    if staleness is None:
        return "Age: 0\r\nX-Rollbook-Stale: false\r\n"
    return f"Age: {int(staleness)}\r\nX-Rollbook-Stale: true\r\n"


def _decode_report(body: bytes) -> RequestReport:
    if len(body) > MAX_BODY_BYTES:
        accepted = f"at most {MAX_BODY_BYTES} bytes"
        raise Problem("too_large", f"the report is too large: must be {accepted}")
    try:
        report = msgspec.json.decode(body, type=RequestReport)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise problem_from_validation(msgspec.DecodeError(str(error)), RequestReport) from None
    if not 0 <= report.seconds <= MAX_REPORTED_SECONDS:
        raise bad_value("seconds", report.seconds, f"a number between 0 and {MAX_REPORTED_SECONDS:g}")
    return report


def etag_matches(if_none_match: str, revision: str) -> bool:
    # If-None-Match uses weak comparison (RFC 9110, section 13.1.2).
    wanted = f'"{revision}"'
    tags = (tag.strip().removeprefix("W/") for tag in if_none_match.split(","))
    return any(tag in {"*", wanted} for tag in tags)

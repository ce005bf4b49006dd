"""The proxy's request handler, which implements retries and hedging.

A failed request is retried on another instance only if all of the following conditions hold:

- No part of a response has been relayed to the client.
- The part of the body that was already sent is still buffered.
- The request is idempotent, or it never reached the instance.
- The service's retry budget is not exhausted.
- The client has not half-closed its connection, or the request never reached the instance.
"""

import asyncio
import functools
import math
from collections.abc import Callable, Collection, Coroutine
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from aiohttp import StreamReader, web
from prometheus_client import CollectorRegistry

from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey, ServiceKey, is_loopback_host
from rollbook.net.registry_address import parse_session_url
from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.net.aiohttp_internals import ResponseHead
from rollbook_sidecar.discovery.cache import CachedService, ServiceCache
from rollbook_sidecar.discovery.other_namespaces import suggest_paths
from rollbook_sidecar.proxy import response_relay
from rollbook_sidecar.proxy.connection_pool import UpstreamPool
from rollbook_sidecar.proxy.load_balancing import UpstreamService
from rollbook_sidecar.proxy.metrics import ProxyMetrics
from rollbook_sidecar.proxy.replayable_request import UpstreamRequest, format_authority
from rollbook_sidecar.proxy.upstream_connection import SWITCHING_PROTOCOLS, UpstreamConnection, UpstreamError
from rollbook_sidecar.settings import SidecarSettings
from rollbook_sidecar.transport.aiohttp_server import MalformedBodyError, to_aiohttp_problem

UNAVAILABLE_STATUSES: Final = frozenset({502, 503, 504})
"""Response statuses that cause a retry on another instance."""

MAX_UPSTREAM_SERVICES: Final = 1000
"""Maximum number of services for which retry budgets are tracked."""

MAX_LAG: Final = 0.5
"""Maximum delay, in seconds, in noticing that a deadline has expired.

A longer delay means that the sidecar itself was stalled, so the timeout does not count against the instance.
"""

LOOPBACK_NETWORKS: Final = ("127.0.0.0/8", "::1/128")


class UpstreamResponse(NamedTuple):
    instance: Instance
    connection: UpstreamConnection
    message: ResponseHead
    payload: StreamReader
    seconds: float

    @property
    def acceptable(self) -> bool:
        return self.message.code not in UNAVAILABLE_STATUSES


class FailedAttempt(NamedTuple):
    instance: Instance
    failure: UpstreamError


type AttemptResult = UpstreamResponse | FailedAttempt


class ProxyHandler:
    def __init__(
        self,
        settings: SidecarSettings,
        cache: ServiceCache,
        metrics_registry: CollectorRegistry,
        clock: Callable[[], float],
    ) -> None:
        self._settings = settings
        self._allowed_hosts = settings.allowed_hosts
        self._cache = cache
        self._pool = UpstreamPool(
            create_address_filter(settings),
            connect_timeout=settings.proxy_connect_timeout,
            idle_timeout=settings.proxy_keep,
        )
        self._metrics = ProxyMetrics(metrics_registry)
        self._clock = clock
        self._upstreams: dict[ServiceKey, UpstreamService] = {}

    async def __call__(self, request: web.BaseRequest) -> web.StreamResponse:
        upstream: UpstreamService | None = None
        try:
            proxied = UpstreamRequest(request, self._allowed_hosts, self._settings.namespace)
            if proxied.is_last_hop:
                return web.Response(headers={"Allow": "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"})
            service = proxied.service
            cached = self._cache.get_cached_service(service) or await self._cache.wait_for_initial_list(
                service
            )
            upstream = self._upstreams.get(service)
            if upstream is None or upstream.cached is not cached:
                upstream = self._add_upstream(cached)
            started_at = self._clock()
            proxied.client.on_half_close = functools.partial(_handle_half_close, proxied, upstream)
            try:
                response = await self._forward_before_deadline(proxied, upstream)
                upstream.metrics.seconds.observe(self._clock() - started_at)
                return await self._relay_to_client(proxied, response, upstream)
            finally:
                proxied.client.on_half_close = None
        except Problem as problem:
            if upstream is not None:
                upstream.metrics.count_failure()
            # Close the connection if the body is stalled or malformed, because the rest of it cannot be
            # skipped.
            return to_aiohttp_problem(
                problem,
                close_connection=problem.code == "too_slow" or isinstance(problem, MalformedBodyError),
            )
        except ConnectionError:
            # The client has disconnected, or the instance has treated its half-close as a disconnect.
            return response_relay.SENT_AND_CLOSE

    def close(self) -> None:
        self._pool.close()

    async def _forward_before_deadline(
        self, proxied: UpstreamRequest, upstream: UpstreamService
    ) -> UpstreamResponse:
        service_settings = upstream.cached.current_snapshot.proxy
        timeout = service_settings.timeout or self._settings.proxy_answer_timeout
        proxied.response_timeout = max(timeout, proxied.deadline)
        proxied.max_attempts = service_settings.attempts or self._settings.proxy_tries
        limit = proxied.deadline or self._settings.proxy_deadline
        if not limit:
            return await self._forward_with_retries(proxied, upstream)
        proxied.deadline_at = asyncio.get_running_loop().time() + limit
        try:
            async with asyncio.timeout_at(proxied.deadline_at):
                return await self._forward_with_retries(proxied, upstream)
        except TimeoutError:
            raise Problem("instance_late", f"no response within the deadline of {limit:g} s") from None

    async def _forward_with_retries(
        self, proxied: UpstreamRequest, upstream: UpstreamService
    ) -> UpstreamResponse:
        upstream.retry_budget.count_request(self._clock())
        tried: set[InstanceKey] = set()
        instance = upstream.choose_instance(proxied.instance_filter, proxied.key, tried)
        if instance is None:
            elsewhere = await self._cache.find_elsewhere(upstream.cached)
            hint = suggest_paths(proxied.service, elsewhere, is_proxy=True)
            raise Problem("no_instance", f"{proxied.service} has no eligible instance{hint}")
        while True:
            tried.add(instance.key)
            if proxied.deadline_at < math.inf and proxied.retryable and proxied.body.complete:
                result = await self._send_hedged_request(proxied, instance, upstream, tried)
            else:
                result = await self._attempt_request(proxied, instance, upstream)
            if isinstance(result, UpstreamResponse) and result.acceptable:
                return result
            was_received = isinstance(result, UpstreamResponse) or result.failure.request_sent
            next_instance = None
            if proxied.retryable or (not was_received and proxied.body.replayable):
                next_instance = self._choose_next_instance(proxied, upstream, tried)
            if next_instance is None:
                if isinstance(result, FailedAttempt):
                    raise _make_upstream_problem(result.failure, result.instance, len(tried))
                return result
            _discard_result(result, upstream)
            await proxied.stop_sending()
            instance = next_instance

    def _choose_next_instance(
        self, proxied: UpstreamRequest, upstream: UpstreamService, tried: Collection[InstanceKey]
    ) -> Instance | None:
        if len(tried) >= proxied.max_attempts or not upstream.retry_budget.take_retry(self._clock()):
            return None
        next_instance = upstream.choose_instance(proxied.instance_filter, proxied.key, tried)
        if next_instance is not None:
            upstream.metrics.retries.inc()
        return next_instance

    async def _send_hedged_request(
        self, proxied: UpstreamRequest, instance: Instance, upstream: UpstreamService, tried: set[InstanceKey]
    ) -> AttemptResult:
        def start_next() -> Coroutine[Any, Any, AttemptResult] | None:
            next_instance = (
                self._choose_next_instance(proxied, upstream, tried) if proxied.retryable else None
            )
            if next_instance is None:
                return None
            tried.add(next_instance.key)
            return self._attempt_request(proxied, next_instance, upstream)

        time_left = proxied.deadline_at - asyncio.get_running_loop().time()
        return await run_hedged(
            self._attempt_request(proxied, instance, upstream),
            start_next,
            hedge_delay=time_left / (proxied.max_attempts - len(tried) + 1),
            is_good=lambda result: isinstance(result, UpstreamResponse) and result.acceptable,
            discard=lambda result: _discard_result(result, upstream),
        )

    async def _attempt_request(
        self, proxied: UpstreamRequest, instance: Instance, upstream: UpstreamService
    ) -> AttemptResult:
        upstream.record_start(instance)
        started_at = self._clock()
        try:
            connection, message, payload = await self._send_over_pool(proxied, instance)
        except UpstreamError as failure:
            if failure.local_fault:
                upstream.record_abandonment(instance, waited=False)
            else:
                upstream.record_end(instance, self._clock() - started_at, failed=True)
            return FailedAttempt(instance, failure)
        except BaseException:
            overdue = asyncio.get_running_loop().time() - proxied.deadline_at
            if overdue > MAX_LAG:
                # The sidecar was stalled, so the instance may have responded in time.
                upstream.record_abandonment(instance, waited=False)
            elif (overdue >= 0 and proxied.fully_sent) or started_at < proxied.winner_started_at:
                upstream.record_end(instance, self._clock() - started_at, failed=True)
            else:
                upstream.record_abandonment(instance, waited=proxied.fully_sent)
            raise
        response = UpstreamResponse(instance, connection, message, payload, self._clock() - started_at)
        upstream.record_response(instance, message.code, response.seconds)
        if response.acceptable:
            proxied.winner_started_at = started_at
        return response

    async def _send_over_pool(
        self, proxied: UpstreamRequest, instance: Instance
    ) -> tuple[UpstreamConnection, ResponseHead, StreamReader]:
        avoid_stale = not (proxied.retryable and proxied.body.complete)
        connection = self._pool.take_idle_connection(instance, avoid_stale=avoid_stale)
        while True:
            if connection is None:
                connection = await self._pool.connect_to_instance(instance)
            try:
                message, payload = await self._send_over_connection(connection, proxied, instance)
            except BaseException as error:
                instance_reads_slowly = connection.writing_paused
                connection.close()
                await proxied.stop_sending()
                if not isinstance(error, UpstreamError):
                    raise
                if connection.half_closed and not error.timed_out:
                    raise ConnectionResetError from None
                if proxied.body.read_error is not None:
                    raise proxied.body.read_error from None
                if error.timed_out and not proxied.body.complete and not instance_reads_slowly:
                    raise Problem("too_slow", f"timed out reading the request body: {error.reason}") from None
                if not error.stale or (error.request_sent and not proxied.retryable):
                    raise
                connection = None
            else:
                return connection, message, payload

    async def _send_over_connection(
        self, connection: UpstreamConnection, proxied: UpstreamRequest, instance: Instance
    ) -> tuple[ResponseHead, StreamReader]:
        proxied.send_to_instance(connection, instance, idle_timeout=self._settings.proxy_idle_timeout)
        message, payload = await connection.read_response_head()
        while message.code < 200 and message.code != SWITCHING_PROTOCOLS:  # noqa: PLR2004  # 1xx status
            await response_relay.relay_interim_response(message, proxied.request)
            message, payload = await connection.read_response_head()
        if message.code == SWITCHING_PROTOCOLS and not proxied.websocket:
            raise UpstreamError("the instance switched protocols without an upgrade request")
        return message, payload

    async def _relay_to_client(
        self, proxied: UpstreamRequest, response: UpstreamResponse, upstream: UpstreamService
    ) -> web.StreamResponse:
        instance, connection, message, payload, seconds = response
        request = proxied.request
        complete = relay_started = False
        try:
            connection.set_idle_timeout(self._settings.proxy_idle_timeout)
            if message.code == SWITCHING_PROTOCOLS:
                relaying = response_relay.relay_websocket(message, proxied, instance, connection)
            else:
                relaying = response_relay.RelayedResponse(
                    message, payload, proxied, instance
                ).relay_response()
            upstream.metrics.count_response(message.code)
            relay_started = True
            connection.on_truncated = lambda: response_relay.abort_client(request)
            sent = await relaying
            is_sending = not proxied.fully_sent or (connection.has_unsent_data and not proxied.websocket)
            if is_sending and message.code < HTTPStatus.MULTIPLE_CHOICES:
                # An instance may accept an upload before it has read all of it.
                await proxied.finish_sending(connection)
            complete = True
        except UpstreamError as failure:
            if not relay_started:
                raise _make_upstream_problem(failure, instance, 1) from None
            response_relay.abort_client(request)
            return response_relay.SENT_AND_CLOSE
        else:
            return sent
        finally:
            # Some servers respond to a canceled request with 502 or 503.
            failed = connection.response_truncated or not (response.acceptable or connection.half_closed)
            failed |= message.code == HTTPStatus.INTERNAL_SERVER_ERROR and upstream.is_canary(instance)
            upstream.record_end(instance, seconds, failed=failed, answered=True)
            if complete and proxied.fully_sent:
                connection.finish_request()
                self._pool.return_connection(connection, instance)
            else:
                connection.close()
                await proxied.stop_sending()

    def _add_upstream(self, cached: CachedService) -> UpstreamService:
        if len(self._upstreams) >= MAX_UPSTREAM_SERVICES:
            del self._upstreams[next(iter(self._upstreams))]
        upstream = UpstreamService(
            cached,
            self._metrics.create_service_metrics(cached.service),
            retry_share=self._settings.proxy_retry_share,
        )
        self._upstreams[cached.service] = upstream
        return upstream


async def run_hedged[T](
    first: Coroutine[Any, Any, T],
    start_next: Callable[[], Coroutine[Any, Any, T] | None],
    *,
    hedge_delay: float,
    is_good: Callable[[T], bool],
    discard: Callable[[T], None],
) -> T:
    """Run hedged attempts, and return the first good result, or the last result if none is good.

    Another attempt starts each time ``hedge_delay`` passes. Earlier attempts keep running, because all
    instances may be equally slow (see Dean and Barroso, "The Tail at Scale", 2013). Every result that is not
    returned is passed to ``discard``.
    """
    running = {asyncio.create_task(first, name="rollbook-proxy")}
    timeout: float | None = hedge_delay
    try:
        while True:
            done, _ = await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if done:
                task = done.pop()
                result = task.result()
                running.remove(task)
                if is_good(result) or not running:
                    return result
                discard(result)
            elif (next_attempt := start_next()) is not None:
                running.add(asyncio.create_task(next_attempt, name="rollbook-proxy"))
            else:
                timeout = None
    finally:
        for task in running:
            task.cancel()
        for unused in await asyncio.gather(*running, return_exceptions=True):
            if not isinstance(unused, BaseException):
                discard(unused)


def create_address_filter(settings: SidecarSettings) -> AddressFilter:
    """Create a filter that allows loopback instances only if a registry is local, as in development."""
    hosts = (urlsplit(parse_session_url(address)).hostname or "" for address in settings.registry)
    return AddressFilter(allow=LOOPBACK_NETWORKS if any(is_loopback_host(host) for host in hosts) else ())


def _handle_half_close(proxied: UpstreamRequest, upstream: UpstreamService) -> None:
    for connection, instance in proxied.connections.items():
        if connection.transport is not None and not connection.response_started:
            # The client may have given up on a hung instance, which will not react to the half-close. Report
            # that without waiting for the timeout, and track the rest of the attempt as a new request.
            upstream.record_abandonment(instance, waited=proxied.fully_sent)
            upstream.record_start(instance)
    proxied.forward_half_close()


def _discard_result(result: AttemptResult, upstream: UpstreamService) -> None:
    if isinstance(result, UpstreamResponse):
        upstream.record_end(result.instance, result.seconds, failed=not result.acceptable, answered=True)
        result.connection.close()


def _make_upstream_problem(failure: UpstreamError, instance: Instance, attempts: int) -> Problem:
    if failure.local_fault and not failure.timed_out:
        return Problem(
            "sidecar_full",
            f"the sidecar is out of file descriptors or ports (see ulimit -n): {failure.reason}",
        )
    return Problem(
        "instance_late" if failure.timed_out else "instance_failed",
        f"{format_authority(instance)}: {failure.reason}"
        + (f" (after {attempts} attempts)" if attempts > 1 else ""),
    )

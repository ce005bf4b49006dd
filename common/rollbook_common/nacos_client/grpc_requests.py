"""The Nacos gRPC requests that the bridge sends, and the pushes that it receives."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping, Sequence
from itertools import batched
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from rollbook import __version__
from rollbook.errors import Problem, ProblemDetails, bad_size, problem_from_details
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_CLUSTER, DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey
from rollbook_common.grpc.framing import MAX_MESSAGE_BYTES
from rollbook_common.nacos import messages
from rollbook_common.nacos.messages import BATCH_REGISTER, ErrorCode, GrpcInstance
from rollbook_common.nacos.payload import InvalidPayload, Payload, decode_payload, encode_payload
from rollbook_common.nacos_client.grpc_channel import GrpcChannel
from rollbook_common.nacos_client.http_and_login import RemoteHttpApi, to_tenant
from rollbook_common.net.lag_tolerant_timeout import lag_tolerant_timeout

log = structlog.get_logger("rollbook.bridge")

HEALTH_CHECK_INTERVAL: Final = 5.0
HEALTH_CHECK_TIMEOUT: Final = 10.0
CALL_TIMEOUT: Final = 30.0

MAX_CONCURRENT_CALLS: Final = 64
"""Stays below the 100 concurrent streams that HTTP/2 servers and proxies are expected to allow."""

RATE_LIMIT_DELAYS: Final = (0.2, 0.5, 1.0, 2.0)
"""Approximate seconds to wait before each retry of a request that was rate limited."""

READ_LAG: Final = 0.3
"""Seconds until a write is visible to queries, which Nacos serves from a cache."""

LISTEN_BATCH_SIZE: Final = 3000
"""Configurations per listen request, as in the Nacos SDKs."""

_DEREGISTER: Final = "deregisterInstance"


class RemoteService(NamedTuple):
    """An instance list. If ``is_protected`` is set, the server reports every instance as healthy."""

    key: ServiceKey
    instances: list[GrpcInstance]
    is_protected: bool


class RemoteConfig(NamedTuple):
    content: bytes
    md5: str
    type: str = ""
    encrypted_data_key: str = ""
    is_gray: bool = False
    has_tag: bool = False

    def __repr__(self) -> str:
        return f"RemoteConfig(md5={self.md5!r})"  # the content may contain secrets


class _EphemeralInstance(GrpcInstance, kw_only=True):
    ephemeral: bool = True  # r-nacos requires this field


class _ServiceInfo(msgspec.Struct, rename="camel"):
    name: str | None = None
    group_name: str | None = None
    hosts: list[GrpcInstance] | None = None
    last_ref_time: int = 0
    reach_protection_threshold: bool = False


class _Incoming(messages.ConfigRequest, kw_only=True):
    """The fields that the bridge reads from any response or push. Servers omit them or set them to null."""

    result_code: int = 0
    error_code: int = 0
    message: str | None = None
    type: str | None = None
    service_info: _ServiceInfo | None = None
    count: int = 0
    service_names: list[str] | None = None
    content: str | None = None
    md5: str | None = None
    content_type: str | None = None
    encrypted_data_key: str | None = None
    beta: bool | None = None
    tag: str | bool | None = None
    changed_configs: list[messages.ConfigListenContext] | None = None
    problem: ProblemDetails | None = None

    def read_limit_problem(self) -> Problem:
        """Interpret an ``OVER_THRESHOLD`` response. Only the fixed limits of Rollbook have a ``setting``."""
        details = self.problem or ProblemDetails(code="limit_reached", detail=self.message or "")
        return problem_from_details(details)


_decode_incoming: Final = msgspec.json.Decoder(_Incoming, strict=False).decode


class RemoteConnection:
    """A client of the remote side. Its instances and subscriptions last until the connection closes.

    Keys use the remote side's names, with ``public`` for the default namespace.
    """

    def __init__(
        self,
        channel: GrpcChannel,
        api: RemoteHttpApi,
        *,
        on_service: Callable[[RemoteService], object] | None,
        on_config: Callable[[ConfigKey], object] | None,
    ) -> None:
        self.channel = channel
        channel.on_push = self._handle_push
        self._api = api
        self._on_service = on_service or (lambda _: None)
        self._on_config = on_config or (lambda _: None)
        self._call_slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        self._tasks: set[asyncio.Task[None]] = set()
        self._list_times: dict[ServiceKey, int] = {}
        self._overtaking_lists: dict[ServiceKey, RemoteService | None] = {}
        self._namespaces: dict[tuple[str, str], tuple[str, ...]] = {}
        self._added_instances: dict[ServiceKey, Sequence[GrpcInstance]] = {}

    async def set_up(self, module: str) -> None:
        _, response = await self._exchange("ServerCheckRequest", messages.NacosRequest())
        if response.error_code:
            raise Problem("not_ready", f"{self.channel.name} is not ready: {response.message}")
        setup = messages.ConnectionSetup(
            client_version=f"{messages.BRIDGE_USER_AGENT}:v{__version__}",
            labels={"source": "sdk", "module": module, "AppName": "rollbook-bridge"},
        )
        self.channel.send_on_stream(_encode("ConnectionSetupRequest", setup))
        # Not every server acknowledges the setup, but they all reject requests until it has finished.
        while not await self._is_registered():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        self._start_task(self._check_health())

    async def wait_closed(self) -> str:
        """Wait until the connection is unusable, and return the reason."""
        await self.channel.closed.wait()
        return self.channel.make_error().detail

    async def aclose(self) -> None:
        self.channel.close("the bridge closed the connection")
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # --- services ----------------------------------------------------------------------------------------

    async def set_instances(self, service: ServiceKey, instances: Sequence[GrpcInstance]) -> None:
        """Replace this connection's instances of a service. Calls for one service must not overlap."""
        if not instances and service not in self._added_instances:
            # An empty batch would remain registered, and keep the service ephemeral. A deregistration removes
            # the connection's whole batch, whichever instance it names.
            placeholder = _fill_defaults(GrpcInstance(ip="0.0.0.0", port=0))  # noqa: S104
            request = messages.InstanceRequest(
                **_name_service(service), type=_DEREGISTER, instance=placeholder
            )
            await self._request("InstanceRequest", request, service)
            return
        if await self._send_batch(service, BATCH_REGISTER, instances) == BATCH_REGISTER:
            return
        # r-nacos, which responds with a different type, only adds and updates instances. It also ignores a
        # weight of 1 in an update, so such an instance has to be registered from scratch.
        weights = {(i.ip, i.port): i.weight for i in instances}
        previous = self._added_instances.get(service, ())
        removed = [i for i in previous if (i.ip, i.port) not in weights]
        reset = [i for i in previous if i.weight != weights.get((i.ip, i.port)) == 1]
        self._added_instances[service] = [*removed, *instances]
        if removed or reset:
            await self._send_batch(service, _DEREGISTER, removed + reset)
        if reset:
            await self._send_batch(service, BATCH_REGISTER, instances)
        self._added_instances[service] = list(instances)
        if not instances:
            del self._added_instances[service]

    async def register_instance(self, service: ServiceKey, instance: GrpcInstance) -> None:
        """Replace this connection's instances of a service with one that is not part of a batch."""
        request = messages.InstanceRequest(
            **_name_service(service), type="registerInstance", instance=_fill_defaults(instance)
        )
        await self._request("InstanceRequest", request, service)

    async def _send_batch(self, service: ServiceKey, type_: str, batch: Sequence[GrpcInstance]) -> str | None:
        request = messages.BatchInstanceRequest(
            **_name_service(service), type=type_, instances=[_fill_defaults(i) for i in batch]
        )
        return (await self._request("BatchInstanceRequest", request, service)).type

    async def subscribe(self, service: ServiceKey) -> RemoteService:
        """Return the current list, and pass each later one to ``on_service``."""
        namespaces = self._namespaces.get(service[1:], ())
        if service.namespace not in namespaces:
            self._namespaces[service[1:]] = (*namespaces, service.namespace)
        self._list_times.setdefault(service, 0)
        self._overtaking_lists.setdefault(service)
        request = messages.SubscribeRequest(**_name_service(service), subscribe=True, clusters="")
        try:
            info = await self._request_list("SubscribeServiceRequest", request, service)
        finally:
            pushed = self._overtaking_lists.pop(service, None)
        if service in self._list_times:
            if pushed is not None and self._list_times[service] >= info.last_ref_time:
                return pushed
            self._list_times[service] = info.last_ref_time
        return RemoteService(service, info.hosts or [], info.reach_protection_threshold)

    async def unsubscribe(self, service: ServiceKey) -> None:
        self._list_times.pop(service, None)
        # A name that was used in several namespaces stays ambiguous, because a push may still be in flight.
        if self._namespaces.get(service[1:]) == (service.namespace,):
            del self._namespaces[service[1:]]
        request = messages.SubscribeRequest(**_name_service(service), subscribe=False, clusters="")
        await self._request("SubscribeServiceRequest", request, service)

    async def query_healthy(self, service: ServiceKey) -> list[GrpcInstance]:
        """Return only healthy instances. Nacos applies this filter before the protection threshold."""
        request = messages.ServiceQueryRequest(**_name_service(service), cluster="", healthy_only=True)
        return (await self._request_list("ServiceQueryRequest", request, service)).hosts or []

    async def list_group(self, namespace: str, group: str) -> list[ServiceKey]:
        # Nacos paginates an unordered set, so request everything in one page.
        request = messages.ServiceListRequest(
            namespace=namespace, group_name=group, service_name="", page_no=1, page_size=1_000_000
        )
        response = await self._request("ServiceListRequest", request, f"{namespace}/{group}")
        names = response.service_names or ()
        if len(names) < response.count:
            raise Problem("internal", f"{self.channel.name} listed only part of the group {group}")
        return [ServiceKey(namespace, group, name) for name in names]

    async def _request_list(self, name: str, request: msgspec.Struct, service: ServiceKey) -> _ServiceInfo:
        info = (await self._request(name, request, service)).service_info
        if info is None:
            raise Problem("internal", f"{self.channel.name} did not return the instances of {service}")
        return info

    def _receive_list(self, info: _ServiceInfo) -> None:
        group, _, name = (info.name or "").rpartition("@@")
        group = info.group_name or group or DEFAULT_GROUP
        namespaces = self._namespaces.get((group, name), ())
        for service in (ServiceKey(namespace, group, name) for namespace in namespaces):
            if len(namespaces) == 1:
                self._deliver_list(service, info)
            elif service in self._list_times:
                # A push does not name its namespace, so query every service that it could refer to.
                self._start_task(self._query_service(service))

    async def _query_service(self, service: ServiceKey) -> None:
        request = messages.ServiceQueryRequest(**_name_service(service), cluster="", healthy_only=False)
        try:
            self._deliver_list(service, await self._request_list("ServiceQueryRequest", request, service))
        except Problem as problem:
            if problem.code != "forbidden":
                self.channel.close(problem.detail, hand_over=True)  # otherwise, the change would be lost

    def _deliver_list(self, service: ServiceKey, info: _ServiceInfo) -> None:
        if service in self._list_times and info.last_ref_time >= self._list_times[service]:
            self._list_times[service] = info.last_ref_time
            found = RemoteService(service, info.hosts or [], info.reach_protection_threshold)
            if service in self._overtaking_lists:
                self._overtaking_lists[service] = found
            self._on_service(found)

    # --- configurations ----------------------------------------------------------------------------------

    async def read_config(self, key: ConfigKey, *, tag: str | None = None) -> RemoteConfig | None:
        request = messages.ConfigQueryRequest(**_name_config(key), tag=tag)
        found = await self._request("ConfigQueryRequest", request, key)
        if found.error_code == ErrorCode.CONFIG_NOT_FOUND:
            return None
        content = (found.content or "").encode()
        return RemoteConfig(
            content,
            found.md5 or "",
            found.content_type or "",
            found.encrypted_data_key or "",
            bool(found.beta),
            bool(found.tag),
        )

    async def publish_config(
        self,
        key: ConfigKey,
        content: bytes,
        *,
        type: str = "",  # noqa: A002
        cas_md5: str = "",
        details: Mapping[str, str] | None = None,
    ) -> None:
        """Publish a configuration. ``details`` uses the Nacos names, such as ``desc`` and ``appName``."""
        request = messages.ConfigPublishRequest(
            **_name_config(key),
            content=content.decode(),
            cas_md5=cas_md5 or None,
            addition_map={**(details or {}), **({"type": type} if type else {})},
        )
        await self._request("ConfigPublishRequest", request, key)

    async def delete_config(self, key: ConfigKey) -> None:
        try:
            await self._request("ConfigRemoveRequest", messages.ConfigRemoveRequest(**_name_config(key)), key)
        except Problem as problem:
            if problem.code != "internal":
                raise
            # Nacos 3.0 fails if the other replica has just deleted the configuration.
            await asyncio.sleep(READ_LAG)
            if await self.read_config(key) is not None:
                raise

    async def listen_configs(self, md5s: Mapping[ConfigKey, str], *, listen: bool = True) -> list[ConfigKey]:
        """Return the configurations whose MD5 hash differs, and report later changes to ``on_config``."""
        contexts = [messages.ConfigListenContext(**_name_config(key), md5=md5) for key, md5 in md5s.items()]
        changed: list[ConfigKey] = []
        for batch in batched(contexts, LISTEN_BATCH_SIZE, strict=False):
            request = messages.ConfigBatchListenRequest(listen=listen, config_listen_contexts=list(batch))
            response = await self._request("ConfigBatchListenRequest", request, "configurations")
            changed += map(_read_config_key, response.changed_configs or ())
        return changed

    # --- requests and pushes -----------------------------------------------------------------------------

    async def _request(self, name: str, request: msgspec.Struct, subject: object) -> _Incoming:
        async def send(token: str) -> _Incoming:
            for delay in (*RATE_LIMIT_DELAYS, 0):
                type_, response = await self._exchange(name, request, token=token)
                if (
                    response.error_code != ErrorCode.OVER_THRESHOLD
                    or not delay
                    or response.read_limit_problem().setting
                ):
                    break
                await asyncio.sleep(delay * random.uniform(0.5, 1.5))  # noqa: S311
            # The code for a missing configuration is also used by a server that is still starting.
            is_missing = type_ == "ConfigQueryResponse" and response.error_code == ErrorCode.CONFIG_NOT_FOUND
            # r-nacos leaves the result code at 0 for an empty batch.
            if is_missing or (response.result_code in {0, messages.RESULT_OK} and not response.error_code):
                return response
            raise self._explain_failure(name, subject, response)

        # A rate-limited request keeps its slot while it waits, which slows down the other requests too.
        async with self._call_slots:
            return await self._api.call_with_token(send)

    def _explain_failure(self, name: str, subject: object, response: _Incoming) -> Problem:
        code, text = response.error_code or response.result_code, self._api.redact(response.message or "")
        detail = f"{self.channel.name} rejected the {name} for {subject}: {text} (code {code})"
        if code in {ErrorCode.UNREGISTERED, ErrorCode.INVALID_SERVER_STATUS}:
            self.channel.close(f"{text} (code {code})")
            return self.channel.make_error()
        if code in {401, ErrorCode.FORBIDDEN}:
            return self._api.make_denial(detail)
        if "cas publish fail" in text.lower():
            return Problem("precondition_failed", detail)
        # For a query, this code means that the configuration is being written.
        if code == ErrorCode.BAD_REQUEST and (name != "ConfigQueryRequest" or text.startswith("Param")):
            return Problem("bad_value", detail)
        if code == ErrorCode.NO_HANDLER:
            detail += "; --remote must be Nacos 2.2 or later, with this feature enabled"
        if code == ErrorCode.OVER_THRESHOLD:
            cause = response.read_limit_problem()
            return Problem("limit_reached", detail, setting=cause.setting, limit=cause.limit)
        return Problem("internal", detail)

    async def _exchange(
        self, name: str, request: msgspec.Struct, *, token: str = "", seconds: float = CALL_TIMEOUT
    ) -> tuple[str, _Incoming]:
        data = _encode(name, request, token)
        if len(data) > MAX_MESSAGE_BYTES:
            raise bad_size(name, f"{len(data)} bytes", f"at most {MAX_MESSAGE_BYTES} bytes")
        try:
            async with lag_tolerant_timeout(seconds):
                return self._decode(await self.channel.call(data))
        except TimeoutError:
            # The server could still apply this request after a later one, so the connection cannot be reused.
            self.channel.close(f"no response to a {name} within {seconds:g} s")
            raise self.channel.make_error() from None

    def _decode(self, data: bytes) -> tuple[str, _Incoming]:
        try:
            payload = decode_payload(data)
            return payload.type, _decode_incoming(payload.body)
        except (InvalidPayload, msgspec.DecodeError, UnicodeError) as error:
            raise Problem("bad_value", f"{self.channel.name} sent an invalid message: {error}") from None

    def _handle_push(self, data: bytes) -> None:
        try:
            name, push = self._decode(data)
        except Problem as problem:
            # Reconnecting would only produce the same push again and interrupt all other services.
            log.warning("remote_push_ignored", reason=problem.detail)
            return
        if push.request_id and name.endswith("Request"):
            response = messages.NacosResponse(request_id=push.request_id)
            self.channel.send_on_stream(_encode(name.removesuffix("Request") + "Response", response))
        if name == "NotifySubscriberRequest" and push.service_info is not None:
            self._receive_list(push.service_info)
        elif name == "ConfigChangeNotifyRequest":
            self._on_config(_read_config_key(push))
        elif name == "ConnectResetRequest":
            # The request may suggest another server, but the bridge only connects to those in --remote.
            self.channel.close("the server asked the bridge to reconnect", hand_over=True)

    async def _is_registered(self) -> bool:
        request = messages.NacosRequest()
        _, response = await self._exchange("HealthCheckRequest", request, seconds=HEALTH_CHECK_TIMEOUT)
        return response.error_code != ErrorCode.UNREGISTERED

    async def _check_health(self) -> None:
        reason = "the server has unregistered the connection"
        try:
            await asyncio.sleep(HEALTH_CHECK_INTERVAL)
            while await self._is_registered():  # noqa: ASYNC110
                await asyncio.sleep(HEALTH_CHECK_INTERVAL)
        except Problem as problem:
            reason = problem.detail
        self.channel.close(reason)

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _encode(name: str, message: msgspec.Struct, token: str = "") -> bytes:
    return encode_payload(
        Payload(name, msgspec.json.encode(message), {"accessToken": token} if token else {})
    )


def _fill_defaults(instance: GrpcInstance) -> GrpcInstance:
    """Replace unset fields, because Nacos would read null as 0 or false."""
    return _EphemeralInstance(
        ip=instance.ip,
        port=instance.port,
        weight=1.0 if instance.weight is None else instance.weight,
        healthy=instance.healthy is not False,
        enabled=instance.enabled is not False,
        cluster_name=instance.cluster_name or DEFAULT_CLUSTER,
        metadata=instance.metadata or {},
        instance_id=instance.instance_id,
    )


def _name_service(service: ServiceKey) -> dict[str, Any]:
    return {"namespace": service.namespace, "group_name": service.group, "service_name": service.name}


def _name_config(key: ConfigKey) -> dict[str, Any]:
    return {"tenant": to_tenant(key.namespace), "group": key.group, "data_id": key.data_id}


def _read_config_key(names: messages.ConfigRequest | messages.ConfigListenContext) -> ConfigKey:
    return ConfigKey(names.tenant or DEFAULT_NAMESPACE, names.group or DEFAULT_GROUP, names.data_id or "")

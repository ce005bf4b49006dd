"""Handlers for the Nacos gRPC requests that read, write, and watch configurations.

They correspond to the handlers in ``com.alibaba.nacos.config.server.remote``.
"""

from typing import Final

from rollbook.caches import bounded_cache
from rollbook.errors import Problem, over_limit
from rollbook.model.configs import BETA, ConfigKey
from rollbook_common.nacos import messages
from rollbook_common.program.pacing import Pacer, paced
from rollbook_common.program.pausable_computations import LISTENERS_PER_STEP, finish_steps
from rollbook_registry.api.nacos import config_parameters
from rollbook_registry.api.nacos.grpc.client_state import NacosConnection
from rollbook_registry.api.nacos.grpc.compression import MIN_COMPRESSED_BYTES, compress_message
from rollbook_registry.api.nacos.grpc.fuzzy_config_watches import ConfigWatcher, ConfigWatches
from rollbook_registry.api.nacos.grpc.instance_handlers import RequestHandler
from rollbook_registry.api.nacos.grpc.rejections import Rejections
from rollbook_registry.api.nacos.relayed_pods import RelayedPod
from rollbook_registry.auth.core.config_access import READ, WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig

CANCEL_WATCH: Final = "CANCEL_WATCH"

_MAX_MD5_LENGTH: Final = 64

_parse_key: Final = bounded_cache(2048)(config_parameters.parse_config_key)


class ConfigRequestHandlers:
    """Handles configuration requests.

    Attributes:
        handlers: Maps the Java class name of each request to its message type and handler.
    """

    def __init__(
        self, center: ConfigCenter, rejections: Rejections, *, max_subscriptions: int, max_patterns: int
    ) -> None:
        self._center = center
        self._rejections = rejections
        self._watches = ConfigWatches(center, max_patterns=max_patterns)
        self._max_subscriptions = max_subscriptions
        self.handlers: dict[str, tuple[type[messages.NacosRequest], RequestHandler]] = {
            "ConfigQueryRequest": (messages.ConfigQueryRequest, self.handle_query),
            "ConfigPublishRequest": (messages.ConfigPublishRequest, self.handle_publish),
            "ConfigRemoveRequest": (messages.ConfigRemoveRequest, self.handle_remove),
            "ConfigBatchListenRequest": (messages.ConfigBatchListenRequest, self.handle_listen),
            "ConfigFuzzyWatchRequest": (messages.ConfigFuzzyWatchRequest, self.handle_fuzzy_watch),
        }

    async def handle_query(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.ConfigQueryRequest
    ) -> messages.NacosResponse | bytes:
        key = _read_key(request)
        client = connection.peer.config_client
        if request.tag and request.tag.strip():
            client = client._replace(tag=request.tag.strip(), only_gray=True)
        config = await self._center.read_config(key, client, identity=identity)
        if client == connection.peer.config_client:
            connection.config_listener.note_fetch(key, config.record.md5 if config is not None else "")
        if config is None:
            return messages.ConfigQueryResponse(
                result_code=messages.RESULT_FAILED,
                error_code=messages.ErrorCode.CONFIG_NOT_FOUND,
                message="config data not exist",
                success=False,
            )
        if request.request_id:  # A response that echoes a request ID cannot be shared.
            return _make_query_response(config)
        is_shared = self._center.subscriptions.has_several_listeners(key)
        is_long = len(config.content) >= MIN_COMPRESSED_BYTES
        compress = is_shared and is_long and connection.stream.accepts_gzip

        def encode() -> bytes:
            message = messages.encode_message(_make_query_response(config))
            return finish_steps(compress_message(message)) if compress else message

        return self._center.encodings.encode_once(config, ("grpc", compress), encode)

    async def handle_publish(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.ConfigPublishRequest
    ) -> messages.NacosResponse:
        key = _read_key(request)
        await self._center.authorize(identity, key, WRITE)
        parameters = request.addition_map or {}
        gray, rule = config_parameters.parse_gray_rule(
            beta_ips=parameters.get("betaIps") or "", tag=parameters.get("tag") or ""
        )
        await self._center.writer.publish(
            key,
            (request.content or "").encode(),
            author=config_parameters.make_author(
                identity,
                connection.peer.ip,
                parameters.get("src_user") or "",
                can_read=self._center.access.can_read(identity, key),
            )._replace(is_import=connection.peer.kind.is_bridge),
            # A bridge sends an empty description or the type "text" in order to reset that attribute.
            details=config_parameters.parse_config_details(
                parameters,
                ignore_empty=not connection.peer.kind.is_bridge,
                ignore_text=not connection.peer.kind.is_bridge,
            ),
            condition=config_parameters.require_cas_md5(request.cas_md5 or ""),
            gray=gray,
            rule=rule,
        )
        return messages.ConfigPublishResponse()

    async def handle_remove(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.ConfigRemoveRequest
    ) -> messages.NacosResponse:
        """Delete a configuration or one of its gray releases. Succeeds even if there is nothing to delete."""
        key = _read_key(request)
        await self._center.authorize(identity, key, WRITE)
        tag = (request.tag or "").strip()
        await self._center.writer.delete(
            key,
            author=config_parameters.make_author(
                identity, connection.peer.ip, can_read=self._center.access.can_read(identity, key)
            ),
            gray=config_parameters.find_gray_version(self._center.catalog, key, tag) if tag else None,
        )
        return messages.ConfigRemoveResponse()

    async def handle_listen(
        self,
        connection: NacosConnection,
        identity: ClientIdentity,
        request: messages.ConfigBatchListenRequest,
    ) -> messages.NacosResponse:
        """Subscribe a client to configurations, and report which of its copies are out of date.

        This must be cheap, because some clients repeat it every 5 seconds for each nonexistent configuration.
        """
        listener = connection.config_listener
        if request.listen is not False:
            self._check_subscription_count(len(request.config_listen_contexts or ()))
        contexts = await _parse_contexts(request, connection.peer.pod)
        if request.listen is False:
            async for key in paced(contexts):
                listener.stop_listening(key)
            return messages.ConfigChangeBatchListenResponse()
        # Skip the comparison while the store is unavailable, because the client's content may be newer than
        # this replica's.
        is_current = not self._center.needs_confirmation or await self._center.confirm_current()
        can_read = self._center.access.can_read
        if contexts and not can_read(identity, next(iter(contexts))):
            readable = [key async for key in paced(contexts) if can_read(identity, key)]
            if not readable:
                self._center.access.check_access(identity, next(iter(contexts)), READ)
        if denial := await self._center.find_read_denial(identity, contexts):
            self._rejections.record_peer_rejection(denial, connection.peer)
        self._check_subscription_count(len(listener.configs.keys() | contexts.keys()))
        listener.identity, listener.peer_ip = identity, connection.peer.ip
        listener.name = config_parameters.get_client_name(identity, connection.peer.app)
        changed, pacer = [], Pacer()
        for count, (key, context) in enumerate(contexts.items(), 1):
            if count % LISTENERS_PER_STEP == 0:
                await pacer.pause_if_due()
            tenant = context.tenant or ""
            # Subscribe even without read permission, so that the client is notified if it gains access.
            may_compare = is_current and can_read(identity, key)
            if listener.listen(key, (context.md5 or "")[:_MAX_MD5_LENGTH], tenant, compare=may_compare):
                group = context.group or key.group
                changed.append(messages.ChangedConfig(group=group, data_id=key.data_id, tenant=tenant))
        return messages.ConfigChangeBatchListenResponse(changed_configs=changed)

    def _check_subscription_count(self, count: int) -> None:
        if count > self._max_subscriptions:
            raise over_limit(
                f"a connection can listen to at most {self._max_subscriptions} configurations",
                "--max-subscriptions",
                self._max_subscriptions,
            )

    async def handle_fuzzy_watch(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.ConfigFuzzyWatchRequest
    ) -> messages.NacosResponse:
        """Start or cancel a watch on the set of configurations whose names match a pattern."""
        pattern = request.group_key_pattern or ""
        if request.watch_type == CANCEL_WATCH:
            if connection.config_watcher is not None:
                connection.config_watcher.remove_pattern(pattern)
            return messages.ConfigFuzzyWatchResponse()
        if self._center.needs_confirmation and not await self._center.confirm_current():
            # The client retries after 5 seconds.
            raise Problem("store_unavailable", "cannot list configurations because the store is unavailable")
        if connection.is_closed:
            return messages.ConfigFuzzyWatchResponse()
        if connection.config_watcher is None:
            pod = connection.peer.pod
            connection.config_watcher = ConfigWatcher(
                self._watches, connection.stream.send_unacknowledged, pod.resolve_namespace if pod else None
            )
        await self._watches.watch_pattern(
            connection.config_watcher,
            identity,
            pattern,
            request.received_group_keys or (),
            is_initial=bool(request.initializing),
        )
        return messages.ConfigFuzzyWatchResponse()


def _make_query_response(config: StoredConfig) -> messages.ConfigQueryResponse:
    return messages.ConfigQueryResponse(
        content=config.content.decode(),
        encrypted_data_key=config.record.encrypted_data_key,
        content_type=config.record.type,
        md5=config.record.md5,
        last_modified=round(config.record.changed_at * 1000),
        beta=config.key.gray == BETA,
    )


def _read_key(request: messages.ConfigRequest) -> ConfigKey:
    return config_parameters.parse_config_key(
        request.data_id or "", request.group or "", request.tenant or ""
    )


async def _parse_contexts(
    request: messages.ConfigBatchListenRequest, pod: RelayedPod | None
) -> dict[ConfigKey, messages.ConfigListenContext]:
    contexts, pacer = {}, Pacer()
    for count, context in enumerate(request.config_listen_contexts or (), 1):
        if count % LISTENERS_PER_STEP == 0:
            await pacer.pause_if_due()
        # Skip invalid names, which cannot exist anyway, so that the client's other listeners keep working.
        try:
            tenant = pod.resolve_namespace(context.tenant or "") if pod else context.tenant or ""
            key = _parse_key(context.data_id or "", context.group or "", tenant)
        except Problem:
            continue
        contexts[key] = context
    return contexts

"""Handles a session's configuration subscriptions, and pushes new content when it changes.

A subscription request waits in ``ConfigRequestQueue`` until the store has been checked, so this module
performs no I/O. While a client is not reading, only the keys of changed configurations are recorded. The
latest content is sent when the client catches up.
"""

import dataclasses
import re
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

import msgspec

from rollbook import protocol
from rollbook.errors import Problem, bad_value, over_limit
from rollbook.model.configs import ConfigKey, check_config_tag, make_config_key
from rollbook.model.identifiers import check_id
from rollbook_common.api.config_delivery import REPORTED_STATES
from rollbook_common.api.failure_reasons import clean_reason
from rollbook_common.configs.mount_options import MAX_CONFIG_FILES
from rollbook_registry.api.sessions.core.transport import SessionTransport
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.listener import ClientProcess, ConfigListener, FileStatus
from rollbook_registry.configs.core.records import FORMAL
from rollbook_registry.incidents.core.pod_health import PodHealthTable

_NOT_ANSWERED: Final = "not answered"
"""A placeholder hash that matches neither a real MD5 hash nor the empty hash of a missing configuration."""

_MD5: Final = re.compile(r"[0-9a-f]{32}|")


class ConfigRequest(NamedTuple):
    subscriptions: TaggedConfigs
    key: ConfigKey
    id: int
    md5: str


class RequestQueue(Protocol):
    def add_request(self, request: ConfigRequest) -> None:
        """Queue a request. After the store is checked, call ``answer_request`` or ``refuse_request``."""


class ConfigServices(NamedTuple):
    center: ConfigCenter
    queue: RequestQueue
    pod_health: PodHealthTable


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class SessionConfigs:
    """The configuration subscriptions of one session, grouped by gray release tag."""

    _services: ConfigServices
    _identity: ClientIdentity
    _transport: SessionTransport
    _by_tag: dict[str, TaggedConfigs] = dataclasses.field(default_factory=dict)
    _count: int = 0
    _emptied_tags: dict[str, None] = dataclasses.field(default_factory=dict)

    def handle_subscribe(self, frame: protocol.SubscribeConfig) -> None:
        center = self._services.center
        center.check_enabled()
        key, tag = _check_frame(frame)
        _check_md5(frame.md5)
        subscriptions = self._by_tag.get(tag)
        if subscriptions is None or key not in subscriptions.configs:
            limit = self._transport.max_subscriptions
            if self._count >= limit:
                raise over_limit(
                    f"cannot subscribe to {key}: a session can watch at most {limit} configurations",
                    "--max-subscriptions",
                    limit,
                )
            self._count += 1
        if subscriptions is None:
            self._remove_empty_tags()
            subscriptions = self._by_tag[tag] = self._get_listener(tag)
        subscriptions.request_config(key, frame.id, frame.md5)

    def _get_listener(self, tag: str) -> TaggedConfigs:
        return self._by_tag.get(tag) or TaggedConfigs(
            self._services, self._identity, self._transport, tag, on_ended=self._count_ended
        )

    def list_listeners(self) -> list[ConfigListener]:
        return list(self._by_tag.values())

    def _count_ended(self, subscriptions: TaggedConfigs) -> None:
        self._count -= 1
        if not subscriptions.configs:
            self._emptied_tags[subscriptions.client.tag] = None

    def _remove_empty_tags(self) -> None:
        """Remove the tags that have no subscriptions left.

        This is a separate step because a subscription can end while `send_delayed` iterates over the tags.
        """
        for tag in self._emptied_tags:
            if not self._by_tag[tag].configs:
                del self._by_tag[tag]
        self._emptied_tags.clear()

    def handle_unsubscribe(self, frame: protocol.UnsubscribeConfig) -> None:
        key, tag = _check_frame(frame)
        subscriptions = self._by_tag.get(tag)
        if subscriptions is not None:
            subscriptions.end_subscription(key)
            self._remove_empty_tags()

    def handle_ack(self, frame: protocol.AckConfig) -> None:
        _check_md5(frame.md5)
        key = ConfigKey(frame.namespace, frame.group, frame.data_id)
        subscriptions = self._by_tag.get(frame.tag)
        # Subscribed keys were validated earlier, so only unknown keys need validation.
        if subscriptions is None or key not in subscriptions.configs:
            key, _ = _check_frame(frame)
        if subscriptions is not None:
            self._services.center.subscriptions.confirm_text(subscriptions, key, frame.md5)

    def handle_status(self, frame: protocol.ConfigStatus) -> None:
        if len(frame.configs) > MAX_CONFIG_FILES:
            raise bad_value("configs", len(frame.configs), f"at most {MAX_CONFIG_FILES} configurations")
        files = {}
        for n, config in enumerate(frame.configs):
            _check_md5(config.md5)
            if config.state not in REPORTED_STATES:
                raise bad_value(f"configs[{n}].state", config.state, f"one of {', '.join(REPORTED_STATES)}")
            files[_check_frame(config)] = FileStatus(config.md5, config.state, clean_reason(config.reason))
        # The operator records Events on this pod, so trust a client-supplied UID only with --auth none.
        pod = self._identity.pod_uid
        if self._identity.role is Role.UNRESTRICTED and frame.owner:
            pod = check_id(frame.owner, "owner")
        self._services.center.deliveries.set_status(self._transport, pod, files, self._get_listener)

    def send_delayed(self) -> None:
        """Send the changes that were held back while the client was not reading."""
        for subscriptions in self._by_tag.values():
            subscriptions.send_delayed()

    def end_session(self) -> None:
        for subscriptions in self._by_tag.values():
            subscriptions.end_all_subscriptions()
        self._by_tag = {}
        self._services.center.deliveries.remove_session(self._transport)


class TaggedConfigs(ConfigListener):
    """The configurations that a session has subscribed to with one tag.

    Attributes:
        _requests: The latest unanswered request for each configuration.
        _delayed: The configurations that changed while the client was not reading, mapped to the MD5 hash of
            the content that the client has.
    """

    __slots__ = ("_delayed", "_on_ended", "_requests", "_services", "_transport")

    def __init__(
        self,
        services: ConfigServices,
        identity: ClientIdentity,
        transport: SessionTransport,
        tag: str,
        *,
        on_ended: Callable[[TaggedConfigs], None],
    ) -> None:
        is_application = transport.description.is_application
        # A bridge copies the regular version, even if a gray release selects its address.
        ip, description = transport.client_ip if is_application else "", transport.description
        client = ConfigClient(ip, tag, id=description.id, started_at=description.started_at)
        super().__init__(
            client, identity=identity, name=identity.name, protocol="session", is_application=is_application
        )
        self._services = services
        self._transport = transport
        self._on_ended = on_ended
        self._requests: dict[ConfigKey, ConfigRequest] | None = None  # created lazily to save memory
        self._delayed: dict[ConfigKey, str] | None = None

    def describe_client(self) -> str:
        # Without authentication, all clients have the same name, so prefer a registered instance's ID.
        return self._transport.describe_client()[0] or self.client.id or self.name

    def describe_process(self) -> ClientProcess:
        return self._transport.describe_process()

    def find_file_status(self, key: ConfigKey) -> FileStatus | None:
        return self._services.center.deliveries.find_status(self._transport, key, self.client.tag)

    def request_config(self, key: ConfigKey, id_: int, md5: str) -> None:
        request = ConfigRequest(self, key, id_, md5)
        self._requests = self._requests or {}
        self._requests[key] = request
        if self._delayed:
            self._delayed.pop(key, None)
        self._services.center.subscriptions.subscribe(self, key, md5)
        self._services.queue.add_request(request)

    def end_subscription(self, key: ConfigKey) -> None:
        for waiting in (self._requests, self._delayed):
            if waiting:
                waiting.pop(key, None)
        if key in self.configs:
            self._services.center.subscriptions.unsubscribe(self, key)
            self._on_ended(self)

    def end_all_subscriptions(self) -> None:
        self._requests = self._delayed = None
        self._services.center.subscriptions.remove_listener(self, has_disconnected=True)

    # --- responses ---------------------------------------------------------------------------------------

    def refuse_request(self, request: ConfigRequest, problem: Problem) -> None:
        if self._take_request(request):
            self._refuse(request, problem)

    def _refuse(self, request: ConfigRequest, problem: Problem) -> None:
        if problem.code == "store_unavailable":
            # Keep the subscription, so that the client receives the current state when the store recovers.
            self._services.center.subscriptions.set_notified(self, request.key, _NOT_ANSWERED)
        else:
            self.end_subscription(request.key)
        self._transport.record_rejection(problem)
        self._transport.send_response(protocol.Refused(id=request.id, problem=problem.details()))

    def answer_request(self, request: ConfigRequest, *, is_current: bool) -> None:
        """Respond to a request. ``is_current`` is true if the store confirmed that our copy is current."""
        if not self._take_request(request):
            return
        key, subscriptions = request.key, self._services.center.subscriptions
        try:
            config = self._find_requested(request, is_current=is_current)
        except Problem as problem:
            self._refuse(request, problem)
            return
        md5 = config.record.md5 if config is not None else ""
        if md5 == request.md5:
            frame = make_config_frame(key, self.client.tag, config, with_text=False)
            self._transport.send_response(frame)
        elif request.md5 and not is_current:
            # The client's content may be newer than ours. Respond when the store recovers, even if the
            # content is the same by then, because the client is still waiting for a confirmation.
            md5 = _NOT_ANSWERED
        elif not is_current:
            # The client has no content, but it may know of a deletion that this replica has missed. It then
            # ignores this frame, so the content is sent again when the store recovers.
            md5 = _NOT_ANSWERED
            if not self._transport.blocked:
                frame = make_config_frame(key, self.client.tag, config, with_text=True)
                self._transport.send_response(msgspec.structs.replace(frame, unconfirmed=True))
        elif self._transport.blocked:
            self._delay(key, _NOT_ANSWERED)
        else:
            self._send_config(key, config)
        subscriptions.set_notified(self, key, md5)

    def _find_requested(self, request: ConfigRequest, *, is_current: bool) -> StoredConfig | None:
        # Check access after syncing with the store, because another replica may have just changed a role.
        self._services.center.access.check_access(self.identity, request.key, READ)
        config = self._services.center.catalog.find_config(request.key, self.client)
        if config is None and not request.md5 and not is_current:
            raise Problem(
                "store_unavailable",
                f"cannot determine whether {request.key} exists because the store is unavailable",
            )
        return config

    def _take_request(self, request: ConfigRequest) -> bool:
        """Remove a request from the pending set. Return false if it was superseded or canceled."""
        if not self._requests or self._requests.get(request.key) is not request:
            return False
        del self._requests[request.key]
        return True

    # --- changes -----------------------------------------------------------------------------------------

    def notify_config(self, key: ConfigKey, config: StoredConfig | None) -> None:
        if self._requests and key in self._requests:
            return  # the pending request will return the latest content
        if self._transport.blocked:
            self._delay(key, self.configs[key].notified)
        else:
            self._send_config(key, config)

    def notify_details(self, key: ConfigKey, config: StoredConfig) -> None:
        if not (self._requests and key in self._requests) and not self._transport.blocked:
            frame = make_config_frame(key, self.client.tag, config, with_text=False)
            self._transport.send_response(frame)

    def notify_forbidden(self, key: ConfigKey) -> None:
        """End a subscription that is no longer permitted. The client retries it periodically."""
        if self._requests and key in self._requests:
            return  # the pending request will be rejected
        try:
            self._services.center.access.check_access(self.identity, key, READ)
        except Problem as problem:
            self.end_subscription(key)
            self._transport.send_response(_make_ended_frame(key, self.client.tag, problem))

    def _delay(self, key: ConfigKey, md5: str) -> None:
        self._delayed = self._delayed or {}
        self._delayed.setdefault(key, md5)

    def send_delayed(self) -> None:
        # `_send_config` puts a configuration back in the queue while too many bytes are unsent. Try each
        # configuration only once, or this loop would never end.
        for _ in range(len(self._delayed or ())):
            if not self._delayed or self._transport.blocked:
                return
            key, md5 = next(iter(self._delayed.items()))
            del self._delayed[key]
            if not self._services.center.access.can_read(self.identity, key):
                self.notify_forbidden(key)
                continue
            try:
                config = self._services.center.catalog.find_config(key, self.client)
            except Problem:
                continue  # the content is not available yet and will arrive as another change
            if (config.record.md5 if config is not None else "") != md5:
                self._send_config(key, config)

    def _send_config(self, key: ConfigKey, config: StoredConfig | None) -> None:
        transport, tag = self._transport, self.client.tag
        if config is None:
            transport.send_response(make_config_frame(key, tag, None, with_text=False))
            return
        frame = self._services.center.encodings.encode_once(
            config,
            (transport.encoding.subprotocol, tag),
            lambda: transport.encoding.encode_frame(make_config_frame(key, tag, config, with_text=True)),
        )
        if not transport.try_send_config(frame):
            self._delay(key, _NOT_ANSWERED)


def make_config_frame(
    key: ConfigKey, tag: str, config: StoredConfig | None, *, with_text: bool
) -> protocol.Config:
    namespace, group, data_id = key
    if config is None:
        return protocol.Config(namespace=namespace, group=group, data_id=data_id, tag=tag)
    record, gray = config.record, config.key.gray
    return protocol.Config(
        namespace=namespace,
        group=group,
        data_id=data_id,
        tag=tag,
        version=record.version,
        md5=record.md5,
        text=config.content.decode() if with_text else None,
        format=record.type,
        encrypted_data_key=record.encrypted_data_key,
        gray=gray if gray != FORMAL else "",
        at=record.changed_at,
    )


def _make_ended_frame(key: ConfigKey, tag: str, problem: Problem) -> protocol.Config:
    namespace, group, data_id = key
    return protocol.Config(
        namespace=namespace, group=group, data_id=data_id, tag=tag, problem=problem.details()
    )


def _check_frame(frame: protocol.ConfigFrame | protocol.ConfigDelivery) -> tuple[ConfigKey, str]:
    key = make_config_key(frame.data_id, namespace=frame.namespace, group=frame.group)
    return key, check_config_tag(frame.tag) if frame.tag else ""


def _check_md5(value: str) -> None:
    if not _MD5.fullmatch(value):
        raise bad_value("md5", value, "32 lowercase hexadecimal digits or an empty string")

"""Encoding of the instance lists that are pushed to Nacos gRPC clients.

Every push contains the full list. The client echoes the push's ``requestId``, which identifies the version of
the list that it acknowledges. Nothing in a push is specific to one client, so it is encoded and compressed
once for all subscribers with the same query.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from rollbook import protocol
from rollbook.model.identifiers import ServiceKey
from rollbook_common.grpc.compressed_message import CompressedMessage
from rollbook_common.nacos.messages import NotifySubscriber, encode_message
from rollbook_common.program.pausable_computations import Steps, finish_steps
from rollbook_registry.api.nacos.client_kinds import CallerKind
from rollbook_registry.api.nacos.grpc.compression import MIN_COMPRESSED_BYTES, compress_message
from rollbook_registry.api.nacos.service_info import ServiceInfoCache, ServiceInfoQuery, digest_encoded_list
from rollbook_registry.api.nacos.shares.plans import DEFAULT_AUDIENCE
from rollbook_registry.discovery.subscriptions.list_frames import NEEDS_STEPS, FullListFrame
from rollbook_registry.naming.model.shared_networks import Machine

MAX_COMPRESSED_AT_ONCE: Final = 256 * 1024
"""A longer list is compressed in steps. Compressing a list of this size takes between 1 and 10 ms."""

_PUSH_ID_PARTS: Final = 5


class PushId(NamedTuple):
    """The ``requestId`` of a push. The client echoes it, so it identifies the list being acknowledged."""

    revision: str
    key: ServiceKey
    clusters: str  # must come last because it can contain slashes

    def __str__(self) -> str:
        return "/".join((self.revision, *self.key, self.clusters))

    @classmethod
    def parse_push_id(cls, text: str) -> PushId | None:
        parts = text.split("/", _PUSH_ID_PARTS - 1)
        if len(parts) != _PUSH_ID_PARTS:
            return None
        revision, namespace, group, name, clusters = parts
        return cls(revision, ServiceKey(namespace, group, name), clusters)


class _CompressedPush(FullListFrame, CompressedMessage):
    pass


class GrpcPushEncoder:
    """Encodes pushes for subscribers that have the same query and the same support for gzip."""

    def __init__(
        self, service_info_cache: ServiceInfoCache, query: ServiceInfoQuery, *, accepts_gzip: bool
    ) -> None:
        kind = "bridge" if query.is_for_bridge else f"grpc+{query.caller}"
        kind += f"+{query.placeholder}"
        if query.audience != DEFAULT_AUDIENCE:
            kind += f"+{query.audience}"
        self.subprotocol = f"nacos.{kind}{'+gzip' if accepts_gzip else ''}/{query.clusters}"
        self._service_info_cache = service_info_cache
        self.query = query
        self._accepts_gzip = accepts_gzip

    def adapt_to_pod(self, key: ServiceKey, uid: str) -> GrpcPushEncoder:
        query = self._service_info_cache.adapt_to_pod(key, self.query, uid)
        if query is self.query:
            return self
        return GrpcPushEncoder(self._service_info_cache, query, accepts_gzip=self._accepts_gzip)

    def find_basis(self, key: ServiceKey) -> int | None:
        """Return the first version of the service's plan, if the list depends on nothing but that plan."""
        plan = self._service_info_cache.shares.find_plan(key)
        is_complete = plan and plan.serving and not (self.query.clusters or self.query.is_for_bridge)
        return plan.first_version if plan and is_complete else None

    def without_secrets(self) -> GrpcPushEncoder:
        query = self.query.without_secrets()
        return GrpcPushEncoder(self._service_info_cache, query, accepts_gzip=self._accepts_gzip)

    @property
    def encode_frame(self) -> Callable[[protocol.RegistryFrame], bytes]:
        return self._encode_push

    def _encode_push(self, frame: protocol.RegistryFrame) -> bytes:
        if not isinstance(frame, protocol.Snapshot):
            # Other frame types belong to pattern subscriptions, which Nacos clients cannot create.
            raise TypeError(f"{type(frame).__name__} does not contain an instance list")
        key = ServiceKey(frame.namespace, frame.group, frame.service)
        data = self._service_info_cache.find_encoded_list(key, self.query)
        if data is None or (self._accepts_gzip and len(data) > MAX_COMPRESSED_AT_ONCE):
            return NEEDS_STEPS
        return finish_steps(self.encode_large_push(frame))

    def encode_large_push(self, snapshot: protocol.Snapshot) -> Steps[bytes]:
        key = ServiceKey(snapshot.namespace, snapshot.group, snapshot.service)
        data, basis = self._service_info_cache.find_encoded_list(key, self.query), self.find_basis(key)
        joined = bytearray()
        for part in () if data else self._service_info_cache.encode_large_list(key, self.query):
            joined += part
            yield
        push = yield from self._wrap_list(key, snapshot.revision, data or joined, compress=self._accepts_gzip)
        push.basis = basis
        return push

    def encode_private_push(self, key: ServiceKey, revision: str, machine: Machine) -> bytes | None:
        data = self._service_info_cache.encode_private_list(key, self.query, machine)
        return data and finish_steps(self._wrap_list(key, revision, data, compress=False))

    def _wrap_list(
        self, key: ServiceKey, revision: str, data: bytes | bytearray, *, compress: bool
    ) -> Steps[FullListFrame]:
        request_id = str(PushId(revision, key, self.query.clusters))
        message = encode_message(NotifySubscriber(request_id=request_id, service_info=msgspec.Raw(data)))
        yield
        push: FullListFrame
        if compress and len(data) >= MIN_COMPRESSED_BYTES:
            is_repetitive = self.query.caller is CallerKind.SPRING and self.query.audience.factor > 1
            push = _CompressedPush((yield from compress_message(message, is_repetitive=is_repetitive)))
        else:
            push = FullListFrame(message)
        push.digest = digest_encoded_list(data)
        if self.query.is_for_bridge:
            # A bridge reads the disabled instances after a push, so push when they change, as Nacos does.
            push.digest ^= self._service_info_cache.digest_disabled_instances(key)
        yield
        return push

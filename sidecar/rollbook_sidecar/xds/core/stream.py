"""One client's stream of the aggregated discovery service, in its state-of-the-world variant.

Each target has a listener, a cluster and an endpoint list, all named after the target. The listener and the
cluster never change and are served even for invalid names, so a bad target cannot affect other targets.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Protocol

from rollbook_sidecar.xds.core import messages
from rollbook_sidecar.xds.core.messages import CLUSTER_TYPE, ENDPOINTS_TYPE, LISTENER_TYPE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rollbook.balance.outlier_detection import Rules
    from rollbook.model.identifiers import ServiceKey
    from rollbook_common.grpc.framing import GrpcCall
    from rollbook_sidecar.xds.core.messages import DiscoveryRequest


class Watch(Protocol):
    """A target's service, and its encoded endpoints if they are known."""

    service: ServiceKey | None
    resource: bytes | None


class Watches(Protocol):
    """The targets that all streams share, and the counters that the streams update."""

    update_count: int
    rejection_count: int

    @property
    def by_name(self) -> Mapping[str, Watch]: ...
    def add_stream(self, name: str, stream: DiscoveryStream) -> None: ...
    def remove_stream(self, name: str, stream: DiscoveryStream) -> None: ...
    def release_ack(self, service: ServiceKey | None) -> None: ...
    def warn(self, event: str, **fields: str | int) -> None: ...


class DiscoveryStream:
    """Sends a client the resources that it subscribes to, and tracks which updates it has answered.

    A client answers an update by acknowledging (ACK) or rejecting (NACK) it.

    Attributes:
        unanswered: For each target, the nonce of the endpoint update that the client has yet to answer. The
            value is ``math.inf`` until the update has been sent.
        is_stalled: Whether the client failed to answer in time and has not caught up since.
    """

    def __init__(self, call: GrpcCall, watches: Watches, outlier_rules: Rules) -> None:
        self.unanswered: dict[str, float] = {}
        self.is_stalled = False
        self._call = call
        self._watches = watches
        self._outlier_rules = outlier_rules
        self._names: dict[str, frozenset[str]] = {}
        self._unsent: dict[tuple[str, str], None] = {}  # an ordered set of (type URL, target name)
        self._nonce = 0

    def handle_request(self, request: DiscoveryRequest) -> None:
        type_url, names, nonce, error, user_agent = request
        if user_agent == "gRPC Java":
            # With outlier detection, grpc-java 1.85 can throw a NullPointerException and drop a connection
            # when endpoints are replaced during calls.
            self._outlier_rules = self._outlier_rules._replace(failures=0)
        if error is not None:
            self._watches.rejection_count += 1
            self._watches.warn("xds_update_rejected", type=type_url[:200], reason=error[:1000])
        if type_url == ENDPOINTS_TYPE:
            self._subscribe_to_endpoints(names)
            # A rejection also counts as an answer. The client keeps its previous endpoints, and neither
            # waiting nor sending the same update again would change that.
            if nonce.isdecimal() and len(nonce) <= len(str(self._nonce)):
                self._record_answer(int(nonce))
        elif type_url in {LISTENER_TYPE, CLUSTER_TYPE}:
            before, self._names[type_url] = self._names.get(type_url), names
            if before is None or names - before:
                self._unsent[type_url, ""] = None
                self.send_updates()

    def push_endpoints(self, name: str) -> None:
        self.unanswered[name] = math.inf
        self._unsent[ENDPOINTS_TYPE, name] = None
        self.send_updates()

    def send_updates(self) -> None:
        """Send pending updates. Only their names are queued, so a slow client causes no backlog."""
        while self._unsent and not self._call.is_blocked:
            type_url, name = key = next(iter(self._unsent))
            del self._unsent[key]
            self._nonce += 1
            if type_url == ENDPOINTS_TYPE:
                # Each list has its own response, so that a client can reject it without affecting the others.
                resources = [self._watches.by_name[name].resource or b""]
                self.unanswered[name] = self._nonce
                self._watches.update_count += 1
            else:
                # Clients treat a listener or cluster that is missing from a response as deleted.
                resources = [self._encode_static(type_url, each) for each in sorted(self._names[type_url])]
            self._call.send_message(messages.encode_response(type_url, resources, nonce=self._nonce))

    def close(self) -> None:
        self._subscribe_to_endpoints(frozenset())

    def _encode_static(self, type_url: str, name: str) -> bytes:
        if type_url == LISTENER_TYPE:
            return messages.encode_listener(name)
        return messages.encode_cluster(name, self._outlier_rules)

    def _subscribe_to_endpoints(self, names: frozenset[str]) -> None:
        before, self._names[ENDPOINTS_TYPE] = self._names.get(ENDPOINTS_TYPE, frozenset()), names
        for name in before - names:
            self.unanswered.pop(name, None)
            self._unsent.pop((ENDPOINTS_TYPE, name), None)
            self._watches.remove_stream(name, self)
        for name in sorted(names - before):
            self._watches.add_stream(name, self)
            if self._watches.by_name[name].resource is not None:
                self.push_endpoints(name)

    def _record_answer(self, nonce: int) -> None:
        # A client that receives several responses in quick succession may answer only the last one.
        for name in [name for name, sent in self.unanswered.items() if sent <= nonce]:
            del self.unanswered[name]
            self._watches.release_ack(self._watches.by_name[name].service)
        if not self.unanswered:
            self.is_stalled = False

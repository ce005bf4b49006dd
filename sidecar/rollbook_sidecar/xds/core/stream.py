"""One client's stream of the aggregated discovery service, in its state-of-the-world variant.

Each target has a listener, whose route names one or more clusters (see ``routing``), and each cluster has an
endpoint list. Listeners and clusters are served even for invalid names, so a bad target cannot affect other
targets. A cluster never changes.

While a target's instances are unknown, its route names only the default cluster, whose endpoints are
withheld. The actual route is then sent ahead of the endpoints, so that even the first call follows a split.
"""

import math
from collections.abc import Mapping
from typing import Final, Protocol

from rollbook.balance.outlier_detection import Rules
from rollbook.model.identifiers import ServiceKey
from rollbook_common.grpc.framing import GrpcCall
from rollbook_sidecar.xds.core import messages
from rollbook_sidecar.xds.core.messages import CLUSTER_TYPE, ENDPOINTS_TYPE, LISTENER_TYPE, DiscoveryRequest
from rollbook_sidecar.xds.core.routing import ClientRoute, Routing, find_target

_SPLIT_SUFFIX: Final = "-split"
"""Marks a version of the listeners that contains a split. A client reports its version when it reconnects."""


class Watch(Protocol):
    """A target's service, and its route and endpoints if they are known."""

    service: ServiceKey | None
    routing: Routing | None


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
        is_stalled: Whether the client failed to answer in time and has not caught up since.
    """

    def __init__(self, call: GrpcCall, watches: Watches, outlier_rules: Rules) -> None:
        self.is_stalled = False
        self._call = call
        self._watches = watches
        self._outlier_rules = outlier_rules
        self._names: dict[str, frozenset[str]] = {}
        self._clusters: dict[str, list[str]] = {}  # the subscribed endpoint lists of each watched target
        self._routes: dict[str, ClientRoute] = {}  # for each subscribed listener
        self._unsent: dict[tuple[str, str], None] = {}  # an ordered set of (type URL, resource name)
        self._unanswered: dict[tuple[str, str], float] = {}  # nonces, or math.inf until the update is sent
        self._answered: dict[str, int] = {}  # the last nonce that the client has answered for each type
        self._has_earlier_split = False  # whether the client uses a split that it received on another stream
        self._nonce = 0

    def handle_request(self, request: DiscoveryRequest) -> None:
        type_url, names, nonce, error, user_agent, version = request
        if user_agent == "gRPC Java":
            # With outlier detection, grpc-java 1.85 can throw a NullPointerException and drop a connection
            # when endpoints are replaced during calls.
            self._outlier_rules = self._outlier_rules._replace(failures=0)
        if error is not None:
            self._watches.rejection_count += 1
            self._watches.warn("xds_update_rejected", type=type_url[:200], reason=error[:1000])
        if type_url not in {LISTENER_TYPE, CLUSTER_TYPE, ENDPOINTS_TYPE}:
            return
        before = self._names.get(type_url)
        if type_url == LISTENER_TYPE:
            self._track_routes(names, earlier_version=version if before is None else "")
        if names != before:
            self._subscribe(type_url, names)
        if type_url != ENDPOINTS_TYPE and (before is None or names - before):
            self._unsent[type_url, ""] = None
        # A rejection also counts as an answer. The client keeps its previous resources, and neither waiting
        # nor sending the same update again would change that.
        if nonce.isdecimal() and len(nonce) <= len(str(self._nonce)) and int(nonce) <= self._nonce:
            self._answered[type_url] = int(nonce)
        self._record_answers(rejected=error is not None and type_url == LISTENER_TYPE)
        self.send_updates()

    def push_changes(self, target: str, old: Routing | None, new: Routing) -> None:
        if target in self._routes and new.weights != (old.weights if old else {}):
            self._queue_route(target)
        for name in self._clusters[target]:
            if old is None or old.get_localities(name) != new.get_localities(name):
                self._queue_endpoints(name)
        self.send_updates()

    def is_updating(self, target: str) -> bool:
        """Return whether the client has yet to answer a change to the target's route or endpoints."""
        return (LISTENER_TYPE, target) in self._unanswered or any(
            (ENDPOINTS_TYPE, name) in self._unanswered for name in self._clusters[target]
        )

    def send_updates(self) -> None:
        """Send pending updates. Only their names are queued, so a slow client causes no backlog."""
        if (LISTENER_TYPE, "") in self._unsent and not self._call.is_blocked:
            self._send_listeners()
        for type_url, name in list(self._unsent):
            if self._call.is_blocked:
                break
            if type_url == CLUSTER_TYPE:
                # Clients treat a listener or cluster that is missing from a response as deleted.
                names = sorted(self._names[type_url])
                self._send(type_url, [messages.encode_cluster(each, self._outlier_rules) for each in names])
            elif type_url == ENDPOINTS_TYPE and (routing := self._get_routing(find_target(name))):
                # Each list has its own response, so that a client can reject it without affecting the others.
                self._send(type_url, [routing.encode_endpoints(name)], name=name)
                self._unanswered[type_url, name] = self._nonce
                self._watches.update_count += 1
                if route := self._routes.get(find_target(name)):
                    route.is_in_use = True

    def close(self) -> None:
        self._routes.clear()
        self._subscribe(LISTENER_TYPE, frozenset())
        self._subscribe(ENDPOINTS_TYPE, frozenset())

    def _get_routing(self, target: str) -> Routing | None:
        return self._watches.by_name[target].routing

    def _get_weights(self, target: str) -> dict[str, int]:
        routing = self._get_routing(target)
        return routing.weights if routing else {}

    def _track_routes(self, targets: frozenset[str], *, earlier_version: str) -> None:
        if targets - self._routes.keys():
            self._has_earlier_split = earlier_version.endswith(_SPLIT_SUFFIX)
        self._routes = {
            target: self._routes.get(target) or ClientRoute(target, is_in_use=bool(earlier_version))
            for target in sorted(targets)
        }

    def _queue_route(self, target: str) -> None:
        self._unanswered[LISTENER_TYPE, target] = math.inf
        self._unsent[LISTENER_TYPE, ""] = None

    def _queue_endpoints(self, name: str) -> None:
        self._unanswered[ENDPOINTS_TYPE, name] = math.inf
        self._unsent[ENDPOINTS_TYPE, name] = None

    def _send_listeners(self) -> None:
        # After a restart, a default route would replace the split that the client still has, and a response
        # cannot omit a listener. Wait for the instances, unless the client has since added a target.
        if self._has_earlier_split and not all(map(self._get_routing, self._routes)):
            return
        listeners = [route.advance_to(self._get_weights(target)) for target, route in self._routes.items()]
        has_split = any(map(self._get_weights, self._routes))
        self._send(LISTENER_TYPE, listeners, suffix=_SPLIT_SUFFIX if has_split else "")
        for target, route in self._routes.items():
            if route.standby or (LISTENER_TYPE, target) in self._unanswered:
                self._unanswered[LISTENER_TYPE, target] = self._nonce

    def _send(self, type_url: str, resources: list[bytes], *, name: str = "", suffix: str = "") -> None:
        del self._unsent[type_url, name]
        self._nonce += 1
        self._call.send_message(
            messages.encode_response(type_url, resources, nonce=self._nonce, suffix=suffix)
        )

    def _subscribe(self, type_url: str, names: frozenset[str]) -> None:
        before, self._names[type_url] = self._names.get(type_url, frozenset()), names
        if type_url == CLUSTER_TYPE:
            return
        for name in before - names:
            self._unanswered.pop((type_url, name), None)
        self._watch_targets()
        if type_url == ENDPOINTS_TYPE:
            for name in before - names:
                self._unsent.pop((type_url, name), None)
            for name in sorted(names - before):
                if self._get_routing(find_target(name)) is not None:
                    self._queue_endpoints(name)
        for target in self._clusters.keys() & map(find_target, before - names):
            self._watches.release_ack(self._watches.by_name[target].service)

    def _watch_targets(self) -> None:
        clusters: dict[str, list[str]] = {target: [] for target in self._routes}
        for name in sorted(self._names.get(ENDPOINTS_TYPE, ())):
            clusters.setdefault(find_target(name), []).append(name)
        before = set(self._clusters)
        self._clusters |= clusters
        for target in before - clusters.keys():
            self._watches.remove_stream(target, self)
            del self._clusters[target]
        for target in sorted(clusters.keys() - before):
            self._watches.add_stream(target, self)

    def _record_answers(self, *, rejected: bool) -> None:
        # A client that receives several responses in quick succession may answer only the last one.
        answered = [key for key, sent in self._unanswered.items() if sent <= self._answered.get(key[0], 0)]
        for name in [name for type_url, name in answered if type_url == ENDPOINTS_TYPE]:
            del self._unanswered[ENDPOINTS_TYPE, name]
            self._watches.release_ack(self._watches.by_name[find_target(name)].service)
        for target in [name for type_url, name in answered if type_url == LISTENER_TYPE]:
            # A client applies no further update until it has the endpoints of every cluster in a new route.
            is_loaded = all(
                name in self._clusters[target] and (ENDPOINTS_TYPE, name) not in self._unanswered
                for name in self._get_weights(target)
            )
            if is_loaded and self._routes[target].standby and not rejected:
                self._routes[target].mark_standby_as_loaded()
                self._queue_route(target)
            elif is_loaded or rejected:
                del self._unanswered[LISTENER_TYPE, target]
                self._watches.release_ack(self._watches.by_name[target].service)
        if not self._unanswered:
            self.is_stalled = False

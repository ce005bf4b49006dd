"""Authenticates, handles, counts, and audits the requests of Nacos gRPC clients.

Health checks and acknowledgments carry no token, so an idle client never presents its renewed one. When the
last token that it presented expires, the server terminates the stream. The client then reconnects, and
repeats its subscriptions with its current token.

Some clients never renew their token, so they could not register again. A connection that has registered an
instance therefore stays open until its credentials are revoked. New requests still need a valid token,
except to deregister such an instance.
"""

from collections.abc import Awaitable, Callable, Mapping
from itertools import product
from typing import Final

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook_common.nacos import messages
from rollbook_common.nacos.messages import ErrorCode
from rollbook_common.nacos.payload import Payload
from rollbook_registry.api.json_size import MAX_UNCHECKED_BYTES
from rollbook_registry.api.nacos.audit_events import audit_grpc_request, track_grpc_request
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.grpc.client_state import GrpcPeer, NacosConnection
from rollbook_registry.api.nacos.grpc.config_handlers import ConfigRequestHandlers
from rollbook_registry.api.nacos.grpc.decoding import decode_large_body, decode_request_body
from rollbook_registry.api.nacos.grpc.errors import make_error_response
from rollbook_registry.api.nacos.grpc.instance_handlers import NamingRequestHandlers, is_own_deregistration
from rollbook_registry.api.nacos.grpc.rejections import Rejections
from rollbook_registry.api.nacos.grpc.stream import NacosStream
from rollbook_registry.api.nacos.relayed_pods import RelayedPod
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, CURRENT_IDENTITY, ClientIdentity, Role
from rollbook_registry.auth.core.role_records import READ, WRITE
from rollbook_registry.auth.revocation import AccessEnd, Revocations
from rollbook_registry.configs.config_center import make_configs_disabled_error
from rollbook_registry.runtime.metrics import StaticCounter

log = structlog.get_logger("rollbook.nacos")

OTHER_REQUEST_TYPE: Final = "other"

REQUEST_RESULTS: Final = ("ok", "refused", "failed")


class RequestDispatcher:
    """Runs the handler of each request, and keeps watching the credentials that the request presented.

    Args:
        identify: Authenticates a request from its headers and the client's address.

    Attributes:
        handlers: Maps the Java class name of each request to its message type and handler.
    """

    def __init__(
        self,
        context: NacosContext,
        rejections: Rejections,
        *,
        identify: Callable[[Mapping[str, str], str], ClientIdentity | Awaitable[ClientIdentity]],
        revocations: Revocations,
    ) -> None:
        self._context = context
        self._rejections = rejections
        self._identify = identify
        self._revocations = revocations
        self._access = context.service_access
        self.handlers = NamingRequestHandlers(context).handlers
        if context.configs.enabled:
            settings = context.settings
            self.handlers |= ConfigRequestHandlers(
                context.configs,
                rejections,
                max_subscriptions=settings.max_subscriptions,
                max_patterns=settings.max_patterns,
            ).handlers
        self._request_counter = StaticCounter(
            "rollbook_nacos_requests",
            "Number of requests from Nacos gRPC clients, by type and result",
            ("type", "result"),
            product((*self.handlers, OTHER_REQUEST_TYPE), REQUEST_RESULTS),
        )
        context.metrics.registry.register(self._request_counter)

    async def dispatch_request(
        self, request: Payload, stream: NacosStream, connection: NacosConnection
    ) -> messages.NacosResponse | bytes:
        """Return the response. It is already encoded if the handler shares it between clients."""
        found = self.handlers.get(request.type)
        if found is None:
            return self._reject_unknown_request(request.type, connection.peer)
        request_type, handler = found
        request_id, body, identity, ip = None, None, ANONYMOUS_CLIENT, connection.peer.ip
        pod, tracked = connection.peer.pod, track_grpc_request(request.type)
        try:
            if len(request.body) <= MAX_UNCHECKED_BYTES:
                # Decode a small request first, so that a login error can include the request ID.
                body = decode_request_body(request, request_type)
                request_id = body.request_id
            known = _find_known_identity(stream, connection, body) or self._identify(request.headers, ip)
            identity = known if isinstance(known, ClientIdentity) else await known
            if body is None:
                body = await decode_large_body(request, request_type)
                request_id = body.request_id
            body = _apply_pod_namespace(body, pod)
            if connection.is_closed:
                return self._rejections.reject_request(
                    "not_set_up", ErrorCode.UNREGISTERED, "Connection is unregistered."
                )
            if identity is not stream.identity:
                self._watch_credentials(stream, identity)
            CURRENT_IDENTITY.set(stream.acting_identity)
            if tracked is None:
                response = await handler(connection, identity, body)
            else:
                with tracked:
                    response = await handler(connection, identity, body)
        except Problem as problem:
            audit_grpc_request(
                request.type, body, tracked, identity=identity, address=ip, status=problem.status
            )
            self._request_counter.counts[request.type, "refused"] += 1
            self._rejections.count_refusal(problem.code)
            self._rejections.record_peer_rejection(problem, connection.peer)
            rejection = make_error_response(problem, request_id, request.type, connection.peer.user_agent)
            if connection.peer.kind.is_bridge:
                rejection.problem = problem.details()
            return rejection
        except Exception:
            audit_grpc_request(request.type, body, tracked, identity=identity, address=ip, status=500)
            self._request_counter.counts[request.type, "failed"] += 1
            log.exception("nacos_request_failed", type=request.type)
            return self._rejections.reject_request(
                "internal", ErrorCode.FAILED, "internal error; see the registry log for details"
            )
        audit_grpc_request(request.type, body, tracked, identity=identity, address=ip)
        self._request_counter.counts[request.type, "ok"] += 1
        return _echo_request_id(response, request_id) if request_id else response

    def _reject_unknown_request(self, request_type: str, peer: GrpcPeer) -> messages.ErrorResponse:
        if request_type.startswith("Lock") or "Mcp" in request_type:
            text = "distributed locks and the MCP registry are not supported by Rollbook"
            return self._rejections.reject_request("no_handler", ErrorCode.NO_HANDLER, text)
        self._request_counter.counts[OTHER_REQUEST_TYPE, "refused"] += 1
        text = "RequestHandler Not Found"
        if request_type.startswith("Config") and not self._context.configs.enabled:
            disabled = make_configs_disabled_error()
            self._rejections.record_peer_rejection(disabled, peer)
            text = disabled.detail
        return self._rejections.reject_request("no_handler", ErrorCode.NO_HANDLER, text)

    def _watch_credentials(self, stream: NacosStream, identity: ClientIdentity) -> None:
        stream.identity = stream.acting_identity = identity
        if identity.role is Role.NACOS_ANONYMOUS:
            stream.acting_identity = identity._replace(name=stream.ip)
        self._replace_watch(stream, identity)

    def _replace_watch(self, stream: NacosStream, identity: ClientIdentity) -> None:
        # Watch one token per user and set of roles. A new token replaces an earlier one only if both grant
        # the same permissions.
        user = identity.role, identity.name, identity.provider_roles
        self._revocations.cancel(stream.watches.get(user))
        stream.watches[user] = self._revocations.watch(
            identity,
            lambda reason: self._end_access(stream, identity, reason),
            apply_roles=(lambda: self._apply_roles(stream)) if self._access.is_enforced else None,
        )

    def _end_access(self, stream: NacosStream, identity: ClientIdentity, reason: AccessEnd) -> None:
        if reason is AccessEnd.EXPIRED and stream.connection and stream.connection.published_entries:
            self._replace_watch(stream, identity._replace(expires=0.0))
            return
        stream.terminate_stream(reason.value)
        # Unless access was revoked, keep the client's instances while it logs in and registers again. The
        # Python client takes up to 30 seconds to do so.
        stream.reset_requested = reason is not AccessEnd.REVOKED
        if reason is not AccessEnd.EXPIRED and stream.connection is not None:
            log.info("nacos_access_revoked", connection=stream.connection.id, reason=reason.value)
            self._apply_roles(stream)

    def _apply_roles(self, stream: NacosStream) -> None:
        connection = stream.connection
        if connection is None or not self._access.is_enforced:
            return
        users = [watch.identity for watch in stream.watches.values() if watch is not None]

        def can_access(key: ServiceKey, access: str) -> bool:
            return any(self._access.can_access(user, key, access) for user in users)

        connection.restrict_services(lambda key: can_access(key, WRITE))
        # The client receives no error when it loses an instance or a subscription, so report the loss.
        denied = [key for key in connection.published_entries if not can_access(key, WRITE)]
        for subscriber in connection.list_subscribers():
            wanted = (*subscriber.subscriptions, *(subscriber.denied_names or ()))
            denied += [key for key in wanted if not can_access(key, READ)]
        if users and denied:
            detail = f"the client's roles no longer cover {denied[0]} (--service-roles)"
            problem = Problem("forbidden", detail, setting="--service-roles")
            self._rejections.record_peer_rejection(problem, connection.peer)


def _find_known_identity(
    stream: NacosStream, connection: NacosConnection, body: messages.NacosRequest | None
) -> ClientIdentity | None:
    """Return the identity for a request that needs no valid token."""
    if (pod := connection.peer.pod) and pod.identity:
        return pod.identity
    return stream.identity if stream.may_be_locked_out and is_own_deregistration(connection, body) else None


def _apply_pod_namespace(body: messages.NacosRequest, pod: RelayedPod | None) -> messages.NacosRequest:
    """Resolve a relayed request's namespace. The handlers of listeners and watches do this themselves."""
    if pod is None:
        return body
    if isinstance(body, messages.NamingRequest):
        return msgspec.structs.replace(body, namespace=pod.resolve_service_namespace(body.namespace or ""))
    if isinstance(body, messages.ConfigRequest):
        return msgspec.structs.replace(body, tenant=pod.resolve_namespace(body.tenant or ""))
    return body


def _echo_request_id(
    response: messages.NacosResponse | bytes, request_id: str
) -> messages.NacosResponse | bytes:
    if not isinstance(response, bytes):  # Handlers encode only the responses that need no ID.
        response.request_id = request_id
    return response

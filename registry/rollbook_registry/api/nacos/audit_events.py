"""Names the actions and the objects of Nacos HTTP and gRPC requests for the audit trail."""

import contextlib
import re
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_CLUSTER, format_url_host
from rollbook_registry.api.nacos.service_names import parse_service_key
from rollbook_registry.api.serving.auditing import ROUTINE_ACTIONS, format_target
from rollbook_registry.auth.audit import MAX_TEXT_LENGTH, AuditedRequest
from rollbook_registry.auth.core.identity import ClientIdentity

_OK: Final = HTTPStatus.OK.value

_VERSION_PREFIX: Final = re.compile(r" /v\d(?:/admin)?")

RELOAD_CALL: Final = "GET /v2/core/loader/reloadCurrent"
"""The only call that changes something although its method is GET."""

HTTP_ACTIONS: Final = {
    "POST /ns/instance": "instance.register",
    "POST /client/ns/instance": "instance.register",
    "DELETE /ns/instance": "instance.remove",
    "DELETE /client/ns/instance": "instance.remove",
    "PUT /ns/instance": "instance.override",
    "PATCH /ns/instance": "instance.override",
    "PUT /ns/instance/partial": "instance.override",
    "PUT /ns/instance/metadata/batch": "instance.override",
    "DELETE /ns/instance/metadata/batch": "instance.override",
    "PUT /ns/instance/beat": "",
    "PUT /ns/health": "instance.update",
    "PUT /ns/health/instance": "instance.update",
    "POST /ns/service": "service.write",
    "PUT /ns/service": "service.write",
    "PUT /ns/cluster": "service.write",
    "DELETE /ns/service": "service.delete",
    "PUT /ns/operator/switches": "switch.write",
    "PUT /ns/ops/switches": "switch.write",
    "GET /core/loader/reloadCurrent": "client.reconnect",
    **{
        f"{method} {path}": "namespace.delete" if method == "DELETE" else "namespace.write"
        for method in ("POST", "PUT", "DELETE")
        for path in (
            "/console/namespaces",
            "/console/namespace",
            "/core/namespace",
            "/console/core/namespace",
        )
    },
    # Logins are audited where the password is checked.
    "POST /auth/login": "",
    "POST /auth/users/login": "",
    "POST /auth/user/login": "",
    "POST /auth/users/admin": "user.write",
    "POST /auth/user/admin": "user.write",
    **{
        f"{method} {path}": "user.delete" if method == "DELETE" else "user.write"
        for method in ("POST", "PUT", "DELETE")
        for path in ("/auth/users", "/auth/user")
    },
    **{
        f"{method} /auth/{noun}": "role.write"
        for method in ("POST", "DELETE")
        for noun in ("roles", "role", "permissions", "permission")
    },
    "POST /cs/configs": "config.publish",
    "POST /cs/config": "config.publish",
    "POST /console/cs/config": "config.publish",
    "DELETE /console/cs/config": "config.delete",
    "PUT /cs/config/metadata": "config.publish",
    "DELETE /cs/configs": "config.delete",
    "DELETE /cs/config": "config.delete",
    "DELETE /cs/config/beta": "config.delete",
    "POST /cs/config/import": "config.batch",
    "POST /console/cs/config/import": "config.batch",
    "POST /cs/config/clone": "config.batch",
    "DELETE /cs/config/batch": "config.batch",
    "POST /cs/configs/listener": "",
}
"""The action of each write call in any API version. It is empty if the call is never audited."""

GRPC_ACTIONS: Final = {
    "InstanceRequest": "instance.register",
    "BatchInstanceRequest": "instance.register",
    "PersistentInstanceRequest": "instance.register",
    "ConfigPublishRequest": "config.publish",
    "ConfigRemoveRequest": "config.delete",
}
"""The audit action for each type of write request."""

_ADMINISTRATIVE_REQUESTS: Final = GRPC_ACTIONS.keys() - {"InstanceRequest", "BatchInstanceRequest"}
"""The request types that are always audited.

The excluded types affect only the connection's own instances, so they are audited only when denied.
"""

_BATCH_SELECTORS: Final = {"POST /cs/configs": ("import", "clone"), "DELETE /cs/configs": ("delType",)}

_NAME_PARAMETERS: Final = {"namespace": "namespaceId", "user": "username", "role": "role", "switch": "entry"}
_CONSOLE_NAMESPACE_PARAMETERS: Final = {
    "POST /console/namespaces": "customNamespaceId",
    "POST /console/core/namespace": "customNamespaceId",
    "PUT /console/namespaces": "namespace",
}


def describe_http_call(audited: AuditedRequest, line: str, parameters: Mapping[str, str]) -> None:
    """Set the action and the target for the call ``line``, which is a method and a path under ``/nacos``."""

    def get(*names: str) -> str:
        return next(filter(None, (parameters.get(name, "").strip() for name in names)), "")

    if line.startswith("GET ") and line != RELOAD_CALL:
        return
    line = _VERSION_PREFIX.sub(" ", line, count=1)
    action = _find_action(line, get)
    audited.api, audited.action, audited.is_routine = "nacos-http", action, action in ROUTINE_ACTIONS
    audited.target = _find_target(action, line, get)


def _find_action(line: str, get: Callable[..., str]) -> str:
    action = HTTP_ACTIONS.get(line, line)
    if any((get(name) or "false").lower() != "false" for name in _BATCH_SELECTORS.get(line, ())):
        return "config.batch"
    if action == "instance.override" and get("ip") and get("enabled", "enable").lower() == "false":
        return "instance.offline"
    if line == "POST /client/ns/instance" and get("heartBeat").lower() == "true":
        return ""
    if "/auth/role" in line and get("role") == "ROLE_ADMIN":
        return "user.write"
    return "role.delete" if line.startswith("DELETE /auth/role") and not get("username") else action


def _find_target(action: str, line: str, get: Callable[..., str]) -> str:
    kind = action.partition(".")[0]
    if kind in {"instance", "service"}:
        service = _format_service(get("serviceName"), get("groupName"), get("namespaceId"))
        key = _format_key(get("ip"), get("port"), get("clusterName", "cluster"))
        return service + key if kind == "instance" else service
    if action == "config.batch":
        return get("namespace", "tenant", "namespaceId")
    if kind == "config":
        return _format_config(get("dataId"), get("groupName", "group"), get("tenant", "namespaceId"))
    if line.endswith("/admin"):
        return "nacos"
    name = _CONSOLE_NAMESPACE_PARAMETERS.get(line) or _NAME_PARAMETERS.get(kind)
    return get(name) if name else ""


def track_grpc_request(request_type: str) -> AuditedRequest | None:
    """Return a context that collects what a request changes, or ``None`` if the request is routine.

    The context has no action yet, so nothing is logged until it is passed to `audit_grpc_request`.
    """
    return AuditedRequest(api="nacos-grpc", address="") if request_type in _ADMINISTRATIVE_REQUESTS else None


def audit_grpc_request(
    request_type: str,
    body: Any,
    tracked: AuditedRequest | None,
    *,
    identity: ClientIdentity,
    address: str,
    status: int = _OK,
) -> None:
    """Audit a finished request. ``body`` is ``None`` if the request was rejected before it was decoded."""
    is_routine = request_type not in _ADMINISTRATIVE_REQUESTS
    if is_routine and status == _OK:
        return
    action, target = GRPC_ACTIONS.get(request_type, ""), ""
    if action.startswith("config.") and body is not None:
        target = _format_config(body.data_id or "", body.group or "", body.tenant or "")
    elif action and body is not None:
        target = _format_service(body.service_name or "", body.group_name or "", body.namespace or "")
        if instance := getattr(body, "instance", None):
            target += _format_key(instance.ip or "", instance.port or 0, instance.cluster_name or "")
        if body.type == "deregisterInstance":
            action = "instance.remove"
    audited = tracked or AuditedRequest(api="nacos-grpc", address=address)
    audited.address, audited.identity = address, identity
    audited.action, audited.target = action, target
    audited.status, audited.is_routine = status, is_routine
    audited.log_event()


def _format_service(name: str, group: str, namespace: str) -> str:
    with contextlib.suppress(Problem):
        return str(parse_service_key(name, group, namespace))
    return _truncate(name)


def _format_key(ip: str, port: object, cluster: str) -> str:
    ip, cluster = _truncate(ip), _truncate(cluster)
    return f"/{format_url_host(ip)}:{port}:{cluster or DEFAULT_CLUSTER}" if ip else ""


def _format_config(data_id: str, group: str, tenant: str) -> str:
    data_id, group, tenant = map(_truncate, (data_id, group, tenant))
    return format_target({"dataId": data_id, "group": group, "namespace": tenant})


def _truncate(name: str) -> str:
    """Drop the part of a name that would not be logged. A rejected name can be several megabytes long."""
    return name[: MAX_TEXT_LENGTH + 1]

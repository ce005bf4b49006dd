"""The parts of an audit event that the native API, the Nacos API, and the console fill in the same way."""

import contextlib
from collections.abc import Awaitable, Mapping
from typing import Final

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey, parse_instance_key
from rollbook.model.identifiers import format_instance_key as format_key
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.auth.audit import AuditedRequest

ROUTINE_ACTIONS: Final = frozenset({"instance.register", "instance.remove"})
"""Actions that are not normally audited.

They are audited only if they are denied, write a durable record, or remove another client's instance.
"""


def format_target(names: Mapping[str, str]) -> str:
    """Name the object of an action, given parameters that are named as in the native API."""
    namespace, group = names.get("namespace") or DEFAULT_NAMESPACE, names.get("group") or DEFAULT_GROUP
    if "service" in names:
        service, key = ServiceKey(namespace, group, names["service"]), names.get("key")
        if not key:
            return str(service)
        with contextlib.suppress(Problem):
            key = format_key(**parse_instance_key(key)._asdict())
        return f"{service}/{key}"
    if "dataId" in names:
        return f"{namespace}/{group}/{names['dataId']}"
    return names.get("username") or names.get("name") or names.get("role") or names.get("namespace", "")


async def audit_reply(audited: AuditedRequest, pending: Awaitable[HttpReply]) -> HttpReply:
    """Audit a change on the fast path, which passes denied requests on to aiohttp."""
    with audited:
        reply = await pending
        audited.status = reply.status
        return reply

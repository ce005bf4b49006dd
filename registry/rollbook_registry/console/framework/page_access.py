"""Describes a viewer's access, so that a page or a stored result can be withdrawn when any of it is lost."""

import hashlib
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Final

from rollbook_registry.auth.core.identity import ANONYMOUS_ROLES, ClientIdentity
from rollbook_registry.console.framework.context import ConsoleContext

ACCESS_ATTRIBUTES: Final[ContextVar[Mapping[str, str]]] = ContextVar("access_attributes")
"""The attributes that tell ``console.js`` which access the current page depends on."""


def list_access(context: ConsoleContext, viewer: ClientIdentity) -> frozenset[str]:
    """Return digests of the viewer's account and permissions, or an empty set if access has been revoked."""
    if context.long_polls.revocations.is_revoked(viewer):
        return frozenset()
    facts = [] if viewer.role in ANONYMOUS_ROLES else [f"{viewer.role.value} {viewer.name}"]
    facts += [f"configs {grant}" for grant, _ in context.configs.access.list_grants(viewer)]
    facts += [f"services {grant}" for grant, _ in context.service_access.list_grants(viewer)]
    return frozenset(hashlib.sha256(fact.encode()).hexdigest()[:16] for fact in facts)

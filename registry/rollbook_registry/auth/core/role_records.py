"""Role records, which grant clients access to configurations and services.

A role lists subjects (users, service accounts, or the pods of a Kubernetes namespace) and grants (patterns
for what they can read or write). This module defines and validates the stored form. `auth.config_access`
evaluates roles.

In the stored form, every item of ``grants`` covers configurations, so grants that cover only services have
their own field. ``propose`` access is stored as ``read`` with a flag.
"""

import re
from typing import Any, Final, Literal, NamedTuple

import msgspec

from rollbook.errors import bad_size, bad_value
from rollbook.model.identifiers import (
    DATA_ID_REGEX,
    DEFAULT_NAMESPACE,
    MAX_DATA_ID_LENGTH,
    MAX_GROUP_LENGTH,
    MAX_NAME_LENGTH,
    MAX_NAMESPACE_LENGTH,
    NAMESPACE_REGEX,
    SERVICE_REGEX,
)
from rollbook.model.limits import check_length
from rollbook.patterns import WILDCARD
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.user_records import MAX_USERNAME_LENGTH, USERNAME_PATTERN, check_username
from rollbook_registry.storage.core.record_kind import RecordKind

READ: Final = "read"
PROPOSE: Final = "propose"
WRITE: Final = "write"
WRITE_ONLY: Final = "write-only"

MAX_ROLES: Final = 1000
MAX_SUBJECTS: Final = 1000
"""Maximum number of users, service accounts, or Kubernetes namespaces in a role. Each has its own limit."""
MAX_GRANTS: Final = 200
"""Maximum number of grants in a role. Service grants have their own limit."""

MAX_ROLE_LENGTH: Final = MAX_USERNAME_LENGTH
ROLE_PATTERN: Final = USERNAME_PATTERN

_KUBERNETES_NAME: Final = r"[a-z0-9](?:[a-z0-9.-]{0,251}[a-z0-9])?"
SERVICE_ACCOUNT_PATTERN: Final = rf"{_KUBERNETES_NAME}/{_KUBERNETES_NAME}"
_SERVICE_ACCOUNT: Final = re.compile(SERVICE_ACCOUNT_PATTERN)
KUBERNETES_NAMESPACE_PATTERN: Final = r"[a-z0-9*-]{1,63}"
_KUBERNETES_NAMESPACE: Final = re.compile(KUBERNETES_NAMESPACE_PATTERN)


def _make_name_pattern(regex: str) -> str:
    """Extend the regular expression for a name so that it also accepts the ``*`` wildcard."""
    return regex.replace("[", r"[*", 1)


NAMESPACE_PATTERN: Final = rf"(?:{_make_name_pattern(NAMESPACE_REGEX)}|\.)"
DATA_ID_PATTERN: Final = _make_name_pattern(DATA_ID_REGEX)
GROUP_PATTERN: Final = DATA_ID_PATTERN

_GRANT_FIELDS: Final = {
    "namespace": (re.compile(NAMESPACE_PATTERN), MAX_NAMESPACE_LENGTH),
    "group": (re.compile(GROUP_PATTERN), MAX_GROUP_LENGTH),
    "data_id": (re.compile(DATA_ID_PATTERN), MAX_DATA_ID_LENGTH),
    "service": (re.compile(SERVICE_REGEX), MAX_NAME_LENGTH),
}


class Grant(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Access to the configurations that match a pattern. In each name, ``*`` is a wildcard.

    Attributes:
        access: The access level. ``write`` includes read access, while ``write-only`` does not.
        namespace: The Rollbook namespace. ``.`` stands for the Rollbook namespace that has the same name as
            the pod's Kubernetes namespace.
        services: Whether the grant also covers the services that match the same patterns.
        resource: The resource that was given to the Nacos API, if it differs from the usual spelling.
        propose: Whether a ``read`` grant also allows proposing changes. It never applies to services.
    """

    access: Literal["read", "write", "write-only"]
    namespace: str = DEFAULT_NAMESPACE
    group: str = WILDCARD
    data_id: str = WILDCARD
    services: bool = False
    resource: str = ""
    propose: bool = False

    @property
    def level(self) -> Literal["read", "propose", "write", "write-only"]:
        """The access level as users see it."""
        return PROPOSE if self.propose and self.access == READ else self.access

    def allows(self, access: str) -> bool:
        """Return whether the grant permits ``access``, which is `READ`, `PROPOSE`, or `WRITE`."""
        if access == PROPOSE:
            return self.level != READ
        return self.access in {access, WRITE if access == READ else WRITE_ONLY}


def encode_access(level: str) -> dict[str, Any]:
    """Return the fields of a `Grant` that store an access level."""
    return {"access": READ, "propose": True} if level == PROPOSE else {"access": level}


class ServiceGrant(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Access to the services that match a pattern. The fields have the same meaning as in `Grant`."""

    access: Literal["read", "write", "write-only"]
    namespace: str = DEFAULT_NAMESPACE
    group: str = WILDCARD
    service: str = WILDCARD
    resource: str = ""


class RoleRecord(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """A role, which gives a set of clients access to configurations and services.

    Attributes:
        service_accounts: The service accounts that have the role, as ``namespace/name``.
        kubernetes_namespaces: The Kubernetes namespaces whose pods have the role. ``*`` is a wildcard.
        anonymous: Whether all clients have the role, including unauthenticated clients.
    """

    description: str = ""
    users: tuple[str, ...] = ()
    service_accounts: tuple[str, ...] = ()
    kubernetes_namespaces: tuple[str, ...] = ()
    anonymous: bool = False
    grants: tuple[Grant, ...] = ()
    service_grants: tuple[ServiceGrant, ...] = ()


BUILT_IN_ROLES: Final = {
    "viewer": RoleRecord(grants=(Grant(access=READ, namespace=WILDCARD, services=True),)),
    "editor": RoleRecord(grants=(Grant(access=WRITE, namespace=WILDCARD, services=True),)),
}
"""Roles that can be assigned without defining them.

Assigning one stores it as an ordinary role with these grants. Names alone never grant anything, so a role
that an administrator has defined under the same name keeps its meaning.
"""


def is_built_in(name: str, role: RoleRecord | None) -> bool:
    """Return whether a name refers to a built-in role, given the stored role of that name."""
    built_in = BUILT_IN_ROLES.get(name)
    return built_in is not None and (
        role is None or (role.grants == built_in.grants and not role.service_grants)
    )


def strip_resource[AnyGrant: Grant | ServiceGrant](grant: AnyGrant) -> AnyGrant:
    return msgspec.structs.replace(grant, resource="")


class RoleChange(NamedTuple):
    name: str
    role: RoleRecord | None


def check_role_name(value: str, field: str = "role") -> str:
    return check_username(value, field)


def check_service_account(value: str, field: str) -> str:
    if not _SERVICE_ACCOUNT.fullmatch(value):
        raise bad_value(
            field, value, Phrase("a service account in the form NAMESPACE/NAME, such as shop/orders")
        )
    return value


def check_grant[AnyGrant: Grant | ServiceGrant](grant: AnyGrant, prefix: str = "") -> AnyGrant:
    for name, (pattern, max_length) in _GRANT_FIELDS.items():
        value = getattr(grant, name, WILDCARD)
        if len(value) > max_length or not pattern.fullmatch(value):
            raise bad_value(
                f"{prefix}{name}",
                value,
                Phrase(
                    "a name of at most %(limit)s characters, optionally with '*' as a wildcard",
                    limit=max_length,
                ),
            )
    return grant


def check_role(role: RoleRecord) -> RoleRecord:
    """Reject subjects and grants that could never match anything."""
    for n, user in enumerate(role.users):
        check_username(user, f"users[{n}]")
    for n, account in enumerate(role.service_accounts):
        check_service_account(account, f"service_accounts[{n}]")
    for n, namespace in enumerate(role.kubernetes_namespaces):
        if not _KUBERNETES_NAMESPACE.fullmatch(namespace):
            raise bad_value(
                f"kubernetes_namespaces[{n}]",
                namespace,
                Phrase("a Kubernetes namespace or pattern, such as shop, shop-*, or *"),
            )
    for n, grant in enumerate(role.grants):
        check_grant(grant, f"grants[{n}].")
    for n, service_grant in enumerate(role.service_grants):
        check_grant(service_grant, f"service_grants[{n}].")
    return role


def check_role_limits(role: RoleRecord) -> None:
    limits = {
        "users": MAX_SUBJECTS,
        "service_accounts": MAX_SUBJECTS,
        "kubernetes_namespaces": MAX_SUBJECTS,
        "grants": MAX_GRANTS,
        "service_grants": MAX_GRANTS,
    }
    for field, limit in limits.items():
        count = len(getattr(role, field))
        if count > limit:
            raise bad_size(
                field,
                Phrase("%(count)s items", count=count),
                Phrase("a list of at most %(limit)s items", limit=limit),
            )
    check_length(role.description, "description")


ROLES: Final = RecordKind(
    name="role",
    key_format="NAME",
    change=RoleChange,
    model=RoleRecord,
    format_key=str,
    parse_key=lambda parts: check_role_name(parts[0]),
    check_stored=lambda _, role: check_role(role),
    check_limits=check_role_limits,
)

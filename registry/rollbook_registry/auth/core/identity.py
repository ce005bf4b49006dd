"""Client identities, as established by a service account token or a login."""

from collections.abc import Iterable
from contextvars import ContextVar
from enum import Enum
from typing import Any, Final, NamedTuple

from rollbook.model.identifiers import unmap_ipv4
from rollbook_registry.auth.core.user_records import SigningKey
from rollbook_registry.naming.reports.record_creators import (
    ADMINISTRATOR_CREATOR,
    ANONYMOUS_CREATOR,
    OPERATOR_CREATOR,
)

CLOCK_LEEWAY: Final = 10.0
"""Tolerated clock skew between the registry and the Kubernetes API server, in seconds."""

EXTERNAL_PREFIX: Final = "sso:"
"""The name prefix of external identities. Usernames and service accounts cannot contain a colon."""

MAX_EXTERNAL_NAME_LENGTH: Final = 255
"""The maximum length of an external identity's name, without the prefix."""


class Role(Enum):
    """The type of a client. :mod:`.permissions` defines what each type is allowed to do."""

    ANONYMOUS = "anonymous"  # no credentials; read-only
    NACOS_ANONYMOUS = "open"  # a Nacos client, when --nacos-auth is false
    UNRESTRICTED = "local"  # any client when --auth is none, and the registry itself
    ACCOUNT = "account"  # a service account token not bound to a pod; can read and subscribe
    POD = "pod"
    USER = "user"  # a logged-in user; can change instances that do not belong to a pod
    ADMINISTRATOR = "administrator"
    OPERATOR = "operator"
    BRIDGE = "bridge"  # copies instances and configurations from and to another registry

    # Enum.__hash__ is written in Python, which is too slow for the role lookups on every request.
    __hash__ = object.__hash__


ANONYMOUS_ROLES: Final = frozenset({Role.ANONYMOUS, Role.NACOS_ANONYMOUS, Role.UNRESTRICTED})
"""The roles of clients that have not authenticated."""


class Login(NamedTuple):
    """The facts that an identity depends on. When one of them changes, the identity is revoked.

    Attributes:
        series: The series of a local user's password, or of the single sign-on settings.
        session: The ID of the console session, if there is one.
        key: The key that signed the login token, if there is one.
    """

    series: str = ""
    session: str = ""
    key: SigningKey | None = None


class ClientIdentity(NamedTuple):
    """The identity of a client.

    Attributes:
        name: The username, or the service account followed by the pod name. It appears in logs.
        expires: The Unix time at which the credential expires, or 0 if it never does.
        provider_roles: The names of the roles that the identity provider gave to an external identity.
        runs_dubbo: Whether this is a relayed Dubbo application, which can publish Dubbo's metadata.
    """

    role: Role
    name: str
    pod_uid: str = ""
    expires: float = 0.0
    login: Login = Login()
    provider_roles: tuple[str, ...] = ()
    runs_dubbo: bool = False

    @property
    def is_external(self) -> bool:
        """Whether the client logged in through an identity provider."""
        return self.name.startswith(EXTERNAL_PREFIX)

    @property
    def is_local_user(self) -> bool:
        """Whether the client is a user with a password, rather than an external or Kubernetes identity."""
        return self.role in {Role.USER, Role.ADMINISTRATOR} and "/" not in self.name and not self.is_external

    @property
    def subject(self) -> str:
        """The name under which logouts are recorded. All pods of a service account share it."""
        return self.service_account or self.name

    @property
    def application_pod(self) -> str:
        """The UID of the client's pod, unless it is the pod of the operator or the bridge."""
        return "" if self.role in {Role.OPERATOR, Role.BRIDGE} else self.pod_uid

    @property
    def kubernetes_namespace(self) -> str:
        return self.name.partition("/")[0] if self.role is Role.POD else ""

    @property
    def pod_name(self) -> str:
        return self.name.partition(" ")[2].strip("()") if self.role is Role.POD else ""

    @property
    def service_account(self) -> str:
        """The service account as ``namespace/name``, or empty unless the role is `POD` or `ACCOUNT`."""
        return self.name.partition(" ")[0] if self.role in {Role.POD, Role.ACCOUNT} else ""


class PrivilegedAccounts(NamedTuple):
    """The service accounts of the operator, the administrators, and the bridge, as ``namespace/name``."""

    operator: str = ""
    administrators: frozenset[str] = frozenset()
    bridge: str = ""

    def find_role(self, account: str) -> Role | None:
        if account == self.operator:
            return Role.OPERATOR
        if account in self.administrators:
            return Role.ADMINISTRATOR
        return Role.BRIDGE if account == self.bridge else None


ANONYMOUS_CLIENT: Final = ClientIdentity(Role.ANONYMOUS, "anonymous")
UNRESTRICTED_CLIENT: Final = ClientIdentity(Role.UNRESTRICTED, "local")
ANONYMOUS_NACOS_CLIENT: Final = ClientIdentity(Role.NACOS_ANONYMOUS, "an anonymous Nacos client")
REFUSED_NACOS_CLIENT: Final = ClientIdentity(Role.NACOS_ANONYMOUS, "a Nacos client without a valid login")
"""The identity of a Nacos client whose login was rejected. It is denied even anonymous access."""

CURRENT_IDENTITY: Final = ContextVar("caller", default=UNRESTRICTED_CLIENT)
"""The identity behind the current task's request. An anonymous client's name is its IP address."""

_CREATOR_PREFIXES: Final = {
    Role.NACOS_ANONYMOUS: ANONYMOUS_CREATOR,
    Role.USER: "user",
    Role.ADMINISTRATOR: ADMINISTRATOR_CREATOR,
    Role.OPERATOR: OPERATOR_CREATOR,
    Role.BRIDGE: "bridge",
}


def format_record_creator(identity: ClientIdentity) -> str:
    role = _CREATOR_PREFIXES.get(identity.role)
    return "" if role is None else f"{role}:{unmap_ipv4(identity.name)}"


def format_author(author: str) -> str:
    """Return the name in a stored author such as ``user:rita``, as the audit trail and events show it."""
    role, _, name = author.partition(":")
    return (
        name if name and role in {*_CREATOR_PREFIXES.values(), Role.POD.value, Role.ACCOUNT.value} else author
    )


def make_user_identity(name: str, *, admin: bool, expires: float = 0.0) -> ClientIdentity:
    return ClientIdentity(Role.ADMINISTRATOR if admin else Role.USER, name, "", expires)


def make_external_identity(name: str, *, admin: bool, roles: Iterable[str]) -> ClientIdentity:
    """Return the identity of a user who was authenticated by an identity provider."""
    identity = make_user_identity(EXTERNAL_PREFIX + name, admin=admin)
    return identity._replace(provider_roles=tuple(sorted(set(roles))))


def make_identity_from_claims(claims: dict[str, Any], accounts: PrivilegedAccounts) -> ClientIdentity:
    kubernetes = claims.get("kubernetes.io", {})
    account = f"{kubernetes.get('namespace', '')}/{kubernetes.get('serviceaccount', {}).get('name', '')}"
    pod = kubernetes.get("pod", {})
    return _make_service_account_identity(
        account, pod.get("name", ""), pod.get("uid", ""), claims.get("exp", 0), accounts
    )


def make_identity_from_token_review(
    status: dict[str, Any], *, expires: float, accounts: PrivilegedAccounts
) -> ClientIdentity:
    user = status.get("user", {})
    extra = user.get("extra") or {}
    account = "/".join(user.get("username", "").removeprefix("system:serviceaccount:").split(":", 1))
    name = (extra.get("authentication.kubernetes.io/pod-name") or [""])[0]
    uid = (extra.get("authentication.kubernetes.io/pod-uid") or [""])[0]
    return _make_service_account_identity(account, name, uid, expires, accounts)


def _make_service_account_identity(
    account: str, pod: str, uid: str, expires: float, accounts: PrivilegedAccounts
) -> ClientIdentity:
    if role := accounts.find_role(account):
        return ClientIdentity(role, account, uid, expires)
    if uid:
        return ClientIdentity(Role.POD, f"{account} ({pod})", uid, expires)
    return ClientIdentity(Role.ACCOUNT, account, "", expires)

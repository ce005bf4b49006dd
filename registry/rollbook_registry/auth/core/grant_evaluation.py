"""Evaluates the grants of roles. Access to configurations and access to services both build on this module.

Permissions are checked for every notification and every search result. The grants of each identity are
therefore compiled once, and cached until a role or user changes.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import Problem
from rollbook.patterns import WILDCARD, compile_wildcards, matches_wildcards
from rollbook.phrases import Phrase
from rollbook_common.kubernetes.namespace_registration_rules import SAME_NAMESPACE
from rollbook_registry.auth.core import role_records
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.auth.core.role_records import READ, WRITE, Grant, RoleChange
from rollbook_registry.auth.core.settings import AuthSettings
from rollbook_registry.auth.core.user_records import UserChange
from rollbook_registry.storage.core.record_kind import RecordChange

POD_DEFAULTS_ROLE: Final = "pods"
"""The name of the role that replaces the default read access of pods.

It replaces their default access to services only if at least one of its grants covers services.
"""

MAX_CACHED_IDENTITIES: Final = 10_000
MAX_CACHED_GROUPS: Final = 20_000
"""Cache limit for all identities together, because group names are client-controlled."""

EVERYTHING: Final = Grant(access=role_records.WRITE, namespace=WILDCARD)


_ROLE_SOURCE: Final = "role "


class MissingGrant(Problem):
    """A denial that a role could resolve by granting ``access`` to the configuration or service ``key``.

    Attributes:
        is_outside_namespaces: Whether the client is a pod that would have this access by default if a
            ``--kubernetes-namespaces`` rule covered the Rollbook namespace.
    """

    access: str
    key: tuple[str, str, str] | None
    is_outside_namespaces: bool = False


class EffectiveGrant(NamedTuple):
    """A grant that applies to an identity, and the role or default that it comes from."""

    grant: Grant
    source: str


def describe_grant_source(source: str) -> Phrase:
    """Return the phrase for a source, which the API reports as a role, a flag, or a fixed rule."""
    name = source.removeprefix(_ROLE_SOURCE)
    return Phrase(source) if name == source else Phrase("role %(name)s", name=name)


class _Names(NamedTuple):
    """A set of name patterns, split by type so that thousands of names can be matched quickly."""

    exact: frozenset[str]
    prefixes: tuple[str, ...]
    patterns: tuple[Callable[[str], bool], ...]

    @classmethod
    def from_patterns(cls, patterns: Iterable[str]) -> _Names:
        wild = {pattern for pattern in patterns if WILDCARD in pattern}
        prefixes = {pattern for pattern in wild if pattern.index(WILDCARD) == len(pattern) - 1}
        return cls(
            frozenset(patterns) - wild,
            tuple(pattern.removesuffix(WILDCARD) for pattern in prefixes),
            tuple(map(compile_wildcards, wild - prefixes)),
        )

    def match(self, name: str) -> bool:
        return (
            name.startswith(self.prefixes)
            or name in self.exact
            or (bool(self.patterns) and any(matches(name) for matches in self.patterns))
        )


class _Scope(NamedTuple):
    """The data IDs that are granted under one namespace pattern and group pattern."""

    matches_namespace: Callable[[str], bool]
    matches_group: Callable[[str], bool]
    names: _Names


class _Scopes:
    """The grants for one kind of access. Exact namespaces and groups are looked up instead of compared."""

    __slots__ = ("_by_name",)

    def __init__(self, grants: Iterable[Grant]) -> None:
        data_ids: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
        for grant in grants:
            data_ids[grant.namespace, grant.group].add(grant.data_id)
        self._by_name: dict[tuple[str, str], list[_Scope]] = {}
        for (namespace, group), names in data_ids.items():
            scope = _Scope(
                compile_wildcards(namespace), compile_wildcards(group), _Names.from_patterns(names)
            )
            key = WILDCARD if WILDCARD in namespace else namespace, WILDCARD if WILDCARD in group else group
            self._by_name.setdefault(key, []).append(scope)

    def find_names(self, namespace: str, group: str) -> list[_Names]:
        return [
            names
            for key in ((namespace, group), (namespace, WILDCARD), (WILDCARD, group), (WILDCARD, WILDCARD))
            for matches_namespace, matches_group, names in self._by_name.get(key, ())
            if matches_namespace(namespace) and matches_group(group)
        ]


type _NamesCache = dict[tuple[_Rights, str, str, str], list[_Names]]
"""The names that a set of rights covers, by access, namespace, and group."""


class _Rights:
    """The grants of one identity, with a cache of the matching data IDs for each namespace and group."""

    __slots__ = ("_names", "_scopes", "grants", "unlimited")

    def __init__(self, grants: tuple[EffectiveGrant, ...], shared_names: _NamesCache) -> None:
        self.grants = grants
        self.unlimited = {
            access
            for grant, _ in grants
            if grant.namespace == grant.group == grant.data_id == WILDCARD
            for access in (READ, WRITE)
            if grant.allows(access)
        }
        self._scopes: dict[str, _Scopes] = {}
        self._names = shared_names

    def allow(self, key: tuple[str, str, str], access: str) -> bool:
        if access in self.unlimited:
            return True
        namespace, group, data_id = key
        found = self._names.get((self, access, namespace, group))
        if found is None:
            found = self._find_names(access, namespace, group)
        for names in found:  # noqa: SIM110  # any() would double the cost of a check
            if names.match(data_id):
                return True
        return False

    def _find_names(self, access: str, namespace: str, group: str) -> list[_Names]:
        if len(self._names) >= MAX_CACHED_GROUPS:
            self._names.clear()
        scopes = self._scopes.get(access)
        if scopes is None:
            scopes = self._scopes[access] = _Scopes(grant for grant, _ in self.grants if grant.allows(access))
        found = self._names[self, access, namespace, group] = scopes.find_names(namespace, group)
        return found


class _RoleIndex:
    """Indexes roles by subject, so that finding an identity's roles does not scan every role."""

    def __init__(self, roles_by_name: Mapping[str, role_records.RoleRecord]) -> None:
        self._anonymous: list[str] = []
        self._users: defaultdict[str, list[str]] = defaultdict(list)
        self._service_accounts: defaultdict[str, list[str]] = defaultdict(list)
        self._namespaces: defaultdict[str, list[str]] = defaultdict(list)
        """Role names, keyed by Kubernetes namespace pattern."""
        for name, role in roles_by_name.items():
            if role.anonymous:
                self._anonymous.append(name)
            for subjects, index in (
                (role.users, self._users),
                (role.service_accounts, self._service_accounts),
                (role.kubernetes_namespaces, self._namespaces),
            ):
                for subject in subjects:
                    index[subject].append(name)

    def find_names(self, identity: ClientIdentity) -> list[str]:
        found = {*self._anonymous, *identity.provider_roles}
        if identity.role in {Role.USER, Role.ADMINISTRATOR}:
            found.update(self._users.get(identity.name, ()))
        found.update(self._service_accounts.get(identity.service_account, ()))
        namespace = identity.kubernetes_namespace
        if namespace:
            for pattern, names in self._namespaces.items():
                if matches_wildcards(pattern, namespace):
                    found.update(names)
        return sorted(found)


class RoleBasedAccess[Key: tuple[str, str, str]]:
    """Evaluates access to one type of resource, based on roles and defaults.

    Attributes:
        is_open: Whether every client has full access, in which case roles have no effect.
    """

    def __init__(self, settings: AuthSettings, check_records_known: Callable[[], None]) -> None:
        # With --auth none and --nacos-auth true, the native API is open but configurations stay protected.
        self.is_open = not settings.needs_identity and not settings.needs_login
        self._check_records_known = check_records_known
        self._roles: dict[str, role_records.RoleRecord] = {}
        self._index: _RoleIndex | None = None
        self._is_administrator: dict[str, bool] = {}
        # Not keyed by the whole identity, whose expiry can differ between requests. Pods with the same
        # service account share one value, but external logins with one name may have different roles.
        self._rights: dict[tuple[Role, str, tuple[str, ...]], _Rights] = {}
        self._names: _NamesCache = {}
        # Fast path for consecutive checks of one client, which may watch thousands of configurations.
        self._last: tuple[ClientIdentity, _Rights] | None = None

    def apply_changes(self, changes: Sequence[RecordChange]) -> bool:
        """Apply committed role and user records. Return whether any permissions may have changed."""
        differs = False
        for change in changes:
            if isinstance(change, RoleChange):
                differs = True
                self._roles.pop(change.name, None)
                if change.role is not None:
                    self._roles[change.name] = change.role
            elif isinstance(change, UserChange):
                is_administrator = change.user is not None and change.user.admin
                differs |= self._is_administrator.get(change.name) is not is_administrator
                self._is_administrator[change.name] = is_administrator
        if differs:
            self._rights.clear()
            self._names.clear()
            self._index = self._last = None
        return differs

    def can_access(self, identity: ClientIdentity, key: Key, access: str) -> bool:
        """Return whether a client has `READ`, `PROPOSE`, or `WRITE` access to a resource."""
        last = self._last
        if last is None or last[0] is not identity:
            cache_key = identity.role, identity.name, identity.provider_roles
            rights = self._rights.get(cache_key) or self._find_rights(identity)
            last = self._last = identity, rights
        return last[1].allow(key, access)

    def can_read(self, identity: ClientIdentity, key: Key) -> bool:
        return self.can_access(identity, key, READ)

    def list_grants(self, identity: ClientIdentity) -> tuple[EffectiveGrant, ...]:
        return self._find_rights(identity).grants

    def make_namespace_filter(self, identity: ClientIdentity, access: str) -> Callable[[str], bool]:
        """Return a filter for the namespaces in which a grant gives the client ``access`` to any name."""
        patterns = {grant.namespace for grant, _ in self.list_grants(identity) if grant.allows(access)}
        return _Names.from_patterns(patterns).match

    def _find_rights(self, identity: ClientIdentity) -> _Rights:
        if len(self._rights) >= MAX_CACHED_IDENTITIES:
            self._rights.clear()
            self._names.clear()
        shared_key = identity.role, identity.subject, identity.provider_roles
        rights = self._rights.get(shared_key)
        if rights is None:
            rights = self._rights[shared_key] = _Rights(tuple(self._find_grants(identity)), self._names)
        self._rights[identity.role, identity.name, identity.provider_roles] = rights
        return rights

    def _find_grants(self, identity: ClientIdentity) -> Iterable[EffectiveGrant]:
        if self.is_open:
            return [EffectiveGrant(EVERYTHING, "--auth none")]
        # Check the current user record, because a session keeps its identity even after the user has been
        # demoted or deleted.
        is_administrator = identity.role is Role.ADMINISTRATOR and self._is_administrator.get(
            identity.name, True
        )
        if is_administrator or identity.role is Role.OPERATOR:
            return [EffectiveGrant(EVERYTHING, identity.role.value)]
        return [*self._find_default_grants(identity), *self._find_role_grants(identity)]

    def _find_role_grants(self, identity: ClientIdentity) -> Iterable[EffectiveGrant]:
        if self._index is None:
            self._index = _RoleIndex(self._roles)
        own = identity.kubernetes_namespace
        for name in self._index.find_names(identity):
            # A group mapping can name a built-in role that was never stored, or a role that does not exist.
            role = self._roles.get(name) or role_records.BUILT_IN_ROLES.get(name)
            for grant in () if role is None else self._select_grants(role):
                if grant.namespace != SAME_NAMESPACE:
                    yield EffectiveGrant(grant, _ROLE_SOURCE + name)
                elif own:
                    yield EffectiveGrant(msgspec.structs.replace(grant, namespace=own), _ROLE_SOURCE + name)

    def _find_default_grants(self, identity: ClientIdentity) -> Iterable[EffectiveGrant]:
        raise NotImplementedError

    def _select_grants(self, role: role_records.RoleRecord) -> Iterable[Grant]:
        raise NotImplementedError

"""Role-based access control for configurations.

Configurations often contain credentials, so access is denied unless a role or a default grants it.
Administrators and the operator have full access, and pods can read certain namespaces by default.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final, NoReturn

import msgspec

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.nacos.split_weights import DUBBO_REVISION_PATTERN
from rollbook_registry.auth.core import role_records
from rollbook_registry.auth.core.grant_evaluation import (
    EVERYTHING,
    POD_DEFAULTS_ROLE,
    EffectiveGrant,
    MissingGrant,
    RoleBasedAccess,
)
from rollbook_registry.auth.core.identity import ANONYMOUS_ROLES, ClientIdentity, Role, format_author
from rollbook_registry.auth.core.role_records import PROPOSE, READ, WRITE, Grant
from rollbook_registry.auth.core.settings import AuthSettings

__all__ = ["PROPOSE", "READ", "WRITE", "ConfigAccess"]

_DUBBO_DEFINITION: Final = re.compile(
    r"[^:]+:[^:]*:[^:]*:(provider|consumer)(:[^:]+)?|[^:]+:(?:[0-9a-f]{32}|[0-9]{6,15})"
)
"""Matches the data ID of an interface definition, or the ``APPLICATION:REVISION`` that dubbo-go publishes.

Routing rules in the same group have at most two colons, and end with the kind of the rule.
"""

_DUBBO_GO_REVISION: Final = re.compile(r"[0-9]{6,15}")
"""Matches a metadata revision from dubbo-go 3.3.1, which is a sum of checksums and also serves as a group."""
_FILE_NAME: Final = re.compile(r".*\.(ya?ml|properties|json|xml|toml|txt|conf)", re.IGNORECASE | re.DOTALL)
_EXTENSION: Final = re.compile(r"\.[a-z][a-z0-9]*$")
_INTERFACE_NAME: Final = re.compile(r"(?:\w+\.)*[A-Z][\w$]*")
_APPLICATION_NAMES: Final = re.compile(rb"[\w.,\s-]+")
_POD_AUTHOR: Final = re.compile(r"[^:/]+/\S+ \(\S*\)")
"""Matches the author that the Nacos API stores for a pod, such as ``shop/default (orders-0)``."""


def is_dubbo_revision(group: str, data_id: str) -> bool:
    # People use numbers as groups too, but their data IDs tend to be file names rather than applications.
    is_from_go = _DUBBO_GO_REVISION.fullmatch(group) and not _FILE_NAME.fullmatch(data_id)
    return bool(is_from_go or DUBBO_REVISION_PATTERN.fullmatch(group))


def has_dubbo_name(key: ConfigKey) -> bool:
    is_definition = _DUBBO_DEFINITION.fullmatch(key.data_id) is not None
    return is_definition or key.group == "mapping" or is_dubbo_revision(key.group, key.data_id)


def is_dubbo_interface(key: ConfigKey) -> bool:
    """Return whether the data ID is that of an interface definition, which names a provider or consumer."""
    match = _DUBBO_DEFINITION.fullmatch(key.data_id)
    return match is not None and match[1] is not None


def is_dubbo_metadata(key: ConfigKey, content: bytes) -> bool:
    """Return whether both the name and the content have Dubbo's format. People can choose such names too."""
    if not has_dubbo_name(key) or _FILE_NAME.fullmatch(key.data_id):
        return False
    if key.group == "mapping":
        return bool(_INTERFACE_NAME.fullmatch(key.data_id) and _APPLICATION_NAMES.fullmatch(content))
    return content.startswith(b"{") and (is_dubbo_interface(key) or b'"services"' in content)


class ConfigAccess(RoleBasedAccess[ConfigKey]):
    """Evaluates access to configurations. `ServiceAccess` applies the same roles to services."""

    def __init__(
        self,
        settings: AuthSettings,
        *,
        check_records_known: Callable[[], None] = lambda: None,
        check_dubbo_quota: Callable[[ConfigKey], None] = lambda _: None,
        list_versions: Callable[[ConfigKey], Iterable[tuple[str, bytes]]] = lambda _: (),
    ) -> None:
        """Set up the rules.

        Args:
            check_records_known: Raises `Problem` until the roles have been loaded.
            check_dubbo_quota: Raises `Problem` if Dubbo metadata has used up its share of the storage limits.
            list_versions: Returns the creator and content of the regular version and of each gray release.
        """
        super().__init__(settings, check_records_known)
        self._check_dubbo_quota = check_dubbo_quota
        self._list_versions = list_versions
        self._bridge_account = settings.bridge_account
        self._anonymous_access = settings.anonymous_configs
        self._namespace_rules = settings.namespace_rules
        self._bridge_namespaces = settings.bridge_config_namespaces

    def check_access(self, identity: ClientIdentity, key: ConfigKey, access: str) -> None:
        """Raise 401 ``unauthenticated``, 403 ``forbidden``, or 503 ``store_unavailable`` to deny access."""
        if self.can_access(identity, key, access):
            return
        if not self._has_dubbo_access(identity, key):
            self._refuse(identity, access, str(key), key)
        # A `pods` role would revoke this default access, so fail until the roles have been loaded.
        self._check_records_known()
        if access == READ:
            return
        if not all(self._was_created_by_dubbo(key, *version) for version in self._list_versions(key)):
            self._refuse(identity, access, str(key), key)
        self._check_dubbo_quota(key)

    def _was_created_by_dubbo(self, key: ConfigKey, creator: str, content: bytes) -> bool:
        # Metadata also comes from imports and from providers outside Kubernetes. A pod that provides the same
        # interface must be able to add its application to such a mapping, or consumers would not find it.
        if is_dubbo_metadata(key, content):
            return True
        if self._bridge_account and format_author(creator) == self._bridge_account:
            # The bridge also copies ordinary files, which become writable at the end of a migration.
            return not _EXTENSION.search(key.data_id)
        # A pod that has no role for this name can have created it only with Dubbo's default access.
        is_pod = _POD_AUTHOR.fullmatch(creator) is not None
        return is_pod and not self.can_access(ClientIdentity(Role.POD, creator), key, WRITE)

    def _has_dubbo_access(self, identity: ClientIdentity, key: ConfigKey) -> bool:
        """Return whether the default access of a Dubbo pod covers the name of this configuration.

        This rule cannot be written as a grant, because the group is a revision hash, and a wildcard pattern
        for it would match every other group too.
        """
        if not identity.runs_dubbo or identity.role is not Role.POD or POD_DEFAULTS_ROLE in self._roles:
            return False
        namespaces = self._default_namespaces(identity.kubernetes_namespace)
        return has_dubbo_name(key) and any(matches_wildcards(each, key.namespace) for each in namespaces)

    def can_read_namespace(self, identity: ClientIdentity, namespace: str) -> bool:
        """Return whether a client can read all configurations in a namespace.

        For a pod in one of its own namespaces, access to some of the configurations is enough.
        """
        if self.can_read(identity, ConfigKey(namespace, WILDCARD, WILDCARD)):
            return True
        own = self._default_namespaces(identity.kubernetes_namespace) if identity.role is Role.POD else ()
        return namespace in own and self.make_namespace_filter(identity, READ)(namespace)

    def check_reads_any(self, identity: ClientIdentity) -> None:
        """Reject a client that has no grants, since an empty result would hide the lack of permission."""
        if not self.list_grants(identity):
            self._refuse(identity, READ, Phrase("any configuration"))

    def check_writes_any(self, identity: ClientIdentity) -> None:
        """Reject a client that cannot write any configuration, so that its request need not be parsed."""
        if not any(grant.allows(WRITE) for grant, _ in self.list_grants(identity)):
            self._refuse(identity, WRITE, Phrase("any configuration"))

    def check_covers_everything(self, identity: ClientIdentity, access: str, what: str | Phrase) -> None:
        """Deny ``access`` to an unknown configuration unless one of the client's grants covers all names."""
        if not any(g.namespace == g.group == g.data_id == WILDCARD for g, _ in self.list_grants(identity)):
            self._refuse(identity, access, what)

    def _refuse(
        self, identity: ClientIdentity, access: str, what: str | Phrase, key: ConfigKey | None = None
    ) -> NoReturn:
        verb = Phrase("propose changes to") if access == PROPOSE else Phrase(access)
        # Return 503 if the roles have not been loaded, because a 403 makes clients stop using their cached
        # copies.
        self._check_records_known()
        if identity.role in ANONYMOUS_ROLES:
            raise Problem(
                "unauthenticated",
                Phrase("authentication is required to %(access)s configurations", access=verb),
                field="Authorization",
                accepted=Phrase(
                    "a service account token or a login, unless --anonymous-configs grants access"
                ),
                setting="--anonymous-configs",
            )
        denial = MissingGrant(
            "forbidden",
            Phrase(
                "%(name)s is not allowed to %(access)s %(what)s",
                name=identity.name,
                access=verb,
                what=what,
            ),
            field="dataId",
            accepted=Phrase(
                "a configuration that the client's roles cover (ask an administrator for access)"
            ),
        )
        denial.access, denial.key = access, key
        has_default_access = identity.role is Role.POD and POD_DEFAULTS_ROLE not in self._roles
        if key is not None and has_default_access and self._namespace_rules.rules:
            is_default = access == READ or (identity.runs_dubbo and has_dubbo_name(key))
            denial.is_outside_namespaces = is_default and not self._has_dubbo_access(identity, key)
        raise denial

    def _select_grants(self, role: role_records.RoleRecord) -> Iterable[Grant]:
        return role.grants

    def _find_default_grants(self, identity: ClientIdentity) -> Iterable[EffectiveGrant]:
        if self._anonymous_access in {READ, WRITE}:
            grant = msgspec.structs.replace(EVERYTHING, access=self._anonymous_access)
            yield EffectiveGrant(grant, "--anonymous-configs")
        if identity.role is Role.POD and POD_DEFAULTS_ROLE not in self._roles:
            for namespace in self._default_namespaces(identity.kubernetes_namespace):
                yield EffectiveGrant(Grant(access=READ, namespace=namespace), gettext_noop("default of pods"))
        if identity.role is Role.BRIDGE:
            # Providers on both sides write Dubbo's service name mappings, which the bridge merges.
            yield EffectiveGrant(Grant(access=WRITE, namespace=WILDCARD, group="mapping"), "--bridge-account")
            for namespace in self._bridge_namespaces:
                yield EffectiveGrant(Grant(access=WRITE, namespace=namespace), "--bridge-config-namespaces")

    def _default_namespaces(self, kubernetes_namespace: str) -> Iterable[str]:
        """Return the namespaces that a pod can read by default.

        These are the Rollbook namespaces in which the pod can register. If there are no namespace rules, they
        are ``public`` and the namespace named after the pod's Kubernetes namespace.
        """
        if not self._namespace_rules.rules:
            return dict.fromkeys((DEFAULT_NAMESPACE, kubernetes_namespace))
        return dict.fromkeys(self._namespace_rules.list_namespaces(kubernetes_namespace))

"""Authorization rules for service discovery and administration.

The rules depend on the client's `Role`, and never on the API that it uses. A pod can change only its own
instances, users and anonymous Nacos clients can change only instances that do not belong to a pod, the bridge
can change only the copies in its own session, and only the operator can report Kubernetes state. Each check
raises a 401 or 403 `Problem` that explains the denial. Configurations have separate rules, in
`config_access`.
"""

from collections.abc import Iterable

from rollbook.errors import Problem, bad_value
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import Override
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES, NamespaceRules
from rollbook_common.kubernetes.pod_report_format import get_reported_pod, is_pod_report
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.naming.reports.record_creators import (
    ANONYMOUS_CREATOR,
    POD_CREATOR,
    CreatedRecord,
    describe_override_creator,
    has_administrator_values,
    is_administrator_record,
    override_creator_role,
)

_UNRESTRICTED_ROLES = {Role.UNRESTRICTED, Role.OPERATOR}

_ADMINISTRATOR_ROLES = {*_UNRESTRICTED_ROLES, Role.ADMINISTRATOR}

_OPERATOR_FIELDS = {"ready": None, "beats_required": False, "probed": False, "kubernetes": ""}
"""The entry fields that only the operator can set, with their default values."""

_OWNERLESS_ROLES = {Role.USER, Role.NACOS_ANONYMOUS}
"""The roles that cannot prove a pod's identity. They cannot change instances that belong to a pod."""


def check_can_open_session(identity: ClientIdentity) -> None:
    if identity.role is Role.ANONYMOUS:
        raise Problem(
            "unauthenticated",
            Phrase("authentication is required"),
            field="Authorization",
            accepted=(
                "'Bearer' followed by a service account token for this registry's audience; or, if logins "
                "are on, 'Basic' followed by NAME:PASSWORD in Base64, or 'Bearer' followed by the "
                "accessToken from a login"
            ),
        )


def check_can_read(identity: ClientIdentity) -> None:
    if identity.role is Role.ANONYMOUS:
        raise Problem(
            "unauthenticated",
            Phrase("this registry requires all clients to log in (--auth users)"),
            field="Authorization",
            accepted=(
                "'Basic' followed by NAME:PASSWORD in Base64, or 'Bearer' followed by the accessToken from "
                "a login"
            ),
        )


def check_can_write(identity: ClientIdentity) -> None:
    check_can_open_session(identity)
    if identity.role is Role.ACCOUNT:
        raise Problem(
            "forbidden",
            Phrase(
                "%(name)s is not allowed to change instances: its token is not bound to a pod",
                name=identity.name,
            ),
        )


def check_is_operator(identity: ClientIdentity, action: str) -> None:
    check_can_write(identity)
    if identity.role not in _UNRESTRICTED_ROLES:
        raise Problem(
            "forbidden", f"{identity.name} is not allowed to {action}: only the operator can do this"
        )


def check_is_administrator(identity: ClientIdentity, action: str) -> None:
    check_can_write(identity)
    if identity.role not in _ADMINISTRATOR_ROLES:
        raise Problem(
            "forbidden",
            Phrase(
                "%(name)s is not allowed to %(action)s: only administrators can do this "
                "(--administrator-accounts)",
                name=identity.name,
                action=Phrase(action),
            ),
        )


def check_can_bridge(identity: ClientIdentity, action: str) -> None:
    check_can_write(identity)
    if identity.role is not Role.BRIDGE and identity.role not in _ADMINISTRATOR_ROLES:
        raise Problem(
            "forbidden",
            f"{identity.name} is not allowed to {action}: only the bridge (--bridge-account) and "
            "administrators can do this",
        )


def check_can_write_record(identity: ClientIdentity, action: str, owner: str = "") -> None:
    """Authorize a change to a persistent instance, an override, or a service's settings."""
    if identity.role in _OWNERLESS_ROLES:
        _check_has_no_owner(identity, owner)
    else:
        check_is_administrator(identity, action)


def check_can_change_record(identity: ClientIdentity, record: CreatedRecord | None) -> None:
    if identity.role in _OWNERLESS_ROLES and record is not None and is_administrator_record(record):
        raise Problem(
            "forbidden",
            Phrase(
                "this record was created by an administrator or the operator, and only they can change it"
            ),
            accepted=Phrase("a request to the native API with an administrator token"),
        )


def check_can_use_native_feature(identity: ClientIdentity, action: str, *, service_roles: bool) -> None:
    """Authorize a change that no enabled Nacos API offers. A user needs a role that the registry enforces."""
    if identity.role is Role.USER and not service_roles:
        raise Problem(
            "forbidden",
            Phrase(
                "%(name)s is not allowed to %(action)s: only administrators can do this, unless "
                "--service-roles is enabled and a role grants write access to the service",
                name=identity.name,
                action=Phrase(action),
            ),
            setting="--service-roles",
        )


def check_can_change_override(
    identity: ClientIdentity,
    ref: EntryRef,
    override: Override | None,
    *,
    service_roles: bool,
    only_enabled: bool = False,
) -> None:
    """Authorize replacing or deleting an instance's existing override.

    Pods and anonymous clients can change each other's overrides, because a pod is anonymous when it bypasses
    its relay. The Nacos API separately rejects anonymous changes to a Nacos pod's instance from other
    addresses. A user can always change ``enabled``, but needs an enforced role to change the weight or
    metadata that an administrator set.
    """
    if override is None or identity.role in _ADMINISTRATOR_ROLES:
        return
    if identity.role is Role.USER:
        allowed = service_roles or only_enabled or not has_administrator_values(override)
    else:
        is_application = identity.role in {Role.POD, Role.NACOS_ANONYMOUS}
        allowed = is_application and override_creator_role(override) in {POD_CREATOR, ANONYMOUS_CREATOR}
    if not allowed:
        raise Problem(
            "forbidden",
            Phrase(
                "instance %(address)s of %(service)s has %(author)s's override; ask an administrator to "
                "change it",
                address=f"{ref.ip}:{ref.port}",
                service=f"{ref.group}@@{ref.service}",
                author=describe_override_creator(override),
            ),
        )


def check_can_dismiss_outage(identity: ClientIdentity, *, service_roles: bool) -> None:
    if not (service_roles and identity.role is Role.USER):
        check_is_administrator(identity, gettext_noop("dismiss outages"))


def check_can_manage_namespaces(identity: ClientIdentity, *, changes_quotas: bool = False) -> None:
    if changes_quotas or identity.role is not Role.NACOS_ANONYMOUS:
        check_is_administrator(
            identity,
            gettext_noop("change a namespace that has quotas")
            if changes_quotas
            else gettext_noop("change a namespace"),
        )


def check_can_manage_users(identity: ClientIdentity) -> None:
    check_is_administrator(identity, gettext_noop("manage users"))


def check_has_administrators(identity: ClientIdentity, managed: str) -> None:
    if identity.role is Role.UNRESTRICTED:
        raise Problem(
            "unauthenticated",
            f"with --auth none, the native API cannot identify administrators; manage {managed} through the "
            "Nacos API",
            field="--auth",
            accepted="users",
        )


def check_can_set_password(identity: ClientIdentity, username: str) -> None:
    if not identity.is_local_user or identity.name != username:
        check_can_manage_users(identity)


def can_remove_operator_entries(identity: ClientIdentity) -> bool:
    return identity.role in _ADMINISTRATOR_ROLES


def check_can_act_for_owner(identity: ClientIdentity, owner: str) -> None:
    """Authorize registering or removing an instance, taking it offline, or bringing it back online."""
    if identity.role in _UNRESTRICTED_ROLES:
        return
    check_can_write(identity)
    if identity.role is Role.BRIDGE:
        raise Problem(
            "forbidden",
            f"{identity.name} is the bridge, which can change only the instances in its own session",
        )
    if identity.role is Role.POD and owner != identity.pod_uid:
        raise Problem(
            "forbidden",
            f"{identity.name} is not allowed to change instances "
            f"{f'of pod {owner}' if owner else 'without an owner'}",
            field="owner",
            accepted=f"the UID of the client's own pod, {identity.pod_uid}",
        )
    if identity.role in _OWNERLESS_ROLES:
        _check_has_no_owner(identity, owner)


def check_can_register_in_service(
    identity: ClientIdentity, key: ServiceKey, namespace_rules: NamespaceRules
) -> None:
    if identity.role is Role.POD:
        namespace_rules.check_registration(identity.kubernetes_namespace, key)
    elif identity.role is Role.NACOS_ANONYMOUS:
        namespace_rules.check_anonymous_registration(key)
    elif identity.role is Role.BRIDGE and namespace_rules.is_service_reserved(key):
        # The other registry may accept registrations from anyone, so its instances are not trusted.
        raise Problem(
            "forbidden",
            f"the bridge cannot import instances into {key}, because --kubernetes-namespaces reserves it for "
            "specific Kubernetes namespaces",
            field="service",
            accepted=f"a service that is not reserved; the rule *={key.namespace}/{key.name} opens this one",
            setting="--kubernetes-namespaces",
            subject=str(key),
        )


def violates_namespace_rules(
    identity: ClientIdentity, entry: Entry, *, operator: bool, namespace_rules: NamespaceRules
) -> bool:
    if operator:
        return bool(entry.owner) and not namespace_rules.allows_registration(
            entry.kubernetes_namespace, entry.service_key
        )
    if identity.role is Role.BRIDGE:
        return namespace_rules.is_service_reserved(entry.service_key)
    return identity.role is Role.POD and not namespace_rules.allows_registration(
        identity.kubernetes_namespace, entry.service_key
    )


def check_can_register_entries(
    identity: ClientIdentity,
    entries: Iterable[Entry],
    *,
    operator: bool,
    namespace_rules: NamespaceRules = NO_NAMESPACE_RULES,
) -> None:
    for n, entry in enumerate(entries):
        if is_pod_report(entry):
            # A report is not an instance, so the namespace rules do not apply to it.
            check_can_act_for_owner(identity, get_reported_pod(entry))
            if entry.owner:
                raise bad_value(f"entries[{n}].owner", entry.owner, "unset in a pod report")
            continue
        if identity.role is Role.BRIDGE:
            _check_has_no_owner(identity, entry.owner)
        else:
            check_can_act_for_owner(identity, entry.owner)
        if operator:
            if entry.owner:
                namespace_rules.check_registration(entry.kubernetes_namespace, entry.service_key)
            continue
        check_can_register_in_service(identity, entry.service_key, namespace_rules)
        field = next((f for f, unset in _OPERATOR_FIELDS.items() if getattr(entry, f) != unset), "")
        if not field:
            continue
        raise Problem(
            "forbidden",
            f"entries[{n}].{field} can only be set by the operator",
            field=f"entries[{n}].{field}",
            accepted="unset",
        )


def _check_has_no_owner(identity: ClientIdentity, owner: str) -> None:
    if owner:
        raise Problem(
            "forbidden",
            Phrase(
                "%(name)s is not allowed to change instances of pod %(owner)s: only that pod, the "
                "operator, and administrators can do this",
                name=identity.name,
                owner=owner,
            ),
            field="owner",
            accepted=Phrase("unset, for an instance that does not belong to a pod"),
        )

"""Determines which changes to services a viewer can make, so that pages offer only those.

Forms call the ``check_`` methods, which raise an error that explains the denial. Templates call the boolean
methods through the global ``can``. These checks only affect what is shown; the API authorizes every change.
"""

from collections.abc import Callable

from rollbook.errors import Problem
from rollbook.model import EntryRef, Instance
from rollbook.model.identifiers import ServiceKey, parse_instance_key
from rollbook.phrases import gettext_noop
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.role_records import WRITE
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.discovery.override_access import OverrideAccess
from rollbook_registry.naming.catalog import Catalog


class Abilities:
    def __init__(self, access: ServiceAccess, catalog: Catalog) -> None:
        self._access = access
        self._catalog = catalog
        self._records = catalog.durable_records

    def administer(self, viewer: ClientIdentity) -> bool:
        return not find_refusal(lambda: permissions.check_is_administrator(viewer, "make this change"))

    def register(self, viewer: ClientIdentity, service: ServiceKey | None = None) -> bool:
        return not find_refusal(lambda: self.check_register(viewer, service))

    def change_settings(self, viewer: ClientIdentity, service: ServiceKey) -> bool:
        return not find_refusal(lambda: self.check_change_settings(viewer, service))

    def dismiss(self, viewer: ClientIdentity, service: ServiceKey) -> bool:
        return not find_refusal(lambda: self._access.check_can_dismiss_outage(viewer, service))

    def override(self, viewer: ClientIdentity, service: ServiceKey, instance_key: str) -> bool:
        ref = make_ref(service, instance_key)
        return not find_refusal(lambda: self.check_override(viewer, ref, "override an instance"))

    def take_offline(self, viewer: ClientIdentity, service: ServiceKey, instance_key: str) -> bool:
        return not find_refusal(lambda: self.check_offline(viewer, make_ref(service, instance_key)))

    def remove(self, viewer: ClientIdentity, service: ServiceKey, instance: Instance) -> bool:
        return not find_refusal(lambda: self.check_remove(viewer, service, instance))

    def edit(self, viewer: ClientIdentity, service: ServiceKey, instance_key: str) -> bool:
        ref = make_ref(service, instance_key)
        is_persistent = ref in self._records.persistent_instances
        return is_persistent and not find_refusal(lambda: self.check_edit(viewer, ref))

    def check_edit(self, viewer: ClientIdentity, ref: EntryRef) -> None:
        self.check_register(viewer, ref.service_key)
        permissions.check_can_change_record(viewer, self._records.persistent_instances.get(ref))

    def check_register(self, viewer: ClientIdentity, service: ServiceKey | None = None) -> None:
        """Check for permission to register in a service or, if none is given, in at least one service."""
        action = gettext_noop("register a persistent instance")
        if service is not None:
            self._access.check_can_write_record(viewer, service, action)
        elif not self._access.is_enforced or any(
            grant.allows(WRITE) for grant, _ in self._access.list_grants(viewer)
        ):
            permissions.check_can_write_record(viewer, action)
            self._access.check_can_use_records(viewer, action)
        else:
            permissions.check_is_administrator(viewer, action)

    def check_change_settings(self, viewer: ClientIdentity, service: ServiceKey) -> None:
        self._access.check_can_write_record(viewer, service, gettext_noop("change a service's settings"))
        permissions.check_can_change_record(viewer, self._records.service_settings.get(service))

    def check_override(self, viewer: ClientIdentity, ref: EntryRef, action: str) -> None:
        self._access.check_can_write_record(viewer, ref.service_key, action, ref.owner)
        self._check_stored_records(viewer, ref, only_enabled=False)

    def check_offline(self, viewer: ClientIdentity, ref: EntryRef) -> None:
        is_persistent = ref in self._records.persistent_instances
        owner = self._access.find_protected_owner(viewer, ref.owner)
        self._access.check_can_remove(viewer, ref.service_key, owner, is_persistent=is_persistent)
        self._check_stored_records(viewer, ref, only_enabled=True)

    def check_remove(self, viewer: ClientIdentity, service: ServiceKey, instance: Instance) -> None:
        ref = make_ref(service, instance.key)
        self._access.check_can_remove(viewer, service, ref.owner, is_persistent=not instance.ephemeral)
        if not instance.ephemeral:
            permissions.check_can_change_record(viewer, self._records.persistent_instances.get(ref))

    def _check_stored_records(self, viewer: ClientIdentity, ref: EntryRef, *, only_enabled: bool) -> None:
        access = OverrideAccess(self._catalog, viewer, ref, self._records.overrides.get(ref))
        access.check_can_change_instance(service_roles=self._access.is_enforced)
        access.check_can_change(service_roles=self._access.is_enforced, only_enabled=only_enabled)


def find_refusal(check: Callable[[], None]) -> Problem | None:
    """Run a permission check, and return its error instead of raising it."""
    try:
        check()
    except Problem as problem:
        return problem
    return None


def make_ref(service: ServiceKey, instance_key: str) -> EntryRef:
    return EntryRef(
        service=service.name,
        namespace=service.namespace,
        group=service.group,
        **parse_instance_key(instance_key)._asdict(),
    )

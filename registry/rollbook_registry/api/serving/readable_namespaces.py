"""Determines which Rollbook namespaces a client can see, in every API and in the console."""

from rollbook_registry.api.serving.service_access import prepare_filter
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.role_records import READ
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import any_service
from rollbook_registry.naming.reports.namespaces import find_namespaces


async def find_readable_namespaces(
    catalog: Catalog, services: ServiceAccess, configs: ConfigCenter, identity: ClientIdentity
) -> set[str]:
    can_read = await prepare_filter(services.make_filter(identity), catalog.services)
    found = find_namespaces(catalog, await configs.count_readable(identity), can_read)
    if can_read is any_service:
        return found
    for_services = services.make_namespace_filter(identity, READ)
    for_configs = configs.access.make_namespace_filter(identity, READ)
    return {namespace for namespace in found if for_services(namespace) or for_configs(namespace)}

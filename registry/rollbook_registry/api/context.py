"""The shared dependencies that every API uses to handle requests."""

from dataclasses import dataclass, field

from rollbook_registry.api.known_namespaces import KnownNamespaces
from rollbook_registry.api.metrics import ApiMetrics
from rollbook_registry.api.settings import ApiSettings
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.runtime.availability import Availability


@dataclass(kw_only=True, eq=False)
class ApiContext:
    registry: Registry
    settings: ApiSettings
    metrics: ApiMetrics
    service_access: ServiceAccess
    known_namespaces: KnownNamespaces
    availability: Availability = field(default_factory=Availability)
    has_temporary_records: bool = False
    """Whether the durable records are lost when the registry's pod is replaced."""

"""Converts ExternalInstances and ServicePolicies to registry records. This module performs no I/O.

It assumes that the API server has already validated each spec against the CRD schema and applied defaults.
"""

from typing import Any

from rollbook.model.identifiers import (
    DEFAULT_NAMESPACE,
    MAX_ID_LENGTH,
    ServiceKey,
)
from rollbook.model.records import (
    RESOURCE_METADATA_KEY,
    PersistentInstance,
    ServiceSettings,
)
from rollbook_common.api.record_specs import parse_instance_spec, parse_policy_spec
from rollbook_operator.core.resource_kinds import CustomResource, resource_name


def parse_external_instance(
    resource: CustomResource, default_namespace: str = DEFAULT_NAMESPACE
) -> PersistentInstance:
    """Convert an ExternalInstance to a persistent instance. Raises ``Problem`` if a field is invalid."""
    spec = _complete_spec(resource, default_namespace)
    instance_id = f"{spec['service']}:{spec['port']}:{resource_name(resource).name}"
    return parse_instance_spec(spec, instance_id[:MAX_ID_LENGTH])


def parse_service_policy(
    resource: CustomResource, default_namespace: str = DEFAULT_NAMESPACE
) -> tuple[ServiceKey, ServiceSettings]:
    """Convert a ServicePolicy to a service key and settings. Raises ``Problem`` if a field is invalid."""
    return parse_policy_spec(_complete_spec(resource, default_namespace))


def _complete_spec(resource: CustomResource, default_namespace: str) -> dict[str, Any]:
    """Add the default namespace, and the metadata key that marks the record as owned by this resource."""
    spec = resource["spec"]
    metadata = {**(spec.get("metadata") or {}), RESOURCE_METADATA_KEY: str(resource_name(resource))}
    return {"namespace": default_namespace, **spec, "metadata": metadata}

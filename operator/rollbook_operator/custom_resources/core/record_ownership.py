"""Decides which resource wins when several ExternalInstances or ServicePolicies claim the same record.

A record belongs to the Kubernetes namespace of the resource that wrote it, and only resources in that
namespace can claim it. Among those, or if the record has no owner, the oldest resource takes precedence. The
registry does not remember deleted records, so a resource that was denied a record keeps the owner's name in
its status. This stops a waiting copy from taking over while the owner is being recreated.
"""

import dataclasses
from collections.abc import Callable, Iterable, Mapping

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook.model.records import PersistentInstance
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES, NamespaceRules
from rollbook_operator.core.resource_kinds import (
    CustomResource,
    ResourceGeneration,
    ResourceName,
    precedence_key,
    resource_generation,
    resource_name,
)
from rollbook_operator.custom_resources.core import specs
from rollbook_operator.custom_resources.core.conditions import RecordOwner


@dataclasses.dataclass
class ResourceClaims[K, V]:
    """The records that the resources of one kind claim.

    Attributes:
        desired: the records that should exist in the registry.
        keys_by_resource: the record key of each resource whose claim succeeded.
        conflicts: maps each resource that lost a conflict to the older resource that won.
        denied: the owner for each resource whose record belongs to another Kubernetes namespace.
        invalid: the error for each resource whose spec is invalid or whose write was forbidden.
    """

    desired: dict[K, V] = dataclasses.field(default_factory=dict)
    keys_by_resource: dict[ResourceName, K] = dataclasses.field(default_factory=dict)
    conflicts: dict[ResourceName, CustomResource] = dataclasses.field(default_factory=dict)
    denied: dict[ResourceName, RecordOwner] = dataclasses.field(default_factory=dict)
    invalid: dict[ResourceName, Problem] = dataclasses.field(default_factory=dict)


def resolve_claims[K, V](
    resources: Iterable[CustomResource],
    parse_spec: Callable[[CustomResource, str], tuple[K, V]],
    forbidden: Mapping[ResourceGeneration, Problem] = frozendict(),
    namespace_rules: NamespaceRules = NO_NAMESPACE_RULES,
    find_owner: Callable[[K], RecordOwner | None] = lambda _: None,
) -> ResourceClaims[K, V]:
    """Assign each record to the oldest resource that claims it and is allowed to write it."""
    claims: ResourceClaims[K, V] = ResourceClaims()
    holders: dict[K, CustomResource] = {}
    for resource in sorted(resources, key=precedence_key):
        name = resource_name(resource)
        if problem := forbidden.get(resource_generation(resource)):
            claims.invalid[name] = problem
            continue
        try:
            key, value = parse_spec(resource, namespace_rules.default_registry_namespace(name.namespace))
        except Problem as problem:
            claims.invalid[name] = problem
            continue
        except (LookupError, TypeError, ValueError) as error:
            # The resource may have been stored under a different version of the CRD schema.
            claims.invalid[name] = Problem("bad_value", f"cannot parse the spec: {error!r}", field="spec")
            continue
        found = find_owner(key)
        if found is not None and found.owner.namespace != name.namespace:
            claims.denied[name] = found
        elif key in holders:
            claims.conflicts[name] = holders[key]
        else:
            holders[key] = resource
            claims.desired[key] = value
            claims.keys_by_resource[name] = key
    return claims


def claim_external_instance(
    resource: CustomResource, default_namespace: str = DEFAULT_NAMESPACE
) -> tuple[EntryRef, PersistentInstance]:
    definition = specs.parse_external_instance(resource, default_namespace)
    return definition.entry.ref, definition

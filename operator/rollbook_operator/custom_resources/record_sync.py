"""Keeps the registry's durable records in sync with ExternalInstance and ServicePolicy resources.

Each resource claims one record. The operator marks the records that it writes with a metadata key that names
the resource, and it deletes only marked records that no resource claims any longer. Records that were created
in other ways are never deleted.

The registry's records are cached between rounds, and so are rejected writes. A rejected write is retried only
when the desired record changes or the cache is refreshed.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import structlog

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import RESOURCE_METADATA_KEY, PersistentInstance, ServiceSettings
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES, NamespaceRules
from rollbook_operator.concurrency import run_concurrently
from rollbook_operator.core.registry_errors import TRANSIENT_CODES
from rollbook_operator.core.resource_kinds import (
    CustomResource,
    ResourceGeneration,
    ResourceKind,
    ResourceName,
    resource_generation,
    resource_name,
)
from rollbook_operator.custom_resources.core import conditions, specs
from rollbook_operator.custom_resources.core.conditions import RecordOwner, ResourceCondition
from rollbook_operator.custom_resources.core.record_ownership import (
    ResourceClaims,
    claim_external_instance,
    resolve_claims,
)
from rollbook_operator.registry_client import RegistryClient

log = structlog.get_logger("rollbook.operator")


def _describe_service(key: ServiceKey) -> str:
    return f"{key.namespace}/{key.group}/{key.name}"


class RecordSet[K, V]:
    """Tracks the desired records of one kind, the records in the registry, and any rejected writes.

    With ``deletes_lost``, an unclaimed record is deleted even if the registry has lost it in a restart. The
    deletion tells subscribers to drop the copy that they retain during the initial sync.
    """

    def __init__(
        self,
        kind: ResourceKind,
        parse_spec: Callable[[CustomResource, str], tuple[K, V]],
        *,
        describe_key: Callable[[K], str],
        get_metadata: Callable[[V], Mapping[str, str]],
        save: Callable[[K, V], Awaitable[None]],
        delete: Callable[[K], Awaitable[None]],
        deletes_lost: bool = False,
    ) -> None:
        self.kind = kind
        self._parse_spec = parse_spec
        self._describe_key = describe_key
        self._get_metadata = get_metadata
        self._save = save
        self._delete = delete
        self._deletes_lost = deletes_lost
        self._lost_records: dict[K, V] = {}
        self.claims: ResourceClaims[K, V] = ResourceClaims()
        self.records: dict[K, V] = {}
        self._refused: dict[K, tuple[V, Problem]] = {}
        self._forbidden: dict[ResourceGeneration, Problem] = {}
        self._denials: dict[str, RecordOwner | None] = {}
        """Maps each denied resource's UID to the record's owner. The resource's status can lag behind."""

    def remember_records(self, records: dict[K, V]) -> None:
        """Take over the records that an earlier operator wrote, in case the registry has lost them."""
        self._lost_records |= records

    def replace_records(self, records: dict[K, V]) -> None:
        if self._deletes_lost:
            self._lost_records |= {key: value for key, value in self.records.items() if key not in records}
        self.records = records
        self._refused.clear()
        self._forbidden.clear()

    def resolve_claims(self, resources: Collection[CustomResource], namespace_rules: NamespaceRules) -> None:
        denials = {each["metadata"]["uid"]: self._find_denial(each) for each in resources}
        remembered = {found.record: found for found in denials.values() if found is not None}

        def find_owner(key: K) -> RecordOwner | None:
            record, description = self.records.get(key), self._describe_key(key)
            marker = self._get_metadata(record).get(RESOURCE_METADATA_KEY, "") if record is not None else ""
            namespace, separator, name = marker.partition("/")
            if separator:
                return RecordOwner(description, ResourceName(namespace, name))
            return remembered.get(description)

        self.claims = resolve_claims(
            resources, self._parse_spec, self._forbidden, namespace_rules, find_owner
        )
        for resource in resources:
            # Keep the recorded owner while a resource is temporarily invalid.
            if (name := resource_name(resource)) not in self.claims.invalid:
                denials[resource["metadata"]["uid"]] = self.claims.denied.get(name)
        self._denials = denials
        # A typo in a spec must not remove a working record, such as a split that holds back a canary.
        mistyped = {str(name) for name, problem in self.claims.invalid.items() if problem.code != "forbidden"}
        for key, record in (self._lost_records | self.records).items() if mistyped else ():
            if self._get_metadata(record).get(RESOURCE_METADATA_KEY) in mistyped:
                self.claims.desired.setdefault(key, record)

    def _find_denial(self, resource: CustomResource) -> RecordOwner | None:
        uid = resource["metadata"]["uid"]
        return self._denials[uid] if uid in self._denials else conditions.read_owner_condition(resource)

    def owner_conditions(self, resource: CustomResource) -> list[ResourceCondition]:
        found = self._find_denial(resource)
        return [conditions.owner_condition(found)] if found is not None else []

    def exclude_forbidden(self, resources: Collection[CustomResource]) -> bool:
        """Exclude resources whose writes were forbidden, and return whether there were any.

        This releases their claims, so that an unauthorized resource cannot block a newer, authorized one.
        """
        found = False
        for resource in resources:
            key = self.claims.keys_by_resource.get(resource_name(resource))
            if key is not None and key in self._refused and self._refused[key][1].code == "forbidden":
                self._forbidden[resource_generation(resource)] = self._refused.pop(key)[1]
                found = True
        return found

    def missing_requests(self) -> Iterable[Callable[[], Awaitable[None]]]:
        return [partial(self._write_if_changed, key, value) for key, value in self.claims.desired.items()]

    def surplus_requests(self) -> Iterable[Callable[[], Awaitable[None]]]:
        records, self._lost_records = self._lost_records | self.records, {}
        return [
            partial(self._delete_record, key)
            for key, value in records.items()
            if RESOURCE_METADATA_KEY in self._get_metadata(value) and key not in self.claims.desired
        ]

    async def _write_if_changed(self, key: K, value: V) -> None:
        if self.records.get(key) == value or (key in self._refused and self._refused[key][0] == value):
            return
        try:
            await self._save(key, value)
        except Problem as problem:
            if problem.code in TRANSIENT_CODES:
                raise
            self._refused[key] = value, problem
            return
        self.records[key] = value
        self._refused.pop(key, None)

    async def _delete_record(self, key: K) -> None:
        await self._delete(key)
        self.records.pop(key, None)
        log.info("record_deleted", kind=self.kind.manifest_kind, key=str(key))

    def record_condition(self, name: ResourceName, last_error: Problem | None) -> ResourceCondition:
        """Return the ``Ready`` condition, which reports whether the resource's record is in the registry."""
        claims = self.claims
        if name in claims.denied:
            return conditions.transfer_condition(self.kind, claims.denied[name].owner)
        if name in claims.conflicts:
            return conditions.conflict_condition(self.kind, claims.conflicts[name])
        problem = claims.invalid.get(name)
        if problem is None and name in claims.keys_by_resource:
            key = claims.keys_by_resource[name]
            if self.records.get(key) == claims.desired[key]:
                return conditions.applied_condition(self.kind, self.records[key])
            problem = self._refused[key][1] if key in self._refused else last_error
        return conditions.error_condition(
            problem or Problem("not_ready", "the resource has not been written to the registry yet")
        )


class RecordReconciler:
    """Reconciles the registry's records with the custom resources."""

    def __init__(
        self, registry_client: RegistryClient, namespace_rules: NamespaceRules = NO_NAMESPACE_RULES
    ) -> None:
        self._registry_client = registry_client
        self._namespace_rules = namespace_rules
        self._is_stale = True
        self.external: RecordSet[EntryRef, PersistentInstance] = RecordSet(
            ResourceKind.EXTERNAL,
            claim_external_instance,
            describe_key=lambda ref: f"{_describe_service(ref.service_key)}/{ref.key}",
            get_metadata=lambda definition: definition.entry.metadata,
            save=lambda _, definition: registry_client.save_persistent_instance(definition),
            delete=registry_client.discard_persistent_instance,
        )
        self.policies: RecordSet[ServiceKey, ServiceSettings] = RecordSet(
            ResourceKind.POLICY,
            specs.parse_service_policy,
            describe_key=_describe_service,
            get_metadata=lambda settings: settings.metadata,
            save=registry_client.save_service_settings,
            delete=lambda key: registry_client.save_service_settings(key, None),
            deletes_lost=True,
        )
        self._record_sets: tuple[RecordSet[Any, Any], ...] = (self.external, self.policies)
        self.last_error: Problem | None = None

    def mark_stale(self) -> None:
        """Make the next round reload the registry's records and retry any rejected writes."""
        self._is_stale = True

    def defer_writes(self, resources: Mapping[ResourceKind, Collection[CustomResource]], reason: str) -> None:
        """Resolve conflicts between resources without writing anything. Used during a registry outage."""
        self.resolve_claims(resources)
        self._is_stale = True
        self.last_error = Problem("registry_unreachable", f"cannot reach the registry: {reason}")

    def resolve_claims(self, resources: Mapping[ResourceKind, Collection[CustomResource]]) -> None:
        for record_set in self._record_sets:
            record_set.resolve_claims(resources[record_set.kind], self._namespace_rules)

    async def reconcile_records(
        self,
        resources: Mapping[ResourceKind, Collection[CustomResource]],
        *,
        complete: Collection[ResourceKind],
    ) -> None:
        """Write missing and changed records, and then delete orphaned records.

        Records are deleted only for the kinds in ``complete``, whose resources have been fully listed.
        """
        self.resolve_claims(resources)
        if not complete and not any(resources.values()):
            return  # The CRDs are not installed.
        try:
            if self._is_stale:
                # Clear the flag before reading, so that a call to mark_stale() during the read is not lost.
                self._is_stale = False
                records = await self._registry_client.read_records()
                self.external.replace_records(records.persistent_instances)
                self.policies.replace_records(records.settings)
                self.resolve_claims(resources)
            await self._write_missing_records()
            while any(each.exclude_forbidden(resources[each.kind]) for each in self._record_sets):
                self.resolve_claims(resources)
                await self._write_missing_records()
            if any(each.claims.conflicts for each in self._record_sets):
                self.resolve_claims(resources)  # The winners have become owners by writing their records.
            await run_concurrently(
                request
                for record_set in self._record_sets
                if record_set.kind in complete
                for request in record_set.surplus_requests()
            )
        except Problem as problem:
            self._is_stale = True
            self.last_error = problem
            log.warning("records_not_written", code=problem.code, detail=problem.detail)
        else:
            self.last_error = None

    async def _write_missing_records(self) -> None:
        await run_concurrently(
            request for record_set in self._record_sets for request in record_set.missing_requests()
        )

"""Applies an override, which takes precedence over the values that an instance was registered with.

An override is stored independently of any lease, so it survives a new registration.
``naming/state/effective_overrides.py`` explains which override applies to an instance.
"""

import msgspec

from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import Override


def instance_ref(service: ServiceKey, instance: Instance) -> EntryRef:
    return EntryRef(
        service=service.name,
        namespace=service.namespace,
        group=service.group,
        ip=instance.ip,
        port=instance.port,
        cluster=instance.cluster,
        owner=instance.owner,
    )


def stops_traffic(values: Entry | Override) -> bool:
    """Return whether a registration or an override takes its instance out of service."""
    return values.enabled is False or values.weight == 0


def apply_override(instance: Instance, override: Override) -> Instance:
    return msgspec.structs.replace(
        instance,
        enabled=instance.enabled if override.enabled is None else override.enabled,
        weight=instance.weight if override.weight is None else override.weight,
        metadata=instance.metadata | override.metadata if override.metadata else instance.metadata,
    )

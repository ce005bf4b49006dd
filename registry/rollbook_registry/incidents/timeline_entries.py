"""Converts versions of configurations, events of services, and rollouts to entries of the timeline."""

from typing import Final

from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.timeline import CONFIG, PODS_FAILING, ROLLOUT, SERVICE, TimelineEntry
from rollbook_registry.auth.core.identity import ClientIdentity, format_author
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.records import ConfigRecord, VersionKey
from rollbook_registry.incidents.core.reports import WorkloadEvent
from rollbook_registry.naming.reports.event_history import ADDRESS_AUTHOR_PREFIX, PastEvent

_ACTIONS: Final = {
    "instance.offline": "offline",
    "instance.online": "online",
    "split.set": "split_changed",
    "split.clear": "split_removed",
}
"""Maps audit actions to timeline actions, where they are more specific than the reason of the event."""


def describe_change(
    configs: ConfigCenter, key: VersionKey, record: ConfigRecord, viewer: ClientIdentity
) -> TimelineEntry:
    shown = configs.present_record(record, viewer)
    action = "rolled_back" if record.restored_version else "published"
    return TimelineEntry(
        at=record.changed_at,
        kind=CONFIG,
        namespace=key.config.namespace,
        group=key.config.group,
        name=key.config.data_id,
        action="deleted" if record.is_deleted else action,
        author=record.source or format_author(shown.changed_by) or shown.changed_ip,
        note=record.note,
        version=record.version,
        restored_version=record.restored_version,
        gray=key.gray,
        syntax_error=configs.find_syntax_error(key, record),
    )


def describe_event(event: PastEvent) -> TimelineEntry:
    namespace, group, name = event.service
    return TimelineEntry(
        at=event.at,
        kind=SERVICE,
        namespace=namespace,
        group=group,
        name=name,
        action=_ACTIONS.get(event.action, event.reason.value),
        author=event.by.removeprefix(ADDRESS_AUTHOR_PREFIX),
        instance=event.key,
    )


def describe_workload_event(event: WorkloadEvent, service: ServiceKey) -> TimelineEntry:
    return TimelineEntry(
        at=event.at,
        kind=SERVICE if event.action == PODS_FAILING else ROLLOUT,
        namespace=service.namespace,
        group=service.group,
        name=service.name,
        action=event.action,
        workload=event.workload,
        images=event.images,
        previous_images=event.previous_images,
        differences=event.differences,
    )

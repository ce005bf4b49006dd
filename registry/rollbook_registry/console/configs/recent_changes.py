"""Finds the configurations to show in the overview's activity feed."""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING, NamedTuple

from rollbook.errors import Problem
from rollbook_common.program.pacing import paced
from rollbook_registry.configs.core.records import FORMAL, VersionKey
from rollbook_registry.console.framework.rendering import make_config_url, make_query_url
from rollbook_registry.console.text.translation import gettext

if TYPE_CHECKING:
    from rollbook.model.configs import ConfigKey
    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.configs.core.records import ConfigRecord


class RecentChange(NamedTuple):
    """An entry in the activity feed. ``text`` continues a sentence that starts with the data ID."""

    at: float
    key: ConfigKey
    text: str
    author: str
    note: str


def make_variant_url(key: ConfigKey, gray: str) -> str:
    return make_query_url(make_config_url(key), {"variant": "" if gray == FORMAL else gray})


async def list_recent_changes(
    center: ConfigCenter, viewer: ClientIdentity, *, namespace: str | None = None, limit: int = 10
) -> list[RecentChange]:
    """Return the latest changes to the configurations that the viewer can read, newest first."""
    latest: list[tuple[float, VersionKey, ConfigRecord]] = []
    catalog = center.catalog
    # Newer configurations tend to come last, so starting there avoids most permission checks.
    async for key in paced(reversed(catalog.list_keys() if center.enabled else [])):
        for gray, record in catalog.list_records(key) if namespace in {None, "", key.namespace} else ():
            if (len(latest) < limit or record.changed_at > latest[0][0]) and center.access.can_read(
                viewer, key
            ):
                heapq.heappush(latest, (record.changed_at, VersionKey(key, gray), record))
                if len(latest) > limit:
                    heapq.heappop(latest)
    try:
        changes = [(key, old) for _, key, record in latest for old in (record, *catalog.history(key)[:limit])]
    except Problem:
        return []  # the history is being reloaded, which must not break the overview
    changes.sort(key=lambda change: (change[1].changed_at, change[1].version), reverse=True)
    return [
        RecentChange(
            record.changed_at,
            key.config,
            _describe_change(key.gray, record),
            record.source or name_author(center, record, viewer),
            record.note,
        )
        for key, record in changes[:limit]
    ]


def name_author(center: ConfigCenter, record: ConfigRecord, viewer: ClientIdentity) -> str:
    """Return who published a version, or an empty string if that is unknown or hidden from the viewer."""
    shown = center.present_record(record, viewer)
    return shown.changed_by or shown.changed_ip


def _describe_change(gray: str, record: ConfigRecord) -> str:
    if gray != FORMAL:
        return (
            gettext("gray release %(gray)s ended", gray=gray)
            if record.is_deleted
            else gettext("gray release %(gray)s was published", gray=gray)
        )
    if record.restored_version:
        return gettext(
            "was rolled back to version %(restored_version)s", restored_version=record.restored_version
        )
    return (
        gettext("was deleted")
        if record.is_deleted
        else gettext("was published as version %(version)s", version=record.version)
    )

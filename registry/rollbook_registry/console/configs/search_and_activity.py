"""Finds the configurations to show in the global search and in the overview's activity feed."""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.errors import Problem
from rollbook.patterns import compile_wildcards
from rollbook_common.program.pacing import paced
from rollbook_registry.configs.core.records import FORMAL, VersionKey
from rollbook_registry.configs.core.search import ConfigFilter, make_name_pattern
from rollbook_registry.configs.gray_and_corrupted_search import search_gray_releases
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
from rollbook_registry.console.framework.rendering import make_config_url, make_query_url
from rollbook_registry.console.text.secret_masking import guess_format, mask_secrets
from rollbook_registry.console.text.translation import gettext

if TYPE_CHECKING:
    from rollbook.model.configs import ConfigKey
    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.configs.core.catalog import StoredConfig
    from rollbook_registry.configs.core.records import ConfigRecord

_EXCERPT_CONTEXT: Final = 60


class ConfigMatch(NamedTuple):
    """A search result. ``line`` is 0 and ``excerpt`` is empty if only the name matches."""

    key: ConfigKey
    gray: str
    line: int = 0
    excerpt: str = ""

    @property
    def url(self) -> str:
        return make_variant_url(self.key, self.gray) + (f"#L{self.line}" if self.line else "")


class RecentChange(NamedTuple):
    """An entry in the activity feed. ``text`` continues a sentence that starts with the data ID."""

    at: float
    key: ConfigKey
    text: str
    author: str
    note: str


def make_variant_url(key: ConfigKey, gray: str) -> str:
    return make_query_url(make_config_url(key), {"variant": "" if gray == FORMAL else gray})


class ConfigSearch:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._queue = RequestQueue("searches")

    async def search(
        self, viewer: ClientIdentity, text: str, *, namespace: str | None = None, limit: int = 20
    ) -> list[ConfigMatch]:
        """Search the names and content that the viewer can read, ignoring the case of ASCII letters.

        Masked values never match, and name matches come first. Like the configuration list, the search fails
        with 429 if its queue is full, or with 503 if configurations are unavailable.
        """
        center, wanted, needle = (
            self._center,
            ConfigFilter(namespace=namespace or None),
            text.encode().lower(),
        )
        if not (center.enabled and needle):
            return []
        async with self._queue.take_turn():
            configs = await center.search_configs(wanted, viewer)
            async for first in paced(await search_gray_releases(center, wanted, viewer)):
                configs += center.catalog.gray_versions(first.key.config)
            named: list[StoredConfig] = []
            others: list[StoredConfig] = []
            matches_name = compile_wildcards(make_name_pattern(text.lower()))
            async for config in paced(configs):
                if matches_name(config.key.config.data_id.lower()):
                    named.append(config)
                elif len(others) < 2 * limit and needle in config.content.lower():
                    others.append(config)
            matches = [ConfigMatch(*config.key) for config in named[:limit]]
            for config in others:
                if len(matches) == limit:
                    break
                config_type = guess_format(config.key.config, center.catalog.find_type(config))
                masked = await run_by_size(len(config.content), mask_secrets, config.content, config_type)
                if (at := masked.lower().find(needle)) >= 0:
                    line = masked.count(b"\n", 0, at) + 1
                    matches.append(ConfigMatch(*config.key, line, _make_excerpt(masked, at, len(needle))))
            return matches


def _make_excerpt(content: bytes, at: int, length: int) -> str:
    before = content[max(0, at - _EXCERPT_CONTEXT) : at].rpartition(b"\n")[2]
    after = content[at : at + length + _EXCERPT_CONTEXT].partition(b"\n")[0]
    return (before + after).decode(errors="ignore").strip()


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

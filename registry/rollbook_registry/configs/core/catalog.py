"""The in-memory catalog of configurations and their history.

Only committed records change the catalog, so all replicas go through the same states in the same order.

A version's metadata and content are separate records, which can arrive separately during a reload from etcd.
A version is served only when the MD5 hashes of the two match. Until then, reads fail with 503 rather than
report a missing configuration, because clients respond to "not found" by deleting their cached copy.

The same applies to every configuration that a reload changes, until the whole reload is complete. Readers
therefore never see two revisions side by side, and the old content can be freed before the new one arrives.

A proposal is found only by its exact key or in `ConfigCatalog.proposals`. It never makes a configuration
exist, is not reported as a change, and appears in no list of versions.
"""

import bisect
import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook_common.program.pausable_computations import Steps, finish_steps
from rollbook_registry.auth.core.config_access import has_dubbo_name
from rollbook_registry.configs.core.gray_release_matching import (
    ANY_CLIENT,
    ConfigClient,
    select_gray_release,
    sort_by_precedence,
)
from rollbook_registry.configs.core.history_retention import find_expired_entries, select_deleted_to_purge
from rollbook_registry.configs.core.records import (
    FORMAL,
    PROPOSAL,
    ConfigChange,
    ConfigHistoryChange,
    ConfigRecord,
    ConfigTextChange,
    HistoryKey,
    HistoryRecord,
    VersionKey,
    restore_content,
)
from rollbook_registry.configs.core.size_accounting import measure_entry, measure_record
from rollbook_registry.storage.core.record_kind import RecordChange


class StoredConfig(NamedTuple):
    """A version as it is served to clients: its metadata and its UTF-8 content."""

    key: VersionKey
    record: ConfigRecord
    content: bytes

    def __repr__(self) -> str:
        return f"StoredConfig({self.key}, version={self.record.version})"  # content may be secret


class CatalogGrowth(NamedTuple):
    """A change in the number of configurations and in their size in bytes. Both can be negative."""

    configs: int
    size: int


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class _Version:
    """The records of one version. ``served`` holds the latest metadata and content that match each other."""

    record: ConfigRecord | None = None
    record_bytes: int = 0
    content: bytes = b""
    content_md5: str = ""
    served: StoredConfig | None = None
    history: dict[int, HistoryRecord] = dataclasses.field(default_factory=dict)  # oldest first
    history_bytes: int = 0

    def replace_entry(self, key: HistoryKey, entry: HistoryRecord | None) -> int:
        """Add, replace, or remove a history entry. Return the change in the history's size, in bytes."""
        number = key.version
        growth = measure_entry(key.config, entry) - measure_entry(key.config, self.history.pop(number, None))
        if entry is not None:
            is_newest = not self.history or number > next(reversed(self.history))
            self.history[number] = entry
            if not is_newest:
                self.history = dict(sorted(self.history.items()))
        self.history_bytes += growth
        return growth


_NO_VERSION: Final = _Version()


def _list_gray_releases(versions: Mapping[str, _Version]) -> list[StoredConfig]:
    return [v.served for name, v in _list_published(versions) if name != FORMAL and v.served is not None]


def _list_published(versions: Mapping[str, _Version]) -> Iterable[tuple[str, _Version]]:
    """Return the regular version and the gray releases with their names, leaving out the proposal."""
    if PROPOSAL not in versions:
        return versions.items()
    return [(name, version) for name, version in versions.items() if name != PROPOSAL]


def _share_regular_type(versions: Mapping[str, _Version]) -> None:
    """Serve gray releases with the type of the regular version, which can change independently of them."""
    regular = versions.get(FORMAL, _NO_VERSION).served
    for _, version in _list_published(versions):
        record = version.record
        if version.served is not None and record is not None and record.md5 == version.content_md5:
            if regular is not None and record.type != regular.record.type:
                record = msgspec.structs.replace(record, type=regular.record.type)
            if record != version.served.record:
                version.served = version.served._replace(record=record)


class ConfigCatalog:
    """All configurations, including their gray releases and history.

    Attributes:
        counts: The number of configurations per namespace, excluding deleted configurations.
        stored_bytes: The approximate total size of all metadata, content, and history.
        dubbo_count: The number of configurations that hold Dubbo's metadata. ``dubbo_bytes`` is their size.
        unreadable: The configurations that exist but have a record that cannot be decoded.
        proposals: The metadata of the pending proposals.
        rollouts: The metadata of the regular versions that have an unfinished rollout.
        cached_lists: Results that the pages of a list share until any record, such as a role, changes.
    """

    def __init__(self) -> None:
        self._configs: dict[ConfigKey, dict[str, _Version]] = {}
        self._sorted_keys: list[ConfigKey] = []
        self.counts: Counter[str] = Counter()
        self.stored_bytes = 0
        self.dubbo_count = self.dubbo_bytes = 0
        self.unreadable: frozenset[ConfigKey] = frozenset()
        self.proposals: dict[ConfigKey, ConfigRecord] = {}
        self.rollouts: dict[ConfigKey, ConfigRecord] = {}
        self.cached_lists: dict[object, list[StoredConfig]] = {}
        self._reloading: set[ConfigKey] = set()

    def __len__(self) -> int:
        """Return the number of configurations that have a regular version or a gray release."""
        return self.counts.total()

    # --- changes ---------------------------------------------------------------------------------------

    def apply_changes(self, changes: Iterable[RecordChange]) -> list[ConfigKey]:
        """Apply committed records. Return the configurations in which a served version has changed."""
        self.cached_lists = {}
        touched: dict[VersionKey, _Version] = {}
        for change in changes:
            size_before = self.stored_bytes
            if isinstance(change, ConfigHistoryChange):
                self._apply_history_change(change)
            elif isinstance(change, ConfigChange):
                version = touched[change.key] = self._find_or_add_version(*change.key)
                size = measure_record(change.key.config, change.record)
                self.stored_bytes += size - version.record_bytes
                version.record, version.record_bytes = change.record, size
            elif isinstance(change, ConfigTextChange):
                version = touched[change.key] = self._find_or_add_version(*change.key)
                self.stored_bytes -= len(version.content)
                version.content = change.text.content if change.text is not None else b""
                version.content_md5 = change.text.md5 if change.text is not None else ""
                self.stored_bytes += len(version.content)
            else:
                continue
            if has_dubbo_name(change.key.config):
                self.dubbo_bytes += self.stored_bytes - size_before
        return self._serve_versions(touched)

    def _serve_versions(self, touched: dict[VersionKey, _Version]) -> list[ConfigKey]:
        changed: dict[ConfigKey, None] = {}
        for key, version in touched.items():
            config = key.config
            was_served = version.served is not None or self._is_served(config)
            if key.gray == PROPOSAL:
                self._update_proposal(key, version)
            elif self._update_served(key, version):
                changed[config] = None
                if len(versions := self._configs[config]) > 1:
                    _share_regular_type(versions)
                is_served = version.served is not None or self._is_served(config)
                if is_served is not was_served:
                    self._count_config(config, is_served - was_served)
            if version.record is None:
                self._drop_empty(config, key.gray)
        return [key for key in changed if key not in self._reloading] if self._reloading else list(changed)

    def _count_config(self, config: ConfigKey, difference: int) -> None:
        if has_dubbo_name(config):
            self.dubbo_count += difference
        namespace = config.namespace
        self.counts[namespace] += difference
        if not self.counts[namespace]:
            # Drop zero counts, because clients can use any number of namespaces over time.
            del self.counts[namespace]

    def discard_outdated(self, deletions: Sequence[RecordChange]) -> None:
        """Free records that a reload will replace, and stop serving their configurations until it ends."""
        for change in deletions:
            if isinstance(change, ConfigChange | ConfigTextChange | ConfigHistoryChange):
                self._reloading.add(change.key.config)
        self.apply_changes(deletions)

    def finish_reload(self) -> list[ConfigKey]:
        """Serve the reloaded configurations again, and return them."""
        reloaded, self._reloading = self._reloading, set()
        return list(reloaded)

    @property
    def is_reloading(self) -> bool:
        return bool(self._reloading)

    def list_keys(self) -> list[ConfigKey]:
        """Return the keys of all configurations, including those that are deleted or being reloaded."""
        return list(self._configs.keys() | self._reloading if self._reloading else self._configs)

    def exists(self, key: ConfigKey) -> bool:
        """Return whether a configuration exists. One that is being reloaded is assumed to exist."""
        return key in self._reloading or self._is_served(key)

    def measure_growth(self, changes: Iterable[RecordChange]) -> CatalogGrowth:
        """Return how much the catalog would grow if the changes were applied."""
        count = size = 0
        exists: dict[ConfigKey, dict[str, bool]] = {}
        for key, new in changes:
            versions = self._configs.get(key.config, {})
            version = versions.get(key.gray, _NO_VERSION)
            if isinstance(key, HistoryKey):
                size += measure_entry(key.config, new)
                size -= measure_entry(key.config, version.history.get(key.version))
            elif isinstance(new, ConfigRecord):
                # A record holds the size of the content that belongs to it.
                size += measure_record(key.config, new) + new.size
                size -= version.record_bytes + len(version.content)
                if key.gray == PROPOSAL or (version.served is None) is new.is_deleted:
                    continue  # This change neither adds nor removes a served version.
                if key.config not in exists:
                    exists[key.config] = {name: v.served is not None for name, v in _list_published(versions)}
                exists[key.config][key.gray] = not new.is_deleted
        for config, after in exists.items():
            count += any(after.values()) - self._is_served(config)
        return CatalogGrowth(count, size)

    def _find_or_add_version(self, config: ConfigKey, gray: str) -> _Version:
        versions = self._configs.get(config)
        if versions is None:
            versions = self._configs[config] = {}
            bisect.insort(self._sorted_keys, config)
        version = versions.get(gray)
        if version is None:
            version = versions[gray] = _Version()
        return version

    def _update_served(self, key: VersionKey, version: _Version) -> bool:
        record, before = version.record, version.served
        if record is not None and record.rollout is not None:
            self.rollouts[key.config] = record
        elif self.rollouts and key.gray == FORMAL:
            self.rollouts.pop(key.config, None)
        if record is None or record.is_deleted:
            version.served = None
        elif record.md5 == version.content_md5:
            version.served = StoredConfig(key, record, version.content)
        # If neither branch applies, the content has not arrived yet. A reload from etcd can deliver it in a
        # later chunk.
        return version.served != before

    def _update_proposal(self, key: VersionKey, version: _Version) -> None:
        self._update_served(key, version)
        self.proposals.pop(key.config, None)
        if version.record is not None and not version.record.is_deleted:
            self.proposals[key.config] = version.record

    def _apply_history_change(self, change: ConfigHistoryChange) -> None:
        config, gray, _ = change.key
        version = self._find_or_add_version(config, gray)
        self.stored_bytes += version.replace_entry(change.key, change.entry)
        if version.record is None:
            self._drop_empty(config, gray)

    def _drop_empty(self, config: ConfigKey, gray: str) -> None:
        versions = self._configs.get(config, {})
        version = versions.get(gray)
        if version is None or version.record is not None or version.content_md5 or version.history:
            return
        del versions[gray]
        if not versions:
            del self._configs[config]
            del self._sorted_keys[bisect.bisect_left(self._sorted_keys, config)]

    def _is_served(self, key: ConfigKey) -> bool:
        return any(version.served is not None for _, version in _list_published(self._configs.get(key, {})))

    # --- reading ---------------------------------------------------------------------------------------

    def list_creators_and_content(self, key: ConfigKey) -> list[tuple[str, bytes]]:
        """Return the creator and content of the regular version and of each gray release."""
        self._check_readable(key)
        versions = (version for _, version in _list_published(self._configs.get(key, {})))
        return [(v.record.created_by, v.content) for v in versions if v.record and not v.record.is_deleted]

    def find_config(self, key: ConfigKey, client: ConfigClient = ANY_CLIENT) -> StoredConfig | None:
        """Return the gray release that matches the client, or the regular version if none does.

        Raises:
            Problem: 503 ``store_unavailable`` if the configuration exists but its content is missing or a
                record is unreadable. Reporting "not found" instead would make clients delete their cached
                copies.
        """
        self._check_readable(key)
        versions = self._configs.get(key)
        if versions is None:
            return None
        if len(versions) > 1 or FORMAL not in versions:
            gray = select_gray_release(_list_gray_releases(versions), client)
            if gray is not None:
                return self.find_version(gray.key)
        if client.only_gray or FORMAL not in versions:
            return None
        return self._require_text(key, versions[FORMAL])

    def find_md5(self, key: ConfigKey, client: ConfigClient, known: str) -> str:
        try:
            config = self.find_config(key, client)
        except Problem:
            return known  # the client will be notified once the content is available
        return config.record.md5 if config is not None else ""

    def find_version(self, key: VersionKey) -> StoredConfig | None:
        """Return a specific version, ignoring gray release rules. Raises the same errors as `find_config`."""
        self._check_readable(key.config)
        version = self._configs.get(key.config, {}).get(key.gray)
        return None if version is None else self._require_text(key.config, version)

    @staticmethod
    def _require_text(key: ConfigKey, version: _Version) -> StoredConfig | None:
        record, served = version.record, version.served
        if record is None or not record.md5:
            return None
        # Do not fall back to the previous content, because other replicas may already serve the new content.
        if served is None or served.record.md5 != record.md5 or served.record.version != record.version:
            raise Problem("store_unavailable", f"the content of {key} is missing or unreadable")
        return served

    def find_type(self, config: StoredConfig) -> str:
        """Return the type for displaying a proposal or an old version, preferring the regular version's."""
        formal = self.find_record(VersionKey(config.key.config))
        return (formal if formal is not None and not formal.is_deleted else config.record).type

    def _check_complete(self) -> None:
        """Raise 503 ``store_unavailable`` if a list would be incomplete because of a reload."""
        if self._reloading:
            raise Problem("store_unavailable", "configurations are being reloaded from etcd; try again")

    def _check_loaded(self, key: ConfigKey) -> None:
        if self._reloading and key in self._reloading:
            raise Problem("store_unavailable", f"{key} is being reloaded from etcd; try again")

    def _check_readable(self, key: ConfigKey) -> None:
        self._check_loaded(key)
        if self.unreadable and key in self.unreadable:
            raise Problem(
                "store_unavailable",
                f"{key} has a record that is corrupted or was written by a newer version; look for "
                "record_unreadable in the registry's log",
            )

    def is_damaged(self, key: ConfigKey) -> bool:
        """Return whether a configuration has unreadable metadata, or content that does not match it.

        Such a configuration may still be served from memory, but it would not be after a restart.
        """
        if key in self._reloading:
            return False
        versions = self._configs.get(key, {})
        return key in self.unreadable or not all(
            self.has_stored_content(VersionKey(key, v)) for v in versions
        )

    def has_stored_content(self, key: VersionKey) -> bool:
        """Return whether the store has the content that a version's metadata describes, if it needs any."""
        version = self._configs.get(key.config, {}).get(key.gray, _NO_VERSION)
        return version.record is None or version.record.md5 in {"", version.content_md5}

    def may_have_releases(self, key: ConfigKey) -> bool:
        """Check cheaply whether a configuration may have gray releases. Requires a regular version."""
        return len(self._configs[key]) > 1

    def has_config(self, key: ConfigKey) -> bool:
        """Return whether a configuration has a regular version or a gray release."""
        self._check_loaded(key)
        return self._is_served(key)

    def find_record(self, key: VersionKey) -> ConfigRecord | None:
        """Return the latest record, even for a deleted version. Raises the same errors as `find_config`."""
        self._check_readable(key.config)
        version = self._configs.get(key.config, {}).get(key.gray)
        return version.record if version is not None else None

    def gray_versions(self, key: ConfigKey) -> list[StoredConfig]:
        """Return the gray releases in order of precedence. A client receives the first that matches."""
        self._check_loaded(key)
        return sort_by_precedence(_list_gray_releases(self._configs.get(key, {})))

    def version_keys(self, key: ConfigKey) -> list[VersionKey]:
        """Return the keys of a configuration's versions, including deleted versions that are retained."""
        self._check_loaded(key)
        return [VersionKey(key, gray) for gray, _ in _list_published(self._configs.get(key, {}))]

    def list_records(self, key: ConfigKey) -> list[tuple[str, ConfigRecord]]:
        """Return the name and latest record of each version, including deletions. This never raises."""
        return [(gray, one.record) for gray, one in _list_published(self._configs.get(key, {})) if one.record]

    def iter_keys(self, namespace: str | None = None, start: tuple[str, ...] = ()) -> Iterator[ConfigKey]:
        """Yield the sorted keys from ``start`` on, including deleted ones. Writes can happen meanwhile."""
        self._check_complete()
        first = bisect.bisect_left(self._sorted_keys, max(start, (namespace or "",)))
        for key in self._sorted_keys[first:]:
            if namespace not in {None, key.namespace}:
                return
            self._check_complete()
            yield key

    def iter_configs(self, namespace: str | None = None) -> Iterator[StoredConfig]:
        """Yield the regular version of each configuration, sorted by key."""
        for key in self.iter_keys(namespace):
            if served := self._configs[key].get(FORMAL, _NO_VERSION).served:
                yield served

    def list_served(self, key: ConfigKey) -> list[StoredConfig]:
        """Return the regular version and the gray releases, sorted by name."""
        return [v.served for _, v in sorted(_list_published(self._configs.get(key, {}))) if v.served]

    def iter_version_keys(self) -> Iterator[VersionKey]:
        """Yield the keys of all regular versions and gray releases, including deleted ones."""
        return (
            VersionKey(key, gray)
            for key, versions in self._configs.items()
            for gray in versions
            if gray != PROPOSAL
        )

    def iter_deleted(self) -> Iterator[tuple[VersionKey, ConfigRecord]]:
        """Yield the deleted versions whose records are still retained."""
        self._check_complete()
        for key, versions in self._configs.items():
            for gray, version in versions.items():
                if version.record is not None and version.record.is_deleted:
                    yield VersionKey(key, gray), version.record

    def find_removable(self, size: int) -> list[tuple[VersionKey, ConfigRecord]]:
        """Return the deleted versions to purge to free ``size`` bytes. See `select_deleted_to_purge`."""
        return select_deleted_to_purge(self.iter_deleted(), size, measure=self._measure_deleted)

    def measure_used_bytes(self) -> int:
        """Return the size that would remain if all deleted versions were purged."""
        return self.stored_bytes - sum(
            self._measure_deleted(key, record) for key, record in self.iter_deleted()
        )

    def _measure_deleted(self, key: VersionKey, record: ConfigRecord) -> int:
        return self._configs[key.config][key.gray].history_bytes + measure_record(key.config, record)

    # --- history ---------------------------------------------------------------------------------------

    def history(self, key: VersionKey) -> list[HistoryRecord]:
        """Return the earlier versions, newest first."""
        self._check_loaded(key.config)
        version = self._configs.get(key.config, {}).get(key.gray, _NO_VERSION)
        current = version.record.version if version.record is not None else None
        # A history entry can be written before its successor is committed. Hide it until then.
        return [e for e in reversed(version.history.values()) if current is None or e.version < current]

    def has_version(self, key: HistoryKey) -> bool:
        """Return whether a version is the current one or is still in the history. This never raises."""
        version = self._configs.get(key.config, {}).get(key.gray, _NO_VERSION)
        is_current = version.record is not None and version.record.version == key.version
        return is_current or key.version in version.history

    def restore_version(self, key: HistoryKey) -> StoredConfig | None:
        """Return the version with the given number, reconstructing its content from the history if needed.

        Raises:
            Problem: 500 ``internal`` if the content cannot be reconstructed, for example because a later
                history entry is missing.
        """
        return finish_steps(self.restore_in_steps(key))

    def restore_in_steps(self, key: HistoryKey) -> Steps[StoredConfig | None]:
        """Restore a version, yielding after each history entry. Later writes do not affect the result."""
        entries = self.list_entries_to_replay(key)
        version = self._configs.get(key.config, {}).get(key.gray)
        current = version.served if version is not None else None
        if current is not None and current.record.version == key.version:
            return current
        if not entries or entries[-1].version != key.version or entries[-1].is_deleted:
            return None
        content = current.content if current is not None else b""
        for entry in entries:
            try:
                content = b"" if entry.is_deleted else restore_content(entry, content)
            except Problem:
                content = b""  # keep going: older versions may not depend on this content
            yield
        if compute_md5(content) != entries[-1].md5:
            raise Problem("internal", f"the stored content of version {key.version} is corrupted")
        return StoredConfig(VersionKey(key.config, key.gray), entries[-1], content)

    def list_entries_to_replay(self, key: HistoryKey) -> list[HistoryRecord]:
        return [e for e in self.history(VersionKey(key.config, key.gray)) if e.version >= key.version]

    def expired_history(self, key: VersionKey, now: float) -> list[HistoryKey]:
        """Return the history entries that exceed the retention limits, oldest first."""
        version = self._configs.get(key.config, {}).get(key.gray, _NO_VERSION)
        return find_expired_entries(key, version.history, size=version.history_bytes, now=now)

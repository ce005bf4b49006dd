"""The rules for undoing a burst of configuration changes."""

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.phrases import Phrase
from rollbook_common.api.timeline import TimelineEntry
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.records import ConfigRecord, VersionKey


def group_versions(burst: list[TimelineEntry]) -> dict[ConfigKey, list[int]]:
    """Return the versions that a burst created for each configuration, oldest first."""
    versions: dict[ConfigKey, list[int]] = {}
    for entry in reversed(burst):
        versions.setdefault(entry.config, []).append(entry.version)
    return versions


def find_numbered_record(catalog: ConfigCatalog, key: ConfigKey, version: int) -> ConfigRecord | None:
    """Return a version's record, whether it is the current version or in the history."""
    records = [catalog.find_record(VersionKey(key)), *catalog.history(VersionKey(key))]
    return next((record for record in records if record is not None and record.version == version), None)


def find_restored_version(catalog: ConfigCatalog, key: ConfigKey, versions: list[int]) -> int:
    """Return the version that preceded a burst, or 0 if the configuration did not exist then.

    Raises:
        Problem: 409 if undoing the burst would also undo another change, or if that version is gone.
    """
    current = catalog.find_record(VersionKey(key))
    if current is None or not versions or versions != list(range(versions[0], current.version + 1)):
        raise Problem("conflict", Phrase("it has changed again since"))
    before = find_numbered_record(catalog, key, versions[0] - 1)
    if before is None and versions[0] > 1:
        raise Problem("conflict", Phrase("the previous version is no longer in the history"))
    if before is not None and not before.is_deleted:
        return before.version
    if catalog.gray_versions(key):
        raise Problem("conflict", Phrase("deleting it would also delete its gray releases"))
    return 0

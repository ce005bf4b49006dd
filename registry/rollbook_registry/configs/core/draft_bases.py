"""Tracks the regular version that a gray release or proposal is based on.

Such a draft contains the whole content, so publishing it to all clients would undo every change since its
base. Updating a draft keeps its base, unless the author states that the draft includes a later version.
"""

from rollbook.errors import Problem, bad_value
from rollbook.model.configs import ConfigKey
from rollbook.phrases import Phrase
from rollbook_registry.configs.core.catalog import ConfigCatalog, StoredConfig
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord, VersionKey


def get_current_version(catalog: ConfigCatalog, key: ConfigKey) -> int:
    """Return the number of the regular version, or 0 if there is none."""
    formal = dict(catalog.list_records(key)).get(FORMAL)
    return 0 if formal is None or formal.is_deleted else formal.version


def find_base_version(catalog: ConfigCatalog, key: ConfigKey, draft: ConfigRecord) -> int:
    """Return the number of a draft's base, or 0 if it was made when there was no regular version.

    If publishing the draft would not undo any change, for example because only the description has changed
    since it was made, the current version counts as its base.
    """
    formal = dict(catalog.list_records(key)).get(FORMAL)
    if formal is None:
        return 0
    versions = [formal, *catalog.history(VersionKey(key))]
    number = draft.base_version
    if number is None:
        # The record does not name its base, so assume the version that was current when it was created.
        number = next((old.version for old in versions if old.changed_at <= draft.created_at), 0)
    base_md5 = next((old.md5 for old in versions if old.version == number), None) if number else ""
    return get_current_version(catalog, key) if formal.md5 in {base_md5, draft.md5} else number


def choose_base_version(catalog: ConfigCatalog, key: VersionKey, stated: int | None) -> int:
    """Return the base to store with new content for a draft."""
    if stated is None:
        before = catalog.find_record(key)
        if before is None or before.is_deleted:
            return get_current_version(catalog, key.config)
        return find_base_version(catalog, key.config, before)
    formal = catalog.find_record(VersionKey(key.config))
    if stated > (formal.version if formal is not None else 0):
        raise bad_value("base_version", stated, "a version number from the configuration's history")
    return stated


def check_rollout_is_current(catalog: ConfigCatalog, key: VersionKey, md5: str, stated: int | None) -> None:
    """Raise 409 if a rollout repeats an unfinished attempt and would undo a version published since then.

    Publishing a regular version ends the gray release of an interrupted rollout. The version that the
    interrupted rollout was based on must therefore be looked up in the gray release's history.
    """
    base, current = stated, get_current_version(catalog, key.config)
    if base is None:
        attempt = next((old for old in catalog.history(key) if old.md5 == md5), None)
        if attempt is None:
            return
        base = find_base_version(catalog, key.config, attempt)
        if any(old.md5 == md5 and old.version > base for old in catalog.history(VersionKey(key.config))):
            return  # The attempt was promoted, so this rollout is a deliberate return to that version.
    if base != current:
        raise Problem(
            "conflict",
            f"{key.config} has changed since version {base}, which this content is based on, so rolling it "
            f"out would undo those changes. Merge version {current} into the content, or overwrite it with "
            f"base_version={current} (--base-version in the CLI)",
            field="base_version",
        )


def check_base_is_current(catalog: ConfigCatalog, draft: StoredConfig, stated: int | None) -> None:
    """Raise 409 if publishing a draft would undo a version that the publisher has not acknowledged."""
    key = draft.key.config
    base = find_base_version(catalog, key, draft.record) if stated is None else stated
    if base != (current := get_current_version(catalog, key)):
        raise Problem(
            "conflict",
            Phrase(
                "%(config)s has changed since version %(base)s, which this content is based on, so "
                "publishing it would undo those changes. Merge them in the console's editor, or overwrite "
                "them with base_version=%(current)s (--base-version in the CLI)",
                config=key,
                base=base,
                current=current,
            ),
            field="base_version",
        )

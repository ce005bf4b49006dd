"""Prevents a restore from undoing changes that ConfigMaps and staged rollouts have made since the backup.

A ConfigMap is the source of truth for its configurations. Overwriting them from a backup would serve old
content to all pods until the operator notices. Restoring a rollout's gray release would be worse, because its
content may have been withdrawn as harmful, and no process would stop the release again.
"""

from collections.abc import Iterable

from rollbook.model.configs import BETA, FORMAL
from rollbook_common.rollouts.settings import SOURCE_PREFIX
from rollbook_registry.configs.core.records import (
    CONFIG_TEXTS,
    CONFIGS,
    ConfigChange,
    ConfigRecord,
    ConfigTextChange,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.move_state import digest_value
from rollbook_registry.tools.records.digests import IndexedStore
from rollbook_registry.tools.records.import_input import ImportInput
from rollbook_registry.tools.records.write_order import name_unit


async def find_kept_configs(wanted: ImportInput, target: IndexedStore) -> set[str]:
    """Return the units (see `name_unit`) that a ConfigMap owns in the store and that the input would change.

    A damaged configuration is not kept, so that a restore can repair it.
    """
    # Read the latest values, because the operator may be changing them.
    kept = set()
    for key in _list_formal_versions(target.digests):
        value = await target.store.read_value(key)
        record = _decode_record(key, value)
        if record is None or not record.source.startswith(SOURCE_PREFIX):
            continue
        is_unchanged = wanted.digests.get(key) == target.digests[key] == digest_value(value)
        if is_unchanged and record.rollout is None:
            continue
        text_key = CONFIG_TEXTS.name + key.removeprefix(CONFIGS.name)
        found = RECORD_CODEC.decode_record(KeyChange(text_key, await target.store.read_value(text_key)))
        is_intact = (
            isinstance(found, ConfigTextChange) and (found.text.md5 if found.text else "") == record.md5
        )
        # A publish between the two reads also causes a mismatch, which must not be mistaken for damage.
        if is_intact or await target.store.read_value(key) != value:
            kept.add(name_unit(key))
    return kept


def drop_rollout_releases(wanted: ImportInput) -> list[str]:
    """Remove from the input any gray release that a rollout created.

    Return the names of the affected configurations, in the format of `name_unit`.
    """
    units = set(map(name_unit, wanted.inventory.staged_releases))
    for key in list(wanted.digests):
        if name_unit(key) in units and key.split("/")[4:5] == [BETA]:
            del wanted.digests[key]
    return sorted(units)


def _list_formal_versions(keys: Iterable[str]) -> list[str]:
    return [key for key in keys if key.startswith(f"{CONFIGS.name}/") and key.endswith(f"/{FORMAL}")]


def _decode_record(key: str, value: bytes | None) -> ConfigRecord | None:
    found = RECORD_CODEC.decode_record(KeyChange(key, value))
    return found.record if isinstance(found, ConfigChange) else None

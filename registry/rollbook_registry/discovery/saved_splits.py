"""Applies the traffic splits that the operator has saved, while the registry is missing their records."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import ServiceSettings
from rollbook_common.kubernetes.saved_splits import decode_splits
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.runtime.essential_tasks import stop_task

log = structlog.get_logger("rollbook.records")

POLL_INTERVAL: Final = 2.0


@contextlib.asynccontextmanager
async def use_saved_splits(registry: Registry) -> AsyncIterator[None]:
    """Apply the saved splits if the registry has lost its settings.

    A split applies until its service's settings are written or deleted, or until it is removed from the file.
    It remains in effect after the initial sync, because the operator may be down. Splits are not written to
    the store, because they would make an empty store appear to have data.
    """
    path, records = registry.settings.saved_splits_file, registry.catalog.durable_records
    if not path or not records.may_have_lost_settings or not (splits := await _read_splits(path)):
        yield
        return
    registry.apply(lambda c, now: c.record_changes.replace_saved_splits(splits, now))
    log.info("saved_splits_applied", services=len(splits))
    task = asyncio.create_task(_follow_removals(registry, path), name="saved splits")
    try:
        yield
    finally:
        await stop_task(task)


async def _follow_removals(registry: Registry, path: Path) -> None:
    """Drop the splits of policies that were deleted while no operator was running."""
    records = registry.catalog.durable_records

    def keep_only(listed: dict[ServiceKey, ServiceSettings]) -> None:
        kept = {key: settings for key, settings in records.saved_splits.items() if key in listed}
        registry.apply(lambda c, now: c.record_changes.replace_saved_splits(kept, now))

    while records.saved_splits:
        await asyncio.sleep(POLL_INTERVAL)
        if (listed := await _read_splits(path)) is not None:
            keep_only(listed)


async def _read_splits(path: Path) -> dict[ServiceKey, ServiceSettings] | None:
    try:
        return decode_splits(await asyncio.to_thread(path.read_bytes))
    except FileNotFoundError:
        pass  # The operator has not saved anything yet.
    except (OSError, ValueError, msgspec.DecodeError, Problem) as error:
        log.warning("saved_splits_unreadable", file=str(path), detail=str(error))
    return None

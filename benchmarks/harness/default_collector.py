"""Runs the registry with Python's default garbage collection thresholds.

The registry still freezes the objects created during startup and records collection pauses.
"""

import gc
from typing import Self

from rollbook_registry.app import cli
from rollbook_registry.runtime.garbage_collection import GarbageCollector


class DefaultCollector(GarbageCollector):
    def __enter__(self) -> Self:
        super().__enter__()
        gc.set_threshold(*self._thresholds)
        return self

    def collect_garbage(self) -> None:
        pass


if __name__ == "__main__":
    cli.GarbageCollector = DefaultCollector  # type: ignore[attr-defined]  # patches the imported name
    cli.main()

"""``python -m benchmarks.harness.default_collector``: the registry with Python's default garbage collection.

The objects created at start are frozen, as in the registry. Pauses are counted too.
"""

from __future__ import annotations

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
    cli.GarbageCollector = DefaultCollector  # type: ignore[attr-defined]  # the very name that it looks up
    cli.main()

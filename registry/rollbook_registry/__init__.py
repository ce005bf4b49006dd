"""The Rollbook registry server, which stores services and configurations and pushes changes to clients.

The packages form layers, from ``app`` down to ``runtime``. They all share one event loop, so the in-memory
state needs no thread locks, but long-running work must be split into short steps. See
``docs/development/architecture.md`` for an overview.
"""

from rollbook_common.program.lean_imports import use_lean_imports
lazy from rollbook_common.program.extras import check_extra_packages

use_lean_imports()
check_extra_packages("registry")  # noqa: TID255  # the import must follow the call above

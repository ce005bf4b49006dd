"""The Rollbook registry server, which stores services and configurations and pushes changes to clients.

The core, in ``naming`` and ``subscriptions``, is synchronous and performs no I/O. ``registry.py`` connects it
to a clock and dispatches its events, and ``server.py`` adds the APIs, storage, and replication. All of this
shares one event loop, so the catalog needs no locks, but long-running work must be split into short steps.
See ``docs/development/architecture.md`` for an overview.
"""

from rollbook_common.program.extras import check_extra_packages

check_extra_packages("registry")

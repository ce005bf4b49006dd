"""The in-memory catalog of services, instances, and leases.

The concepts are defined in ``model/``. Publishers register entries under leases (``leases.py``). The entries
for one pod or endpoint are merged into instances (``merge.py``), which make up each service's instance list
(``services.py``). Only ``merge.py`` decides which instances are visible.

``state/`` holds the indexes, and ``commands/``, ``expiry.py``, and ``quotas.py`` decide which changes to them
are allowed. ``catalog.py`` assembles these parts. Each command reports its effects as events, from which
``reports/`` builds its histories.

The package performs no I/O and never reads a clock. Callers pass in the current time, so the same code runs
in the server and in simulations with virtual time.
"""

"""Persistence of leases, so that a restarted registry can serve instances before their clients reconnect.

Periodic snapshots capture the catalog, and a journal records the removals between them. Registrations need no
journal, because publishers register again when they reconnect. Durable records are stored separately, by the
``storage`` package.
"""

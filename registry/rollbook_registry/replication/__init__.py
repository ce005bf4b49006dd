"""Peer-to-peer replication of leases and their instances between registry replicas.

Any replica handles any request immediately and propagates the result asynchronously, so the catalog is highly
available and eventually consistent. Durable records are not replicated here; they are stored in etcd.

The protocol is a state machine without I/O (``core/``, starting at ``distro.py``), which lets the tests run
it on a simulated network. ``replicator.py`` connects it to the catalog and the event loop, and
``peer_connections.py`` provides the connections. When two replicas write the same lease,
:mod:`rollbook_registry.naming.model.write_conflicts` decides which write wins. See
``docs/development/replication.md`` for the design.
"""

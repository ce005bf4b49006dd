"""The replication protocol. These modules perform no I/O."""

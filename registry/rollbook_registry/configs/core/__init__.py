"""The rules and the in-memory state of configurations. These modules perform no I/O."""

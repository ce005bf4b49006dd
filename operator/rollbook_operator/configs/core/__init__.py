"""The configurations that ConfigMaps define, and who owns them. These modules perform no I/O."""

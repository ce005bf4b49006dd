"""The specs, ownership and status conditions of custom resources. These modules perform no I/O."""

"""The specs and status conditions of custom resources. These modules perform no I/O."""

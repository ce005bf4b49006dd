"""The xDS protocol. These modules perform no I/O."""

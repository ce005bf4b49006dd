"""The limits that apply to client connections. These modules perform no I/O."""

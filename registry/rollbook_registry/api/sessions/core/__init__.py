"""The server side of the session protocol. These modules perform no I/O."""

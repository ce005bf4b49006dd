"""The rules of authentication and authorization, and their records. These modules perform no I/O."""

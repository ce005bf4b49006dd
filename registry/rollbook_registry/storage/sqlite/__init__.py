"""The SQLite store, which keeps the durable records of a single registry."""

"""The data structures of the catalog."""

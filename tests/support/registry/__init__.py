"""Registries, catalogs, and expensive requests."""

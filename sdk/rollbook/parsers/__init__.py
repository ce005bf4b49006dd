"""Parsers that turn configuration content into Python values. They perform no I/O."""

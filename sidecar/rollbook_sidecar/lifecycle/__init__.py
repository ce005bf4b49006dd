"""Registers the application, checks its health, and drains it."""

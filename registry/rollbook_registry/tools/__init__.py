"""Maintenance commands that ship in the registry image."""

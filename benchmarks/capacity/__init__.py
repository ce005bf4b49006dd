"""Fills an installation to its default limits and measures its size."""

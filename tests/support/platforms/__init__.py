"""Differences between Linux and macOS."""

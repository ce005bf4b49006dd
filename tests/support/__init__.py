"""Helpers that several test suites share, grouped by subject."""

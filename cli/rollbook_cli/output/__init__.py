"""Renders command results as tables, JSON, YAML or full-screen views."""

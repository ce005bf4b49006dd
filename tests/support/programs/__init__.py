"""Runs and controls Rollbook's programs and external tools."""

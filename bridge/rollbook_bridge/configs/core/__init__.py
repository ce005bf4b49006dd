"""Decides which configurations to write, and when. These modules perform no I/O."""

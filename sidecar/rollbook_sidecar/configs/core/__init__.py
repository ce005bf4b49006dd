"""Decides what the files should contain and which processes to signal. These modules perform no I/O."""

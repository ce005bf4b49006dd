"""Runs the child processes of ``rollbook dev`` and ``rollbook register``, and cleans up after them."""

"""Keeps the former entry points of the ``rollbook`` command working. The command is in ``rollbook_cli``."""

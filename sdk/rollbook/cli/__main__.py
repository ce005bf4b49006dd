"""Runs the ``rollbook`` command as ``python -m rollbook.cli``."""

from rollbook.cli.commands import main

main()

"""Runs the bridge as ``python -m rollbook_bridge``."""

from rollbook_bridge.cli import main

main()

"""Determines what pods and custom resources ask Rollbook to register. These modules perform no I/O."""

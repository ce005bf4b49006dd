"""The rules that several controllers or the webhook share, such as what a pod asks Rollbook to register.

These modules perform no I/O.
"""

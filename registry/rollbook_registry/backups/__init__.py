"""Scheduled backups: their files, their schedule, their rotation, and their status.

The schedule runs ``rollbook-records backup`` as a child process. The backup therefore neither delays the
registry's event loop nor leaves memory behind, and a manual backup takes exactly the same path.
"""

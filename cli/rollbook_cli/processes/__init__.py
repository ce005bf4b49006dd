"""The child processes of ``rollbook dev`` and ``rollbook register``, and the hooks of the watch commands.

``children`` starts and stops them. ``watchdog`` runs as a separate program and cleans up even if the command
is killed.
"""

"""The ``rollbook dev`` command, which runs a registry, an application and its sidecars on one machine.

``command`` validates the options, ``session`` starts and stops the components in order, and ``processes``
manages the child processes. ``process_guard`` runs as a separate program and cleans up even if the command
is killed.
"""

"""The ``rollbook dev`` command, which runs a registry, an application and its sidecars on one machine.

``command`` validates the options, and ``supervisor`` starts and stops the components in order.
"""

"""Supervision of background tasks, and tuning of the Python runtime.

The modules that change process-wide state, such as the garbage collector, are activated by the command-line
entry point rather than by ``RegistryServer``.
"""

"""Mechanisms that every layer uses, and tuning of the Python runtime.

A request should not block the event loop for more than 100 ms or allocate more than 64 MiB. Work that grows
with the amount of data therefore pauses regularly (`pacing` and `pausable_computations`), and other requests
can change the state during a pause.

The modules that change process-wide state, such as the garbage collector and imports, are activated by the
command-line entry point rather than by ``RegistryServer``.
"""

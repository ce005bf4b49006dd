"""Provides configurations to the application, through the lookup API and as files.

``cache`` holds the watched configurations in memory, and ``copies`` persists them across restarts.
``lookups`` serves them over HTTP. ``files`` keeps the mounted files in sync, using ``file_plan`` to decide
what to write, ``directory`` to write it atomically, and ``reload`` to notify the application. For a signal,
``processes`` finds the application and ``signal_plan`` decides which of its processes can receive it.
``service`` wires these parts together.

The package is imported on first use, so sidecars that do not use configurations pay no memory cost.
"""

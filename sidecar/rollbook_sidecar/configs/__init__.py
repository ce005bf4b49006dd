"""Provides configurations to the application, through the lookup API and as files.

``cache`` holds the watched configurations in memory, and ``disk_cache`` persists them across restarts.
``assembly`` wires the modules together. A change reaches a mounted file in these steps:

- The registry pushes the content, and the client acknowledges it on receipt.
- ``mounted_files`` asks ``core.unavailable_configs`` what to write, and ``file_writer`` replaces the files.
- ``reload`` notifies the application. For a signal, ``process_table`` finds the application, and
  ``core.signal_targets`` decides which of its processes can receive it.
- After each step, ``delivery_status`` reports the progress to the registry.

The package is imported on first use, so sidecars that do not use configurations pay no memory cost.
"""

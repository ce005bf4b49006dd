"""Service discovery, which runs the catalog on the event loop and delivers and saves its changes.

Every change to the catalog goes through `registry.Registry`, which dispatches the resulting events before any
other code can run.
"""

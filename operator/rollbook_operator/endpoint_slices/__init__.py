"""Maintains the EndpointSlices of Kubernetes Services that take their endpoints from the registry.

``services`` interprets a Service, ``endpoints`` turns instances into endpoints, and ``planner`` distributes
them over slices. These modules perform no I/O. ``controller`` connects them to the API server and the
registry. The operator imports this package only if ``--endpoint-slices`` is set.
"""

"""Maintains the EndpointSlices of Kubernetes Services that take their endpoints from the registry.

In ``core``, ``service_annotations`` interprets a Service, ``endpoints`` turns instances into endpoints, and
``planner`` distributes them over slices. ``pod_index`` and ``transitions`` cover outages and departing
instances, and ``leftovers`` describes slices that Kubernetes has abandoned. ``controller`` connects them to
the API server and the registry. The operator imports this package only if ``--endpoint-slices`` is set.
"""

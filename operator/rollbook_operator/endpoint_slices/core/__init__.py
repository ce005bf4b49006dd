"""Computes the EndpointSlices of a Service. These modules perform no I/O."""

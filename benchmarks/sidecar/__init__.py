"""Benchmarks of the sidecar."""

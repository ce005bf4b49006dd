"""Benchmarks that need a Kubernetes cluster."""

"""Benchmarks of a single registry."""

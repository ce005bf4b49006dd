"""Benchmarks of the Nacos APIs and the bridge."""

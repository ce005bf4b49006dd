"""Benchmarks of load balancing and of the SDK's copy of an instance list."""

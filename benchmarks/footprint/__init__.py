"""Benchmarks of each program's startup time and memory usage."""

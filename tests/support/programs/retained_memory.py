"""Measures the memory that a piece of code leaves allocated."""

import tracemalloc


def measure_retained_mib(action, count):
    """Call ``action(n)`` for each ``n`` below ``count``, and return the peak MiB retained between calls."""
    most = 0
    tracemalloc.start()
    try:
        for n in range(count):
            action(n)
            most = max(most, tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    return most / 2**20

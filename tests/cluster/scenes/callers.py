"""Starts pods that call a service continuously (``traffic.py``), and reads their results."""

import time

from scenes.stage import wait_until

WAYS = ("pick", "proxy")


def start_traffic(stage, *, service="orders", ways=WAYS):
    """Start one caller per routing mode, wait until each succeeds, and return the pod names."""
    for way in ways:
        stage.caller(way, service, way=way)
    wait_until(lambda: all(count_successes(stage, way) for way in ways), what="requests succeed")
    return ways


def count_successes(stage, caller):
    return sum(line.get("answered", 0) for line in stage.lines(caller))


def failed_requests(stage, callers):
    """Wait for the requests that are in flight, then return all failures so far."""
    now = time.time()

    def known():
        lines = [stage.lines(caller) for caller in callers]
        return (
            all(any(line.get("since", 0) > now for line in caller_lines) for caller_lines in lines) and lines
        )

    lines = wait_until(known, what="in-flight requests complete")
    return [line for caller_lines in lines for line in caller_lines if "failed" in line]

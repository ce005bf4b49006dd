"""The timeouts that end a hung test, and a function that waits for a condition.

These timeouts are never part of what a test asserts, so they are far longer than a passing test needs. To
show that something happens without waiting for one of Rollbook's timers, set that timer to ``NEVER``.
"""

import asyncio
import inspect
import os
import time

FACTOR = float(os.environ.get("TEST_TIMEOUT_FACTOR") or 1)
"""Multiplies every timeout, including pytest's limit for each test. Raise it on a very slow machine."""

TIMEOUT = round(60 * FACTOR)
"""The seconds to wait for a response, an event, or a process."""

LONG_TIMEOUT = round(300 * FACTOR)
"""The seconds to wait for something that can take a minute, such as a rollout on Kubernetes."""

NEVER = 3600.0
"""The duration to set for a Rollbook timer that must not fire during the test."""


async def until(condition, timeout=TIMEOUT):
    """Poll a function or a coroutine function until it returns a true value, and return that value."""
    deadline = time.monotonic() + timeout
    while True:
        value = condition()
        if inspect.iscoroutine(value):
            value = await value
        if value:
            return value
        assert time.monotonic() < deadline, f"timed out after {timeout:g} s waiting for {condition}"
        await asyncio.sleep(0.005)

"""Checks of CPU time whose results do not depend on the speed of the machine."""

import time

GROWTH = 16
"""How much larger the second input of `assert_linear_time` is. Quadratic work would grow 256-fold."""

ATTEMPTS = 3
"""Noise can make one attempt fail, whereas quadratic work makes every attempt fail."""

MIN_MEASUREMENT = 0.005
"""An action is repeated for at least this many seconds, because a shorter measurement is mostly noise."""

REFERENCE_SECONDS = 0.025
"""The CPU time that `_do_reference_work` takes on the reference machine."""


def _measure(action):
    """Return the CPU time of one call."""
    calls, started = 0, time.thread_time()
    while (elapsed := time.thread_time() - started) < MIN_MEASUREMENT or not calls:
        action()
        calls += 1
    return elapsed / calls


def assert_linear_time(action, size):
    """Assert that the CPU time of ``action(size)`` grows about linearly with the size."""
    for _ in range(ATTEMPTS):
        small, large = _measure(lambda: action(size // GROWTH)), _measure(lambda: action(size))
        if large < 4 * GROWTH * small:
            return
    raise AssertionError(f"{GROWTH} times the input took {large / small:.0f} times as long")


def _do_reference_work():
    for _ in range(50):
        sorted({f"name-{number}": number for number in range(1000)})


def measure_slowdown():
    """Return how many times slower this machine is than the reference machine, or 1 if it is faster.

    Multiply a budget for CPU time by this factor. Measure it right after the work that the budget applies to,
    because the speed of a shared machine changes from one minute to the next.
    """
    return max(1, _measure(_do_reference_work) / REFERENCE_SECONDS)

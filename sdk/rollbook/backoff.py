"""Exponential backoff, which all retry loops share."""

from typing import Final

_MAX_DOUBLINGS: Final = 64
"""Keeps the delay from overflowing a float during a long outage."""


def compute_backoff(retries: int, first: float, longest: float) -> float:
    """Return the delay before a retry. It starts at ``first`` and doubles with each retry, up to ``longest``.

    If many clients can fail at the same time, wait for a random fraction of the delay, so that they do not
    all retry together.
    """
    return min(longest, first * 2.0 ** min(retries, _MAX_DOUBLINGS))

"""Exit codes of the ``rollbook`` command. Scripts depend on them, so the values must not change.

Click sets two codes on its own: 1 for a ``ClickException`` and 2 for a ``UsageError``.
"""

import signal
from typing import Final

SUCCESS: Final = 0

FAILURE: Final = 1
"""The command failed, or a check that it ran did not pass."""

NOT_FOUND: Final = 1
"""The requested object does not exist."""

DIFFERENCES_FOUND: Final = 1
"""A comparison completed and found differences."""

COMPARISON_FAILED: Final = 2
"""A comparison could not be completed. As in ``diff(1)``, code 1 is reserved for differences."""


def for_signal(number: int) -> int:
    """Return the code that a shell reports for a process terminated by this signal."""
    return 128 + number


INTERRUPTED: Final = for_signal(signal.SIGINT)

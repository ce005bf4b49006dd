"""Decides when to retry a configuration that could not be copied, and which errors are transient."""

from typing import Final

from rollbook.backoff import compute_backoff

MAX_SILENT_FAILURES: Final = 7
MAX_TRANSIENT_DELAY: Final = 5.0
MAX_REJECTED_DELAY: Final = 120.0

_RACE_CODES: Final = {"precondition_failed", "conflict", "not_found"}
TRANSIENT_CODES: Final = {"registry_unreachable", "store_unavailable", *_RACE_CODES}


def compute_retry_delay(failures: int, *, is_transient: bool) -> float:
    first, longest = (0.05, MAX_TRANSIENT_DELAY) if is_transient else (1, MAX_REJECTED_DELAY)
    return compute_backoff(failures, first, longest)

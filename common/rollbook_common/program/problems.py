"""Suppresses the errors that a request is expected to cause."""

import contextlib
from collections.abc import Iterator

from rollbook.errors import Problem


@contextlib.contextmanager
def suppress_problem(*codes: str) -> Iterator[None]:
    """Like `contextlib.suppress`, but only for a `Problem` with one of these codes."""
    try:
        yield
    except Problem as problem:
        if problem.code not in codes:
            raise

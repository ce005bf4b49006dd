"""Detects load balancing strategy names that may be misspelled.

An unknown name cannot be an error, because callers may have a plugin that is not installed on this machine.
"""

from rollbook.balance import STRATEGIES, check_strategy
from rollbook.errors import Problem
from rollbook_common.settings.declarations import find_closest_name


def describe_unknown_strategy(name: str | None) -> str:
    """Return a warning if no built-in or installed strategy has this name, or else an empty string."""
    if name is None:
        return ""
    try:
        check_strategy(name)
    except Problem:
        suggestion = find_closest_name(name, STRATEGIES)
        hint = (
            f"did you mean {suggestion}?"
            if suggestion
            else f"the built-in strategies are {', '.join(STRATEGIES)}."
        )
        return f"unknown strategy {name!r}; {hint} Callers can use it only if a plugin provides it."
    return ""

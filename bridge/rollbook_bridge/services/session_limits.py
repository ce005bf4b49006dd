"""Rollbook's limits for one session or connection. The bridge opens more of them to stay within these."""

import dataclasses
from typing import Final

from rollbook.errors import Problem
from rollbook.model.limits import MAX_ENTRIES_PER_FRAME

_LIMIT_BY_SETTING: Final = {"--max-entries": "entries", "--max-subscriptions": "subscriptions"}


@dataclasses.dataclass
class SessionLimits:
    """Starts within the defaults, and learns lower limits from the server's errors."""

    # This is half of the default, because a heartbeat must be able to name all unhealthy entries.
    entries: int = MAX_ENTRIES_PER_FRAME
    subscriptions: int = 10_000

    def learn_from(self, problem: Problem) -> bool:
        """Return whether the error reports one of these limits, and apply the limit if it does."""
        name = _LIMIT_BY_SETTING.get(problem.setting)
        if name is None or problem.limit is None:
            return False
        setattr(self, name, min(problem.limit, getattr(self, name)))
        return True


def is_rejection(problem: Problem) -> bool:
    """Return whether an error concerns a request's content, so that repeating the request is pointless."""
    if problem.code == "limit_reached":
        # Unlike a rate limit, a Rollbook quota comes from a setting.
        return bool(problem.setting) and problem.setting not in _LIMIT_BY_SETTING
    return problem.code in {"bad_value", "forbidden"}

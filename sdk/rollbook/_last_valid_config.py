"""The state that the callers watching one configuration share, including its last valid parsed value."""

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from rollbook._waiters_and_coalescing import ChangeNotifier
from rollbook.config_view import ConfigView
from rollbook.errors import Problem, copy_problem
from rollbook.model.config_versions import ConfigVersion
lazy from rollbook.parsers.values import parse_config_value

MAX_UNPARSED_VERSIONS: Final = 5
"""Number of earlier, unparsed versions to keep as fallbacks in case the latest content is invalid."""


class ParsedValue:
    """Lazily parses a configuration, and caches the value of the latest version that is valid."""

    def __init__(self) -> None:
        self._unparsed: deque[ConfigVersion] = deque(maxlen=MAX_UNPARSED_VERSIONS)
        # The MD5 hash and format of the last content parsed, so that unchanged content is not parsed again.
        self._newest = ("", "")
        self._value: Any = None
        self._problem: Problem | None = None
        self.has_value = False
        self.on_parsed: Callable[[ConfigVersion | None], None] = lambda _: None
        """Receives the newest version if it is invalid, and ``None`` if it is valid."""

    @property
    def is_used(self) -> bool:
        return self.has_value or self._problem is not None

    def add_replaced_version(self, version: ConfigVersion) -> None:
        if not version.exists:
            return
        if (version.md5, version.format) != self._newest:
            self._unparsed.append(version)
        elif self._problem is None:
            self._unparsed.clear()  # The cached value is newer than these fallbacks.

    def parse_newest(self, newest: ConfigVersion) -> tuple[Any, Problem | None]:
        """Return the latest valid value, along with the parse error if the newest content is invalid."""
        identity = (newest.md5, newest.format)
        if identity != self._newest:
            self._newest, self._problem = identity, None
            candidates = [*self._unparsed, newest]
            self._unparsed.clear()
            while candidates:
                version = candidates.pop()
                try:
                    self._value = (
                        None if version.text is None else parse_config_value(version.text, version.format)
                    )
                except Problem as problem:
                    self._problem = self._problem or problem
                else:
                    self.has_value = True
                    break
            self.on_parsed(newest if self._problem else None)
        return self._value, self._problem


class SharedConfig(ChangeNotifier):
    """The state shared by all callers that watch one configuration.

    Attributes:
        users: Number of `Client.config` blocks that are open or waiting for the first response.
        is_followed: Whether a `Client.follow_config` call keeps the subscription open.
    """

    def __init__(self, view: ConfigView) -> None:
        super().__init__()
        self.view = view
        self.parsed = ParsedValue()
        self.users = 0
        self.is_followed = False
        self.is_refused = False

    async def wait_for_first_answer(self, ask_again: Callable[[], None]) -> None:
        """Wait until a version is available, retrying the subscription if it was rejected earlier.

        If the registry's store is unavailable, this keeps waiting, just as it does while disconnected.
        """
        known_problem = self.view.problem
        if known_problem is not None:
            ask_again()
        while self.view.current is None:
            problem = self.view.problem
            if problem is not None and problem is not known_problem and not is_temporary(problem):
                raise copy_problem(problem)
            await self.wait_for_next_change()


def is_temporary(problem: Problem) -> bool:
    """Return whether the registry will send the configuration automatically once its store recovers."""
    return problem.code == "store_unavailable"

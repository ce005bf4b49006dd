"""Tracks the configurations that a client's callers are watching.

Callers that watch the same configuration share one subscription and one parsed value. The subscription is
reference-counted and ends when the last caller stops using it.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from rollbook import events
from rollbook._change_tracker import ChangeNotifier
from rollbook.errors import Problem, copy_problem

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook._session.core.state import SessionState
    from rollbook.config_view import ConfigView
    from rollbook.configs import ConfigRef, ConfigVersion

log = logging.getLogger("rollbook.client")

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
                # Imported lazily because most programs never ask for a parsed value.
                from rollbook.parsers.values import parse_config_value  # noqa: PLC0415

                try:
                    self._value = (
                        None if version.text is None else parse_config_value(version.text, version.format)
                    )
                except Problem as problem:
                    self._problem = self._problem or problem
                else:
                    self.has_value = True
                    break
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
            if problem is not None and problem is not known_problem and not _is_temporary(problem):
                raise copy_problem(problem)
            await self.wait_for_next_change()


def _is_temporary(problem: Problem) -> bool:
    """Return whether the registry will send the configuration automatically once its store recovers."""
    return problem.code == "store_unavailable"


class ConfigTable:
    """Connects the session's configuration views to the callers that use them.

    Args:
        session: Session that owns the views.
        schedule_retry: Called when the registry rejects a configuration subscription.
    """

    def __init__(self, session: SessionState, schedule_retry: Callable[[], None]) -> None:
        self._session = session
        self._schedule_retry = schedule_retry
        self._configs: dict[ConfigRef, SharedConfig] = {}

    def get_or_add(self, config: ConfigRef, known: ConfigVersion | None = None) -> SharedConfig:
        shared = self._configs.get(config)
        if shared is None:
            shared = self._configs[config] = SharedConfig(self._session.follow_config(config, known))
        return shared

    def unfollow(self, config: ConfigRef) -> None:
        shared = self._configs.get(config)
        if shared is not None:
            shared.is_followed = False
            self.end_if_unused(config)

    def end_if_unused(self, config: ConfigRef) -> None:
        shared = self._configs.get(config)
        if shared is not None and not (shared.users or shared.is_followed):
            del self._configs[config]
            self._session.unfollow_config(config)
            shared.end_notifications(Problem("not_followed", f"the subscription to {config} has ended"))

    def end_all(self, problem: Problem) -> None:
        for shared in self._configs.values():
            shared.end_notifications(problem)

    def refresh_refused(self) -> None:
        for config, shared in self._configs.items():
            if shared.view.problem is not None:
                self._session.refresh_config(config)

    def handle_config_event(
        self, event: events.ConfigChanged | events.ConfigConfirmed | events.ConfigRefused
    ) -> None:
        shared = self._configs.get(event.config)
        if shared is None:
            return
        match event:
            # Keep fallback versions only for `Client.config` blocks. Callers of `follow_config` usually read
            # the raw content, so old versions would waste memory.
            case events.ConfigChanged(_, old, _) if old is not None and shared.users:
                shared.parsed.add_replaced_version(old)
            case events.ConfigRefused(config, problem):
                is_raised = shared.view.current is None and not shared.is_followed
                if not shared.is_refused and (_is_temporary(problem) or not is_raised):
                    log.warning("not receiving updates for configuration %s: %s", config, problem.detail)
                self._schedule_retry()
            case _:
                pass
        shared.is_refused = shared.view.problem is not None
        shared.notify_waiters()

"""The SDK's interface for watching configurations.

A :class:`ConfigSubscription` is a lightweight handle on state that is shared by all callers watching the same
configuration. Each change replaces an immutable :class:`ConfigVersion`. The content is parsed only when a
caller asks for its value.
"""

from collections.abc import AsyncIterator, Callable
from typing import Any, NamedTuple

from rollbook._last_valid_config import SharedConfig
from rollbook.errors import Problem, copy_problem
from rollbook.model.config_versions import ConfigRef, ConfigVersion

__all__ = ["ConfigRef", "ConfigSubscription", "ConfigUpdate", "ConfigVersion"]


class ConfigUpdate(NamedTuple):
    """A change to a configuration. Intermediate versions may have been skipped."""

    old: ConfigVersion
    new: ConfigVersion


class ConfigSubscription:
    """A configuration that stays up to date for the duration of a :meth:`rollbook.Client.config` block.

    While the client is disconnected, the last known content remains available.
    """

    def __init__(self, shared: SharedConfig) -> None:
        self._shared = shared
        self._first = shared.view.current or ConfigVersion()

    @property
    def ref(self) -> ConfigRef:
        """The configuration and tag that this subscription watches."""
        return self._shared.view.ref

    @property
    def confirmed(self) -> bool:
        """Whether the registry has confirmed that this version is current and is pushing changes."""
        return self._shared.view.confirmed

    @property
    def current(self) -> ConfigVersion:
        """A consistent snapshot of all fields of the current version."""
        return self._shared.view.current or ConfigVersion()

    @property
    def exists(self) -> bool:
        """Whether the configuration exists."""
        return self.current.exists

    @property
    def text(self) -> str | None:
        """The published content, or ``None`` if the configuration does not exist."""
        return self.current.text

    @property
    def content(self) -> bytes | None:
        """The content as UTF-8 bytes, exactly as it was published."""
        return self.current.content

    @property
    def format(self) -> str:
        """The format declared when the content was published, such as ``yaml``."""
        return self.current.format

    @property
    def md5(self) -> str:
        """The MD5 hash of the content, or an empty string if the configuration does not exist."""
        return self.current.md5

    @property
    def version(self) -> int:
        """The version number, which increases with each change. Gray releases are numbered separately."""
        return self.current.version

    @property
    def value(self) -> Any:
        """The content parsed as JSON, YAML, TOML or properties.

        Content in any other format is returned as a string. If the latest content cannot be parsed, this is
        the last valid value, and :attr:`value_problem` contains the error. Do not modify the value, because
        all callers share it.

        YAML with several documents is returned as a list. Custom tags such as ``!SHARDING`` are ignored, and
        a date that Python cannot represent is returned as a string.

        Raises:
            Problem: 400 ``bad_value``, with the line and column, if no version has been parsed successfully
                yet.
        """
        value, problem = self._shared.parsed.parse_newest(self.current)
        if problem is not None and not self._shared.parsed.has_value:
            raise copy_problem(problem)
        return value

    @property
    def value_problem(self) -> Problem | None:
        """The parse error for the latest content, with its line and column, or ``None`` if it is valid."""
        return self._shared.parsed.parse_newest(self.current)[1]

    @property
    def problem(self) -> Problem | None:
        """The error with which the registry is currently rejecting the subscription, if any.

        While this is set, the subscription keeps the last known content.
        """
        return self._shared.view.problem

    async def wait_for(self, condition: Callable[[ConfigVersion], bool]) -> ConfigVersion:
        """Wait until the current version satisfies a condition, and return that version.

        Raises:
            Problem: 503 ``client_closed`` or 404 ``not_followed`` if the subscription has ended.
        """
        while not condition(version := self.current):
            await self._shared.wait_for_next_change()
        return version

    async def changed(self) -> None:
        """Wait until the content changes.

        Raises:
            Problem: 503 ``client_closed`` or 404 ``not_followed`` if the subscription has ended.
        """
        md5 = self.md5
        while self.md5 == md5:
            await self._shared.wait_for_next_change()

    async def changes(self) -> AsyncIterator[ConfigUpdate]:
        """Iterate over the changes made since the ``async with`` block was entered.

        Changes are coalesced if the caller consumes them slowly. Iteration stops when the subscription ends.
        """
        old = self._first
        while self._shared.end_reason is None:
            event = self._shared.next_event
            new = self.current
            if new.md5 != old.md5:
                yield ConfigUpdate(old, new)
                old = new
            else:
                await event.wait()

    def __repr__(self) -> str:
        return f"ConfigSubscription({self._shared.view.ref}, version={self.version})"

"""Wildcard patterns for subscribing to several services. ``*`` matches any sequence of characters.

Wildcards are allowed in the group and the service name, but not in the namespace. A new service therefore
needs to be compared only with the patterns of its own namespace.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from rollbook.caches import bounded_cache
from rollbook.errors import bad_size, bad_value
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    MAX_NAME_LENGTH,
    MAX_NAMESPACE_LENGTH,
    UNSET_NAMESPACE,
    ServiceKey,
    check_group,
    check_namespace,
    check_service,
)

WILDCARD: Final = "*"


def compile_wildcards(pattern: str) -> Callable[[str], bool]:
    """Return a function that tests whether a string matches a wildcard pattern.

    Matching each literal part at its first occurrence is always sufficient, which avoids the backtracking of
    a regular expression. Repeated wildcards count as one, so every step consumes at least one character, and
    the number of steps depends on the length of the string rather than on the pattern.
    """
    if WILDCARD not in pattern:
        return pattern.__eq__
    first, *inner, last = pattern.split(WILDCARD)
    pieces = tuple(filter(None, inner))
    min_length = len(pattern) - pattern.count(WILDCARD)

    def matches(text: str) -> bool:
        if len(text) < min_length or not text.startswith(first) or not text.endswith(last):
            return False
        at, end = len(first), len(text) - len(last)
        for piece in pieces:
            found = text.find(piece, at, end)
            if found < 0:
                return False
            at = found + len(piece)
        return True

    return matches


_compile_cached: Final = bounded_cache(maxsize=1024, entry_bytes=128)(compile_wildcards)


def matches_wildcards(pattern: str, text: str) -> bool:
    """Return whether a string matches a wildcard pattern.

    Only patterns up to the length of a name are cached. To match many strings against a pattern that may be
    longer, use :func:`compile_wildcards`.
    """
    return (_compile_cached if len(pattern) <= MAX_NAME_LENGTH else compile_wildcards)(pattern)(text)


def check_name_pattern(pattern: str, field: str, max_name_length: int) -> str:
    """Return the pattern, or raise ``bad_value`` if it is too long to match any name."""
    length = len(pattern) - pattern.count(WILDCARD)
    if length > max_name_length:
        raise bad_size(
            field, f"{length} characters", f"at most {max_name_length} characters, not counting '*'"
        )
    return pattern


class Pattern(NamedTuple):
    """A pattern that selects services in one namespace by group and name."""

    namespace: str = UNSET_NAMESPACE
    group: str = DEFAULT_GROUP
    service: str = WILDCARD

    def matches(self, key: ServiceKey) -> bool:
        """Return whether a service matches this pattern."""
        return (
            key.namespace == self.namespace
            and matches_wildcards(self.service, key.name)
            and (self.group == key.group or matches_wildcards(self.group, key.group))
        )

    def __str__(self) -> str:
        return f"{self.namespace}/{self.group}@@{self.service}"


def check_service_pattern(value: str, field: str = "pattern") -> str:
    """Return the service name pattern if it is valid, or raise ``bad_value``."""
    return check_service(value, field)


def check_group_pattern(value: str, field: str = "group") -> str:
    """Return the group name pattern if it is valid, or raise ``bad_value``."""
    exact = value.replace(WILDCARD, "")
    if len(value) > MAX_NAMESPACE_LENGTH or not value:
        raise bad_value(field, value, f"a group name or pattern of 1 to {MAX_NAMESPACE_LENGTH} characters")
    if exact:
        check_group(exact, field)
    return value


def make_pattern(service: str, *, namespace: str = DEFAULT_NAMESPACE, group: str = DEFAULT_GROUP) -> Pattern:
    """Build a pattern, or raise ``bad_value`` if any of its parts is invalid."""
    return Pattern(check_namespace(namespace), check_group_pattern(group), check_service_pattern(service))

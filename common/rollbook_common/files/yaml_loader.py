"""Loads the YAML files that Rollbook itself interprets, such as manifests and kubeconfigs.

Unlike the SDK's parser for configurations, this loader rejects unknown tags. It also limits what aliases
expand to, because its callers traverse and print the values.
"""

from typing import Any, Final

import yaml
from yaml.composer import Composer
from yaml.resolver import Resolver

from rollbook.parsers.findings import (
    MAX_MANIFEST_DEPTH,
    MAX_NUMBER_LENGTH,
    ContentError,
    Finding,
    make_depth_error,
)
from rollbook.parsers.yaml_events import check_tag_directives, get_offset
from rollbook.parsers.yaml_values import STANDARD_TAG, CollisionCheckingConstructor

MAX_ALIASED_VALUES: Final = 1_000_000
"""Maximum number of values that the aliases in a file expand to. Nested aliases grow exponentially."""

_CHARACTERS_PER_VALUE: Final = 1000
"""A long string counts as several values, because it takes longer to validate."""

_NUMBER_TAGS: Final = frozenset({f"{STANDARD_TAG}int", f"{STANDARD_TAG}float"})


class LimitedLoader(Composer, CollisionCheckingConstructor, Resolver):
    """Builds values from the parser events for ``text``. Raises `ContentError` if a limit is exceeded.

    Nodes are composed in Python even if the events come from libyaml, because its composer overflows the C
    stack on deeply nested input.
    """

    def __init__(self, parser: Any, text: str) -> None:
        check_tag_directives(text)
        Composer.__init__(self)
        CollisionCheckingConstructor.__init__(self, text)
        Resolver.__init__(self)
        self.check_event = parser.check_event
        self.peek_event = parser.peek_event
        self.get_event = parser.get_event
        self._depth = self._values = self._aliased_values = 0
        self._anchor_sizes: dict[str, int] = {}

    def compose_node(self, parent: Any, index: Any) -> Any:
        event, before = self.peek_event(), self._values
        if isinstance(event, yaml.AliasEvent):
            node = super().compose_node(parent, index)
            self._count_alias(event)
            return node
        self._depth += 1
        if self._depth > MAX_MANIFEST_DEPTH:
            raise make_depth_error(self.text, get_offset(event), MAX_MANIFEST_DEPTH)
        self._anchor_sizes.pop(event.anchor, None)
        self._values += 1 + len(getattr(event, "value", "")) // _CHARACTERS_PER_VALUE
        node = super().compose_node(parent, index)
        self._depth -= 1
        if event.anchor is not None:
            self._anchor_sizes[event.anchor] = self._values - before
        return node

    def _count_alias(self, event: Any) -> None:
        size = self._anchor_sizes.get(event.anchor)
        if size is None:
            raise _make_error(event, f"the alias *{event.anchor} must not be inside its own anchor")
        self._values += size
        self._aliased_values += size
        if self._aliased_values > MAX_ALIASED_VALUES:
            raise _make_error(event, f"aliases must not expand to more than {MAX_ALIASED_VALUES:,} values")

    def construct_object(self, node: Any, deep: bool = False) -> Any:  # noqa: FBT001, FBT002  # PyYAML's signature
        if node.tag == f"{STANDARD_TAG}value":
            return node.value  # YAML 1.1 reserves "=", but Kubernetes reads it as a string.
        if node.tag in _NUMBER_TAGS and len(self.construct_scalar(node)) > MAX_NUMBER_LENGTH:
            problem = f"the number is too long (the limit is {MAX_NUMBER_LENGTH:,} characters)"
        else:
            try:
                return super().construct_object(node, deep)
            except ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError:
                # PyYAML does not validate values such as `2024-13-45` or `!!bool maybe` before converting.
                problem = f"the value is not a valid {node.tag.rpartition(':')[2]}"
        raise _make_error(node, f"{problem}; if it is meant to be a string, put it in quotes")


def _make_error(item: Any, message: str) -> ContentError:
    return ContentError(Finding(item.start_mark.line + 1, item.start_mark.column + 1, message))

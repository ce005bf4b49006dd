"""Filters for searching configurations by metadata and content."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

from rollbook.patterns import WILDCARD, compile_wildcards
from rollbook_common.configs.escapes import find_escaped
from rollbook_registry.configs.core.catalog import StoredConfig


@dataclass(frozen=True)
class ConfigFilter:
    """Search criteria. A field that is left at its default matches every configuration.

    Attributes:
        group: A wildcard pattern for the group.
        data_id: A wildcard pattern for the data ID.
        types: The configuration must have one of these types.
        tags: The configuration must have all of these tags.
        source: A prefix of the source that manages the configuration.
        text: A UTF-8 substring of the content.
        allows_escapes: Whether ``text`` also matches in an escaped form.
    """

    namespace: str | None = None
    group: str = WILDCARD
    data_id: str = WILDCARD
    types: frozenset[str] = frozenset()
    tags: frozenset[str] = frozenset()
    app: str = ""
    source: str = ""
    text: bytes = b""
    allows_escapes: bool = False

    @cached_property
    def _matches_group(self) -> Callable[[str], bool]:
        return compile_wildcards(self.group)

    @cached_property
    def _matches_data_id(self) -> Callable[[str], bool]:
        return compile_wildcards(self.data_id)

    def matches(self, config: StoredConfig) -> bool:
        key, record, content = config.key.config, config.record, config.content
        return (
            self.namespace in {None, key.namespace}
            and self._matches_data_id(key.data_id)
            and self._matches_group(key.group)
            and (not self.types or record.type in self.types)
            and self.tags.issubset(record.tags)
            and self.app in {"", record.app}
            and record.source.startswith(self.source)
            and (self.text in content or (self.allows_escapes and bool(find_escaped(content, self.text))))
        )


def make_name_pattern(text: str) -> str:
    """Turn a search term into a pattern. A term without ``*`` matches any name that contains it."""
    return text if WILDCARD in text else f"{WILDCARD}{text}{WILDCARD}"

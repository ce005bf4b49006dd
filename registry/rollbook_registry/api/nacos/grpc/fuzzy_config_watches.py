"""Fuzzy watches of configurations, which report when matching configurations are created or deleted."""

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import asdict

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_NAMESPACE, MAX_DATA_ID_LENGTH, MAX_NAMESPACE_LENGTH
from rollbook.patterns import check_name_pattern, compile_wildcards
from rollbook_common.nacos import messages
from rollbook_common.program.pacing import select_paced
from rollbook_registry.api.nacos.grpc.fuzzy_watches import FuzzyWatcher, FuzzyWatches
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.records import VersionKey

_CHANGE_TYPES: Final = {True: "ADD_CONFIG", False: "DELETE_CONFIG"}
_KEY_SEPARATOR: Final = "+"


class _WatchPattern(NamedTuple):
    namespace: str
    matches_group: Callable[[str], bool]
    matches_data_id: Callable[[str], bool]

    def matches(self, key: ConfigKey) -> bool:
        return (
            self.namespace == key.namespace
            and self.matches_data_id(key.data_id)
            and self.matches_group(key.group)
        )


ConfigWatcher = FuzzyWatcher[ConfigKey, _WatchPattern]


class ConfigWatches(FuzzyWatches[ConfigKey, _WatchPattern]):
    def __init__(self, center: ConfigCenter, *, max_patterns: int) -> None:
        super().__init__(max_patterns=max_patterns)
        self._center = center
        center.change_listeners.append(self._note_changes)

    def can_see(self, identity: ClientIdentity, key: ConfigKey) -> bool:
        return self._exists(key) and self._center.access.can_read(identity, key)

    def _exists(self, key: ConfigKey) -> bool:
        try:
            record = self._center.catalog.find_record(VersionKey(key))
        except Problem:
            return True  # the record exists, but this registry cannot decode it
        return record is not None and not record.is_deleted

    def make_change(self, key: ConfigKey, *, exists: bool) -> messages.FuzzyWatchPush:
        return messages.ConfigFuzzyWatchChangeNotify(
            group_key=_format_key(key), change_type=_CHANGE_TYPES[exists]
        )

    def make_sync(
        self, sync: messages.FuzzyWatchSync, names: dict[ConfigKey, bool]
    ) -> list[messages.FuzzyWatchPush]:
        sync.contexts = [
            {"groupKey": _format_key(key), "changedType": _CHANGE_TYPES[exists]}
            for key, exists in names.items()
        ]
        return [messages.ConfigFuzzyWatchSync(**asdict(sync))]

    def _make_pattern(self, namespace: str, group: str, name: str) -> _WatchPattern:
        return _WatchPattern(
            namespace,
            compile_wildcards(check_name_pattern(group, "GROUP in groupKeyPattern", MAX_NAMESPACE_LENGTH)),
            compile_wildcards(check_name_pattern(name, "DATAID in groupKeyPattern", MAX_DATA_ID_LENGTH)),
        )

    async def _find_matches(self, identity: ClientIdentity, pattern: _WatchPattern) -> list[ConfigKey]:
        can_read = self._center.access.can_read
        return await select_paced(
            (config.key.config for config in self._center.catalog.iter_configs(pattern.namespace)),
            lambda key: can_read(identity, key) and pattern.matches(key),
        )

    def _parse_key(self, text: str) -> ConfigKey | None:
        data_id, _, rest = text.partition(_KEY_SEPARATOR)
        group, _, namespace = rest.partition(_KEY_SEPARATOR)
        return ConfigKey(namespace or DEFAULT_NAMESPACE, group, data_id) if group else None


def _format_key(key: ConfigKey) -> str:
    # No escaping is needed, because valid names cannot contain the characters that Nacos escapes.
    return _KEY_SEPARATOR.join((key.data_id, key.group, key.namespace))

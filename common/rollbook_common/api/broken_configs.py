"""The report of configurations whose content no longer parses."""

import msgspec

from rollbook.model.configs import ConfigKey


class BrokenConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A regular version or a gray release that does not parse, although an earlier version did.

    `error` gives the line and column, and quotes no content. `last_valid_version` is the newest regular
    version that parses, or 0 if that version is no longer in the history. `source` names the ConfigMap or
    bridge that manages the configuration, if any.
    """

    namespace: str
    group: str
    data_id: str
    gray: str
    version: int
    changed_at: float
    error: str
    last_valid_version: int
    source: str = ""

    @property
    def key(self) -> ConfigKey:
        return ConfigKey(self.namespace, self.group, self.data_id)


class BrokenConfigs(msgspec.Struct, kw_only=True):
    configs: list[BrokenConfig]

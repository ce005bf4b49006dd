"""Identifies the configurations in the registry that were published from ConfigMaps.

The ``source`` field of such a configuration names its ConfigMap. Only the operator can set this kind of
source, and the registry rejects writes that omit it, so other clients cannot overwrite the configuration.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from rollbook_operator.core.resource_kinds import ResourceName

SOURCE_PREFIX: Final = "configmap "
"""Prefix of the ``source`` field that marks a configuration as published from a ConfigMap."""


class PublishedConfig(NamedTuple):
    """The attributes that the registry stores for a configuration from a ConfigMap, without its content."""

    source: str
    md5: str
    type: str
    tags: tuple[str, ...] = ()


def parse_source(source: str) -> ResourceName:
    """Return the name of the ConfigMap that a configuration's ``source`` field refers to."""
    namespace, _, name = source.removeprefix(SOURCE_PREFIX).partition("/")
    return ResourceName(namespace, name)

"""Identifies the configurations in the registry that were published from ConfigMaps.

The ``source`` field of such a configuration names its ConfigMap. Only the operator can set this kind of
source, and the registry rejects writes that omit it, so other clients cannot overwrite the configuration.
"""

from typing import NamedTuple

from rollbook_common.rollouts.settings import SOURCE_PREFIX as SOURCE_PREFIX  # noqa: PLC0414  # shared with the CLI
from rollbook_operator.core.resource_kinds import ResourceName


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

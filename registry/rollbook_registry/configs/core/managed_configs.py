"""Protects a configuration that a ConfigMap or the bridge manages from changes by other sources."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rollbook.errors import Problem
from rollbook.model.configs import BRIDGE_SOURCE_PREFIX
from rollbook.phrases import Phrase

if TYPE_CHECKING:
    from rollbook_registry.configs.core.catalog import StoredConfig
    from rollbook_registry.configs.core.write_request import Author

FORCED: Final = "an administrator"
"""A placeholder source that lets a forced deletion pass the check for managed configurations."""


def check_managing_source(current: StoredConfig | None, author: Author) -> None:
    """Raise a 403 `Problem` if the configuration is managed and the author cannot change or delete it."""
    if current is not None and current.record.source and not _can_replace(author, current.record.source):
        source = "a ConfigMap or a bridge" if author.is_write_only else current.record.source
        raise Problem(
            "forbidden",
            Phrase(
                "%(config)s is managed by %(source)s; make the change there instead",
                config=current.key.config,
                source=source,
            ),
            field="dataId",
        )


def _can_replace(author: Author, source: str) -> bool:
    if source.startswith(BRIDGE_SOURCE_PREFIX):
        return author.detaches_copy or author.source in {source, FORCED}
    # The operator resolves conflicts between ConfigMaps itself.
    return bool(author.source) and not author.source.startswith(BRIDGE_SOURCE_PREFIX)

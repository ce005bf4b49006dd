"""Finds the configurations that have gray releases, which exports and copies have to report as left out."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from rollbook_registry.configs.records import FORMAL

if TYPE_CHECKING:
    from rollbook_registry.auth.identity import ClientIdentity
    from rollbook_registry.configs.catalog import StoredConfig
    from rollbook_registry.configs.center import ConfigCenter
    from rollbook_registry.configs.search import ConfigFilter

_BATCH_SIZE: Final = 500
"""Configurations to examine in one event loop iteration. A content search examines only one."""


async def search_gray_releases(
    center: ConfigCenter, wanted: ConfigFilter, identity: ClientIdentity
) -> list[StoredConfig]:
    """Return the first matching gray release of each configuration that the client can read, sorted by key.

    This includes configurations that have no regular version.
    """
    await center.confirm_current()
    keys = {key.config for key in center.catalog.iter_version_keys() if key.gray != FORMAL}
    found = []
    for number, key in enumerate(sorted(keys), 1):
        if center.access.can_read(identity, key):
            found += [gray for gray in center.catalog.gray_versions(key) if wanted.matches(gray)][:1]
        if wanted.text or number % _BATCH_SIZE == 0:
            await asyncio.sleep(0)
    return found

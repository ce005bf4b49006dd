"""Finds what a list of regular versions leaves out: gray releases and corrupted configurations."""

from rollbook.patterns import compile_wildcards
from rollbook_common.program.pacing import paced, select_paced
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import FORMAL, VersionKey
from rollbook_registry.configs.core.search import ConfigFilter


async def search_gray_releases(
    center: ConfigCenter, wanted: ConfigFilter, identity: ClientIdentity
) -> list[StoredConfig]:
    """Return the first matching gray release of each configuration that the client can read, sorted by key.

    This includes configurations that have no regular version.
    """
    await center.confirm_current()
    keys = {key.config for key in center.catalog.iter_version_keys() if key.gray != FORMAL}
    readable = await select_paced(keys, lambda key: center.access.can_read(identity, key), sort_key=tuple)
    found = []
    async for key in paced(readable):
        found += [gray for gray in center.catalog.gray_versions(key) if wanted.matches(gray)][:1]
    return found


async def check_not_corrupted(center: ConfigCenter, wanted: ConfigFilter, identity: ClientIdentity) -> None:
    """Raise 503 ``store_unavailable`` if a configuration whose name matches the filter cannot be served.

    Lists omit such configurations, so an export would otherwise look complete without them.
    """
    catalog = center.catalog
    matches_group, matches_data_id = compile_wildcards(wanted.group), compile_wildcards(wanted.data_id)
    async for version in paced([*catalog.iter_version_keys(), *map(VersionKey, catalog.unreadable)]):
        key = version.config
        if (
            wanted.namespace in {None, key.namespace}
            and matches_group(key.group)
            and matches_data_id(key.data_id)
            and center.access.can_read(identity, key)
        ):
            catalog.find_version(version)

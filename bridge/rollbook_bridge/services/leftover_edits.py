"""Reports native instances on the remote side that have inherited an edit of a copy.

An instance that registers at the address before the edit has expired (see ``edit_expiry``) gets the copy's
weight and metadata, and is invisible if the copy was taken offline. The bridge does not undo such an edit,
because an operator may since have edited the native instance too, and Nacos does not record which of the two
a setting was meant for.
"""

import asyncio
import contextlib
from typing import Final

from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_bridge.services.copy_rules import is_service_selected
from rollbook_bridge.services.remote_connection_pool import decode_instance
from rollbook_bridge.settings import BridgeSettings
from rollbook_bridge.status import BridgeStatus, Skipped
from rollbook_common.nacos_client.copy_marks import MARK_KEYS, has_leftover_edit
from rollbook_common.nacos_client.instance_catalog import list_all_instances
from rollbook_common.nacos_client.listings import RemoteServer

# Offline instances are never pushed, so they are polled, at a slow pace that follows --poll-interval.
POLLS_PER_PASS: Final = 6
SERVICES_PER_POLL: Final = 20


async def report_leftover_edits(settings: BridgeSettings, server: RemoteServer, status: BridgeStatus) -> None:
    """Check all selected services in turn, until canceled. A failed check keeps the previous report."""
    checked: set[ServiceKey] = set()
    listings: dict[str, list[ServiceKey]] = {}
    while True:
        await asyncio.sleep(settings.poll_interval * POLLS_PER_PASS)
        for ours, theirs in settings.namespace_map.items():
            with contextlib.suppress(Problem):
                status.check_verified(ours)
                listings[ours] = await server.list_services(theirs)
        services = {
            key._replace(namespace=ours): key
            for ours, keys in listings.items()
            for key in keys
            if is_service_selected(key, settings.service_patterns)
        }
        for key in checked - services.keys():
            status.set_skipped((__name__, key), ())
        checked = set(services)
        for key, remote_key in services.items():
            with contextlib.suppress(Problem):
                instances = map(decode_instance, await list_all_instances(server.api, remote_key))
                found = [_describe(key, i) for i in instances if has_leftover_edit(i)]
                status.set_skipped((__name__, key), found)
            await asyncio.sleep(settings.poll_interval / SERVICES_PER_POLL)


def _describe(service: ServiceKey, instance: Instance) -> Skipped:
    state = f"online with weight {instance.weight:g}" if instance.enabled else "offline, so no caller sees it"
    keys = " and ".join(sorted(MARK_KEYS.intersection(instance.metadata)))
    detail = (
        f"this native instance has inherited an edit of an earlier copy at its address, and is {state}; in "
        f"the remote side's console, check its state, weight, and metadata, and remove the keys {keys}"
    )
    return Skipped("instances", "import", f"{service} {instance.key}", "leftover_edit", detail)

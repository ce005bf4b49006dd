"""Checks whether the overrides in manifests take effect once they are stored.

An override that matches no instance causes only a warning, because a manifest can be applied before its
instance registers. It is an error if another override prevents any of its values from taking effect.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

import click

from rollbook.model.identifiers import parse_instance_key
from rollbook.net.http_client import instance_url_path
from rollbook_cli.connection.api_client import RefusedError
from rollbook_cli.manifests.schema import InstanceOverride, Record, record_id
from rollbook_cli.services.fetching import fetch_lists, fetch_overrides, get_service_key
from rollbook_cli.services.instance_selection import find_current_keys
from rollbook_cli.services.overrides import KEY_ADVICE
from rollbook_common.api.responses import OverrideListed, OverrideShown

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_cli.connection.api_client import ApiClient


async def check_override_effects(api: ApiClient, records: Iterable[Record]) -> bool:
    """Print the problems of the stored overrides, and return ``False`` if any problem is an error."""
    wanted = {
        (each.namespace, each.group, each.service, each.instance): record_id(each)
        for each in records
        if isinstance(each, InstanceOverride)
    }
    stored = await fetch_overrides(api) if wanted else []
    keys_by_port = defaultdict(list)
    for each in stored:
        if each.present:
            for port in _get_ports(each):
                keys_by_port[port].append(each.key)
    has_passed = True
    for each in stored:
        name = wanted.get((*get_service_key(each), each.key))
        if name is None:
            continue
        keys = {key for port in _get_ports(each) for key in keys_by_port[port]}
        if not each.present:
            problem = f"has no effect yet, because no registered instance matches its key; {KEY_ADVICE}"
            click.echo(f"Warning: {name} {problem}", err=True)
        # Instances without a pod UID are independent of each other, even if they have the same port.
        elif len(keys) > 1 and any(parse_instance_key(key).owner for key in keys):
            is_overruled = await _is_overruled(api, each)
            has_passed &= not is_overruled
            start = f"Error: {name} does not" if is_overruled else f"Warning: {name} may not"
            click.echo(
                f"{start} take full effect, because the same instance also has an override under "
                f"{', '.join(sorted(keys - {each.key}))}; remove each unwanted override with "
                "`rollbook override delete --exact SERVICE KEY`",
                err=True,
            )
    return has_passed


def _get_ports(override: OverrideListed) -> list[tuple[object, ...]]:
    """Identify a port both by its address and by its pod, because a dual-stack pod has two addresses."""
    key = parse_instance_key(override.key)
    return [(get_service_key(override), host, key.port) for host in (key.ip, override.pod) if host]


async def _is_overruled(api: ApiClient, override: OverrideListed) -> bool:
    """Return whether any value that ``override`` sets differs from the value in effect."""
    (listed,) = await fetch_lists(api, [override], {})
    current = find_current_keys(override, listed.instances)
    key = override.key if override.key in current or not current else current[0]
    path = f"{instance_url_path(override.service, key)}/override"
    try:
        shown = await api.get(path, OverrideShown, {"namespace": override.namespace, "group": override.group})
    except RefusedError as error:
        if error.code != "not_found":
            raise
        return True  # an older registry ignores the overrides under earlier keys
    wanted, actual = override.override, shown.override
    return not (
        wanted.enabled in {None, actual.enabled}
        and wanted.weight in {None, actual.weight}
        and wanted.metadata.items() <= actual.metadata.items()
    )

"""Checks whether the overrides in manifests take effect once they are stored.

An override that matches no instance causes only a warning, because a manifest can be applied before its
instance registers. If the instance exists but does not receive all of the override's values, the check
reports an error. This happens if another override takes precedence.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

import click

from rollbook.model import Instance
from rollbook.model.identifiers import parse_instance_key
from rollbook.net.http_client import instance_url_path
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.manifests.schema import InstanceOverride, Record, record_id
from rollbook_cli.services.explain_and_events import format_override
from rollbook_cli.services.fetching import fetch_instances_by_service, fetch_overrides, get_service_key
from rollbook_cli.services.instance_selection import find_current_keys
from rollbook_cli.services.overrides import KEY_ADVICE
from rollbook_cli.services.traffic_warnings import format_delete_command
from rollbook_common.api.responses import OverrideListed, OverrideShown
from rollbook_common.program.tables import make_visible

_RETRY: Final = "run `rollbook diff -f` in a minute to check again"


async def check_override_effects(api: ApiClient, records: Iterable[Record]) -> bool:
    """Print the problems of the stored overrides, and return ``False`` if any problem is an error."""
    wanted = {
        (each.namespace, each.group, each.service, each.instance): record_id(each)
        for each in records
        if isinstance(each, InstanceOverride)
    }
    stored = await fetch_overrides(api) if wanted else []
    by_port = defaultdict(list)
    for each in stored:
        if each.present:
            for port in _get_ports(each):
                by_port[port].append(each)
    has_passed, doubtful = True, []
    by_key = {(*get_service_key(each), each.key): each for each in stored}
    for key, name in wanted.items():
        if (found := by_key.get(key)) is None:
            _report(f"Warning: {name} could not be checked, because the registry did not return it; {_RETRY}")
            continue
        others = {o.key: o for port in _get_ports(found) for o in by_port[port] if o.key != found.key}
        if others or not found.present:
            doubtful.append((found, list(others.values())))
    instances, is_settled = await fetch_instances_by_service(api, [each for each, _ in doubtful])
    for each, competitors in doubtful:
        has_passed &= await _check_override(api, wanted, each, competitors, instances[get_service_key(each)])
    if not is_settled:
        _report(f"Warning: overrides cannot be fully checked during the registry's initial sync; {_RETRY}")
    return has_passed


async def _check_override(
    api: ApiClient,
    wanted: dict[tuple[str, str, str, str], str],
    override: OverrideListed,
    others: list[OverrideListed],
    instances: dict[str, Instance],
) -> bool:
    service = get_service_key(override)
    name = wanted[*service, override.key]
    current = [override.key] if override.key in instances else find_current_keys(override, instances.values())
    key = current[0] if current else override.key
    if not override.present:
        problem = f"has no effect yet, because no registered instance matches its key; {KEY_ADVICE}"
        _report(f"Warning: {name} {problem}")
    # Instances without a pod UID are independent of each other, even if they have the same port.
    elif others and any(parse_instance_key(each.key).owner for each in (override, *others)):
        is_overruled = await _is_overruled(api, override, key)
        start = f"Error: {name} does not" if is_overruled else f"Warning: {name} may not"
        found = ", ".join(f"{each.key} ({format_override(each.override)})" for each in others)
        if any((*service, each.key) in wanted for each in others):
            advice = "Keep only one manifest for this instance, and apply it again."
        else:
            commands = " and ".join(f"`{format_delete_command(each)}`" for each in others)
            advice = f"To keep only this manifest's override, run {commands}."
        _report(
            f"{start} take full effect, because the instance also has an override under {found}. {advice}"
        )
        return not is_overruled
    return True


def _report(text: str) -> None:
    click.echo(make_visible(text), err=True)


def _get_ports(override: OverrideListed) -> list[tuple[object, ...]]:
    """Identify a port both by its address and by its pod, because a dual-stack pod has two addresses."""
    key = parse_instance_key(override.key)
    return [(get_service_key(override), host, key.port) for host in (key.ip, override.pod) if host]


async def _is_overruled(api: ApiClient, override: OverrideListed, key: str) -> bool:
    """Return whether any value that ``override`` sets differs from the value in effect for ``key``."""
    path = f"{instance_url_path(override.service, key)}/override"
    try:
        shown = await api.get(path, OverrideShown, {"namespace": override.namespace, "group": override.group})
    except RefusedError as error:
        if error.code != "not_found":
            raise
        return True  # No override is in effect for this key.
    wanted, actual = override.override, shown.override
    return not (
        wanted.enabled in {None, actual.enabled}
        and wanted.weight in {None, actual.weight}
        and wanted.metadata.items() <= actual.metadata.items()
    )

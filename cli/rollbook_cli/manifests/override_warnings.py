"""Warns about overrides that ``rollbook apply`` has stored, but that may not have the intended effect.

These cases are not errors, because a manifest can be applied before its instance registers.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

import click

from rollbook.model.identifiers import parse_instance_key
from rollbook_cli.manifests.schema import InstanceOverride, Record, record_id
from rollbook_cli.services.fetching import fetch_overrides, get_service_key
from rollbook_cli.services.overrides import KEY_ADVICE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_cli.connection.api_client import ApiClient
    from rollbook_common.api.responses import OverrideListed


async def warn_of_ineffective_overrides(api: ApiClient, records: Iterable[Record]) -> None:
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
    for each in stored:
        if name := wanted.get((*get_service_key(each), each.key)):
            keys = sorted({key for port in _get_ports(each) for key in keys_by_port[port]})
            if problem := _describe_problem(each, keys):
                click.echo(f"Warning: {name} {problem}", err=True)


def _get_ports(override: OverrideListed) -> list[tuple[object, ...]]:
    """Identify a port both by its address and by its pod, because a dual-stack pod has two addresses."""
    key = parse_instance_key(override.key)
    return [(get_service_key(override), host, key.port) for host in (key.ip, override.pod) if host]


def _describe_problem(override: OverrideListed, keys_of_port: list[str]) -> str:
    if not override.present:
        return f"has no effect yet, because no registered instance matches its key; {KEY_ADVICE}"
    others = [key for key in keys_of_port if key != override.key]
    # Instances without a pod UID are independent of each other, even if they have the same port.
    if others and any(parse_instance_key(key).owner for key in keys_of_port):
        return (
            f"may not take effect, because the same instance also has an override under {', '.join(others)}; "
            "remove each unwanted override with `rollbook override delete SERVICE KEY`"
        )
    return ""

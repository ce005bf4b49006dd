"""Warns about overrides that ``rollbook apply`` has stored, but that do not have the intended effect.

These cases are not errors, because a manifest can be applied before its instance registers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from rollbook.net.http_client import instance_url_path
from rollbook_cli.manifests.registry_requests import map_in_parallel
from rollbook_cli.manifests.schema import InstanceOverride, Record, record_id
from rollbook_cli.services.overrides import KEY_ADVICE, fetch_overrides
from rollbook_common.api.responses import OverrideShown

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_cli.connection.api_client import ApiClient


async def warn_of_ineffective_overrides(api: ApiClient, records: Iterable[Record]) -> None:
    overrides = [each for each in records if isinstance(each, InstanceOverride)]
    if not overrides:
        return
    stored = {(o.namespace, o.group, o.service, o.key): o for o in await fetch_overrides(api)}
    with_offline_instances = {key[:3] for key, each in stored.items() if each.override.enabled is False}

    async def find_problem(record: InstanceOverride) -> str:
        service = (record.namespace, record.group, record.service)
        found = stored.get((*service, record.instance))
        if found is None:
            return "was applied, but the registry does not list it; check again with `rollbook override get`"
        if not found.present:
            return f"has no effect yet, because no registered instance matches its key; {KEY_ADVICE}"
        if record.enabled is not False and service in with_offline_instances:
            path = f"{instance_url_path(record.service, record.instance)}/override"
            shown = await api.get(path, OverrideShown, {"namespace": record.namespace, "group": record.group})
            if shown.override.enabled is False:
                return (
                    "applies to an instance that another override keeps offline; see `rollbook override get`"
                )
        return ""

    for record, problem in zip(overrides, await map_in_parallel(find_problem, overrides), strict=True):
        if problem:
            click.echo(f"Warning: {record_id(record)} {problem}", err=True)

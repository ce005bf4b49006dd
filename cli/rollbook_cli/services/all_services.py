"""Implements ``--all-services`` for ``rollbook offline`` and ``rollbook online``.

Each instance is changed by its own request, so the usual permissions, limits and audit events apply to it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import click

from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.services.fetching import fetch_memberships
from rollbook_common.api.memberships import Memberships
from rollbook_common.program.tables import make_visible

SYNC_TIMEOUT: Final = 45  # seconds; the initial sync takes 30 by default


async def change_all_services(
    api: ApiClient,
    names: Sequence[str],
    change: Callable[[ApiClient, str, list[str]], Awaitable[None]],
    *,
    offline: bool,
) -> None:
    """Change the instances of the named pods or addresses, one service at a time.

    Args:
        change: Called once for each service. It receives a client that is scoped to the service's namespace
            and group, the service's name, and the keys of the instances to change.
        offline: Whether the instances are being taken offline rather than brought online.
    """
    keys: dict[tuple[str, str, str], dict[str, None]] = {}
    failures = []
    for name in names:
        found = await (_look_up_after_sync if offline else _look_up)(api, name)
        if not found.instances:
            failures.append(
                f"no instance in Rollbook namespace {api.scope['namespace']} belongs to a pod or address "
                f"named {name}. Check --namespace, and pass a pod or address rather than a service. If the "
                "pod has no Rollbook annotation, use its IP address."
            )
            # A name can match nothing because its pod has been deleted. `offline` then aborts before it
            # changes anything, but `online` continues, so that the other pods do not stay offline.
            if offline:
                raise click.ClickException(make_visible(f"{failures[-1]} Nothing was changed."))
        if found.incomplete:
            failures.append(f"{name} also has instances in services that you do not have permission to read")
        selected = found.select_to_change(offline=offline)
        if found.instances and not selected:
            state = "already marked offline in all" if offline else "not marked offline in any"
            click.echo(f"{found.name} is {state} of its services")
        for each in selected:
            keys.setdefault(each.service_key, {})[each.key] = None

    for (namespace, group, service), selected_keys in keys.items():
        try:
            await change(api.for_scope(namespace, group), service, list(selected_keys))
        except RefusedError as error:
            failures.append(f"service {namespace}/{group}/{service}: {error.message}")
    if failures:
        heading = f"not all instances were {'taken offline' if offline else 'brought online'}:"
        raise click.ClickException("\n  ".join([heading, *map(make_visible, failures)]))


async def _look_up_after_sync(api: ApiClient, name: str) -> Memberships:
    found, deadline = await _look_up(api, name), time.monotonic() + SYNC_TIMEOUT
    if found.settled:
        return found
    click.echo("Waiting for the registry's initial sync. To act now, name a single service.", err=True)
    while not (await _look_up(api, name)).settled:
        if time.monotonic() >= deadline:
            raise click.ClickException("nothing was changed, because the initial sync is still in progress")
        await asyncio.sleep(0.5)
    return await _look_up(api, name)


async def _look_up(api: ApiClient, name: str) -> Memberships:
    try:
        return await fetch_memberships(api, name.removeprefix("pod/"))  # as `kubectl -o name` prints it
    except RefusedError as error:
        if error.code == "not_found":
            raise click.ClickException(
                "this server does not support --all-services; point --at to a registry rather than a sidecar"
            ) from None
        raise

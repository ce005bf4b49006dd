"""Resolves the INSTANCE argument that several commands share.

The registry identifies an instance by its key, but users rarely have the key at hand. The argument can
therefore also be a pod name, a pod UID, an address or an instance ID, and it can match several instances.
"""

import difflib
from collections.abc import Iterable

import click

from rollbook.errors import Problem
from rollbook.model import Instance, ServiceList
from rollbook.model.identifiers import InstanceKey, format_instance_key, parse_instance_key
from rollbook.net.http_client import service_url_path
from rollbook_cli.completion import INSTANCE_NAME
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.services.fetching import fetch_private_instances
from rollbook_cli.services.missing_service_hints import add_hints
from rollbook_common.api.nacos_clients import InstancePods
from rollbook_common.api.responses import OverrideListed


def require_instance_argument(which: str) -> str:
    # An empty argument usually comes from an unset shell variable. Reject it, or it would match every
    # instance.
    if not which:
        raise click.BadParameter(
            "must be a pod name, pod UID, address, instance ID or key, not an empty string"
        )
    return which


instance_argument = click.argument(
    "which",
    metavar="INSTANCE",
    type=INSTANCE_NAME,
    callback=lambda _, __, which: require_instance_argument(which),
)


def is_named_instance(which: str, instance: Instance) -> bool:
    """Return whether the INSTANCE argument matches an instance. An empty argument matches every instance."""
    names = {instance.key, instance.ip, instance.url_host, instance.owner, instance.instance_id}
    return (
        not which
        or which in names
        or instance.key.startswith(f"{which}:")
        # An instance ID ends with the pod name, unless the publisher chose a custom ID.
        or instance.instance_id.rpartition(":")[2] == which
    )


def find_current_keys(override: OverrideListed, instances: Iterable[Instance]) -> list[str]:
    """Return the keys under which an overridden port is now listed, if it belongs to a pod.

    The function compares pod UIDs if it knows both, and addresses otherwise.
    """
    key = parse_instance_key(override.key)
    pod = key.owner or override.pod
    return [
        str(i.key)
        for i in instances
        if i.port == key.port
        and (key.owner or i.owner)
        and (i.owner == pod if i.owner and pod else i.ip == key.ip)
    ]


async def find_present_keys(api: ApiClient, service: str, which: str) -> list[str]:
    found = (await api.fetch_json(service_url_path(service), ServiceList)).instances
    if which:
        found += [each.instance for each in (await fetch_private_instances(api, service)).instances]
    try:
        key = format_instance_key(**parse_instance_key(which)._asdict())
    except Problem:
        key = InstanceKey("")
    of_pod = await find_pod_keys(api, service, which)
    return [str(i.key) for i in found if is_named_instance(which, i) or i.key == key or i.key in of_pod]


async def find_pod_keys(api: ApiClient, service: str, name: str) -> set[str]:
    """Return the keys of the instances that a pod's application has registered itself."""
    if not name or ":" in name:
        return set()
    try:
        found = await api.fetch_json(f"{service_url_path(service)}/pods", InstancePods)
    except RefusedError:
        return set()  # sidecars do not have the route
    return {key for key, pod in found.pods.items() if pod == name}


async def describe_missing_instance(api: ApiClient, service: str, which: str) -> str:
    """Return the error message for an instance that was not found, suggesting similar names if possible."""
    found = (await api.fetch_json(service_url_path(service), ServiceList)).instances
    if not found:
        return await add_hints(api, service, f"service {service} has no instances.")
    keys = {str(name): str(i.key) for i in found for name in (i.key, i.url_host, i.instance_id)}
    similar = list(dict.fromkeys(keys[name] for name in difflib.get_close_matches(which, keys)))
    command = format_follow_up(t"rollbook get {service}", **api.scope)
    hint = f"Did you mean {' or '.join(similar)}?" if similar else f"Run `{command}` to list its instances."
    return f"instance {which} not found in service {service}. {hint}"

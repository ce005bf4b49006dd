"""Implements ``rollbook override``, ``rollbook offline`` and ``rollbook online``.

An override is a durable record that takes precedence over an instance's registered weight, metadata or
``enabled`` flag. The ``offline`` and ``online`` commands are shortcuts that change only the flag. The
registry accepts an override for any key, so these commands guard against typos by requiring ``--absent`` to
override an instance that is not registered.
"""

from functools import partial
from typing import Final

import click

from rollbook.model.identifiers import parse_instance_key
from rollbook.model.records import Override
from rollbook.net.http_client import instance_url_path
from rollbook_cli.completion import INSTANCE_NAME, SERVICE_NAME
from rollbook_cli.connection.api_client import ApiClient, RefusedError, suppress_refusal
from rollbook_cli.connection.conditional_writes import fetch_for_update, require_unchanged, retry_if_changed
from rollbook_cli.connection.namespace_titles import add_title_column, fetch_titles
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import output_option, print_table, select_fields
from rollbook_cli.services.all_services import change_all_services
from rollbook_cli.services.explain_and_events import format_override
from rollbook_cli.services.fetching import fetch_overrides
from rollbook_cli.services.instance_selection import (
    describe_missing_instance,
    find_present_keys,
    instance_argument,
    require_instance_argument,
)
from rollbook_cli.services.metadata_and_check_options import change_metadata, metadata_option
from rollbook_cli.services.missing_service_hints import print_hints
from rollbook_cli.services.traffic_warnings import (
    warn_if_still_without_traffic,
    warn_of_last_instance,
    warn_of_other_services,
    warn_of_remaining_overrides,
)
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command
from rollbook_common.api.responses import ExplainedInstance, OverrideListed, OverrideShown

_UNREGISTERED_HINT: Final = (
    "If the instance is not registered, use the key that `rollbook override get` shows."
)

KEY_ADVICE: Final = "for a pod with rollbook.io/register, use a key of the form IP:PORT:CLUSTER:POD_UID"

absent_option = click.option(
    "--absent",
    is_flag=True,
    help="Allow an instance that has not registered yet. INSTANCE must then be a key of the form "
    "IP:PORT[:CLUSTER[:OWNER]].",
)


all_services_option = click.option(
    "--all-services",
    is_flag=True,
    help="Change the instances of pods or addresses in all of their services. Instead of SERVICE and "
    "INSTANCE, pass one or more pod names, pod UIDs, IP addresses or IP:PORT pairs.",
)
instances_argument = click.argument("more", metavar="INSTANCE", type=INSTANCE_NAME, nargs=-1)


@api_command("offline", writes=True)
@click.argument("service", type=SERVICE_NAME)
@instances_argument
@all_services_option
@click.option(
    "--reason",
    default="",
    help="Reason for taking the instance offline, shown by `explain` and `override get`.",
)
@absent_option
async def disable_instance(
    api: ApiClient, service: str, more: tuple[str, ...], reason: str, *, all_services: bool, absent: bool
) -> None:
    """Take an instance offline so that it receives no traffic.

    INSTANCE is a pod name, pod UID, address, instance ID or instance key. A pod name or UID selects all of
    the pod's ports. To stop all calls to a pod that is in several services, such as a Dubbo provider, run
    `rollbook offline --all-services POD`.

    The instance stays offline until you run `rollbook online`, even if the instance or the registry restarts.
    If the pod has rollbook.io/register or rollbook.io/nacos-client, a replacement pod starts online.
    This command requires a registry (--at).

    The command prints a warning, but continues, if the service would have no healthy instance left.
    """

    async def take_offline(scoped: ApiClient, name: str, keys: list[str]) -> None:
        await warn_of_last_instance(scoped, name, keys)
        for key in keys:
            path = f"{instance_url_path(name, key)}/offline"
            answer = await scoped.send_json("POST", path, OverrideShown, {"reason": reason})
            note = await _describe_effect(scoped, name, answer.key) if absent else ""
            click.echo(
                f"Instance {answer.key} of service {_format_name(api, scoped, name)} marked offline{note}"
            )

    if all_services and absent:
        raise click.UsageError("--all-services cannot be combined with --absent")
    if all_services:
        names = [require_instance_argument(name) for name in (service, *more)]
        await change_all_services(api, names, take_offline, offline=True)
    else:
        keys = await _find_keys_to_override(api, service, _get_only_instance(more), absent=absent)
        await take_offline(api, service, keys)
        await warn_of_other_services(api, service, keys, offline=True)


@api_command("online", writes=True)
@click.argument("service", type=SERVICE_NAME)
@instances_argument
@all_services_option
async def enable_instance(api: ApiClient, service: str, more: tuple[str, ...], *, all_services: bool) -> None:
    """Bring an offline instance back online.

    INSTANCE is a pod name, pod UID, address, instance ID or instance key. The command undoes
    `rollbook offline`, so an instance that was registered as disabled and never enabled stays disabled.
    To bring a pod back in all of its services, run `rollbook online --all-services POD`.
    """

    async def bring_online(scoped: ApiClient, name: str, keys: list[str]) -> None:
        for key in keys:
            await scoped.send_json("POST", f"{instance_url_path(name, key)}/online", type(None))
            click.echo(
                f"Instance {key} of service {_format_name(api, scoped, name)} is no longer marked offline"
            )
        await warn_if_still_without_traffic(scoped, name, keys)

    if all_services:
        names = [require_instance_argument(name) for name in (service, *more)]
        await change_all_services(api, names, bring_online, offline=False)
        return
    which = _get_only_instance(more)
    present = await find_present_keys(api, service, which)
    keys = present or list(await _find_overrides(api, service, which))
    if not keys:
        raise click.ClickException(
            f"{await describe_missing_instance(api, service, which)} {_UNREGISTERED_HINT}"
        )
    await bring_online(api, service, keys)
    await warn_of_remaining_overrides(api, service, keys)
    await warn_of_other_services(api, service, keys, offline=False)


def _get_only_instance(arguments: tuple[str, ...]) -> str:
    if len(arguments) != 1:
        raise click.UsageError("expected SERVICE and one INSTANCE, or --all-services and pods or addresses")
    return require_instance_argument(arguments[0])


def _format_name(api: ApiClient, scoped: ApiClient, service: str) -> str:
    """Qualify the name of a service that is outside the command's namespace and group."""
    return service if scoped.scope == api.scope else "{namespace}/{group}/".format_map(scoped.scope) + service


@api_command("get")
@click.argument("service", type=SERVICE_NAME, required=False)
@click.option("--absent", is_flag=True, help="Show only overrides that match no registered instance.")
@output_option
async def get_overrides(api: ApiClient, service: str | None, *, absent: bool, output: str) -> None:
    """List instance overrides.

    Without SERVICE, the command lists the overrides in all namespaces. A "no" in the REGISTERED column has
    three possible causes: the instance has not registered yet, the key in the override is mistyped, or the
    override was not written for the pod that now has the address.
    """
    found = await fetch_overrides(api, {"present": "false"} if absent else {})
    if service is not None:
        scope = (api.scope["namespace"], api.scope["group"], service)
        found = [each for each in found if (each.namespace, each.group, each.service) == scope]
    rows = [("NAMESPACE", "GROUP", "SERVICE", "INSTANCE", "REGISTERED", "OVERRIDE", "REASON")]
    for each in found:
        present, values = "yes" if each.present else "no", each.override
        place = (each.namespace, each.group, each.service, each.key)
        rows.append((*place, present, format_override(values), values.reason))
    result = [
        select_fields(each, "namespace", "group", "service", "key")
        | {"override": select_fields(each.override, "enabled", "weight", "metadata", "reason")}
        | {"present": each.present}
        for each in found
    ]
    table = add_title_column(rows, await fetch_titles(api))
    names = [f"{each.service} {each.key}" for each in found]
    print_table(output, result, table, nothing="No overrides found", names=names)
    if service is not None:
        await print_hints(api, service)


@api_command("set", writes=True)
@click.argument("service", type=SERVICE_NAME)
@instance_argument
@click.option("--weight", type=float, help="Relative share of traffic that the instance receives.")
@metadata_option("Metadata that takes precedence over the instance's registered metadata.")
@click.option("--enabled/--disabled", default=None, help="Allow or prevent traffic to the instance.")
@click.option("--reason", help="Reason for the override, shown by `explain` and `override get`.")
@absent_option
async def set_override(
    api: ApiClient,
    service: str,
    which: str,
    weight: float | None,
    metadata: tuple[str, ...],
    reason: str | None,
    *,
    enabled: bool | None,
    absent: bool,
) -> None:
    """Override an instance's weight, metadata or enabled state.

    INSTANCE is a pod name, pod UID, address, instance ID or instance key. A pod name or UID selects all of
    the pod's ports.

    An override takes precedence over the values that the instance registered with. Options that you omit keep
    their current values.
    """
    if weight is None and enabled is None and not metadata:
        raise click.UsageError("nothing to override: specify --weight, --metadata, --enabled or --disabled")

    async def read_and_write(key: str) -> OverrideShown:
        path = f"{instance_url_path(service, key)}/override"
        present, unchanged = await fetch_for_update(api, path, OverrideShown)
        before = Override() if present is None else present.override
        changed = Override(
            enabled=before.enabled if enabled is None else enabled,
            weight=before.weight if weight is None else weight,
            metadata=change_metadata(before.metadata, metadata),
            reason=before.reason if reason is None else reason,
        )
        return await api.send_json("PUT", path, OverrideShown, changed, headers=unchanged)

    keys = await _find_keys_to_override(api, service, which, absent=absent)
    if enabled is False or weight == 0:
        await warn_of_last_instance(api, service, keys)
    for key in keys:
        answer = await retry_if_changed(f"the override of instance {key}", partial(read_and_write, key))
        if enabled and answer.override.enabled is False:
            command = format_follow_up(t"rollbook online {service} {key}", **api.scope)
            raise click.ClickException(
                f"the override was saved, but another override keeps instance {key} offline. To bring the "
                f"instance back, run `{command}`."
            )
        note = await _describe_effect(api, service, answer.key) if absent else ""
        values = format_override(answer.override) + note
        click.echo(f"Override set for instance {answer.key} of service {service}: {values}")
    if enabled:
        await warn_of_remaining_overrides(api, service, keys)
    if enabled is not None or weight == 0:
        await warn_of_other_services(api, service, keys, offline=not enabled or weight == 0)


@api_command("delete", writes=True)
@click.argument("service", type=SERVICE_NAME)
@instance_argument
@click.option(
    "--exact",
    is_flag=True,
    help="Delete only the override stored under this exact key. Without this option, the instance's "
    "current key selects all of its overrides, and IP:PORT:CLUSTER can also match IP:PORT:CLUSTER:POD_UID.",
)
@click.option("--online", is_flag=True, help="Also bring the instance back online if it is offline.")
async def delete_override(api: ApiClient, service: str, which: str, *, exact: bool, online: bool) -> None:
    """Delete an override and restore the registered values.

    INSTANCE is a pod name, pod UID, address, instance ID or instance key. An instance that is offline
    stays offline unless you pass --online.

    If the instance has several overrides, the command deletes all of them. To delete only one, pass --exact
    and the key that `rollbook override get` shows. If you pass a key that the instance no longer uses, the
    command deletes only that key's override.
    """
    stored = list(await _find_overrides(api, service, which))
    present = await find_present_keys(api, service, which)
    if exact or which in present or which in stored:
        stored = [key for key in stored if key == which]
        present = [key for key in present if key == which and not exact]

    deleted = []
    for key in dict.fromkeys([*present, *stored]):
        delete = partial(_delete_key, api, service, key, is_current=key in present, online=online)
        with suppress_refusal("not_found"):
            if result := await retry_if_changed(f"the override of instance {key}", delete):
                click.echo(result)
                deleted.append(key)
    if not deleted:
        await print_hints(api, service)
        command = format_follow_up(t"rollbook override get {service}", **api.scope)
        raise click.ClickException(
            f"no override found for instance {which} of service {service}. Run `{command}` to "
            "check whether it has been moved to another key or deleted."
            + (" With --exact, INSTANCE must be a full instance key." if exact else "")
        )
    await warn_of_remaining_overrides(api, service, deleted, only_offline=False)


async def _delete_key(api: ApiClient, service: str, key: str, *, is_current: bool, online: bool) -> str:
    """Delete an override, and describe the result. Return an empty string if there is no override."""
    path = f"{instance_url_path(service, key)}/override"
    found: OverrideShown | OverrideListed | None
    if is_current:
        # The ETag of the instance's current key covers the overrides under all of the port's keys. Send
        # it, so that the registry changes all of them in one request.
        found, unchanged = await fetch_for_update(api, path, OverrideShown)
    else:
        found = (await _find_overrides(api, service, key)).get(key)
        unchanged = require_unchanged(found.etag if found else None)
    if found is None:
        return ""
    if online or found.override.enabled is not False:
        await api.send_json("DELETE", path, type(None), headers=unchanged)
        return f"Override deleted for instance {key} of service {service}"
    if found.override.weight is not None or found.override.metadata:
        kept = Override(enabled=False, reason=found.override.reason)
        await api.send_json("PUT", path, OverrideShown, kept, headers=unchanged)
    command = format_follow_up(
        t"rollbook override delete {service} {key}", exact=not is_current, online=True, **api.scope
    )
    return (
        f"Instance {key} of service {service} has its registered weight and metadata, but stays offline. "
        f"To bring it back, run `{command}`."
    )


@click.group("override", cls=GroupWithGlobalOptions, commands=[get_overrides, set_override, delete_override])
def override_commands() -> None:
    """Override an instance's weight, metadata or enabled state."""


async def _describe_effect(api: ApiClient, service: str, key: str) -> str:
    """Return a note for the output if an override does not apply to any registered instance."""
    unmatched = await _find_overrides(api, service, key, {"present": "false"})
    return f" (no registered instance matches this key yet; {KEY_ADVICE})" if key in unmatched else ""


async def _find_keys_to_override(api: ApiClient, service: str, which: str, *, absent: bool) -> list[str]:
    keys = await find_present_keys(api, service, which)
    if not keys and not absent:
        missing = await describe_missing_instance(api, service, which)
        raise click.ClickException(f"{missing} If the instance has not registered yet, add --absent.")
    if not keys:
        await print_hints(api, service)
        await _reject_bare_pod_address(api, service, which)
    return keys or [which]


async def _reject_bare_pod_address(api: ApiClient, service: str, key: str) -> None:
    """Reject a key that contains the address of a deregistered pod but lacks the pod's UID.

    The operator registers the pod under a key that includes the UID, so the override would never apply.
    """
    try:
        found = await api.fetch_json(f"{instance_url_path(service, key)}/explain", ExplainedInstance)
    except RefusedError:
        return  # if the key is invalid or permission is denied, the write that follows reports the error
    is_pod = any(entry.publisher == "operator" for entry in found.explanation.entries)
    if is_pod and not parse_instance_key(found.key).owner:
        raise click.ClickException(
            f"{key} is the address of a pod, so the key must include the pod's UID: {found.key}:UID. "
            "To find the UID, run `kubectl get pod NAME -o jsonpath='{.metadata.uid}'`."
        )


async def _find_overrides(
    api: ApiClient, service: str, which: str, filters: dict[str, str] | None = None
) -> dict[str, OverrideListed]:
    """Return the overrides that match ``which`` by key, even if their instances are not registered."""
    scope = (api.scope["namespace"], api.scope["group"], service)
    return {
        each.key: each
        for each in await fetch_overrides(api, filters)
        if (each.namespace, each.group, each.service) == scope and f"{each.key}:".startswith(f"{which}:")
    }

"""Finds overrides that can unexpectedly start or stop applying to a pod, for ``rollbook doctor``.

Changing a pod's annotations can change its instance key. After the key changes, an override continues to
apply only if it records the pod's UID.
"""

import itertools
from collections.abc import AsyncIterator

import click

from rollbook.model.records import NACOS_OVERRIDE_REASON
from rollbook.net.http_client import service_url_path
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.diagnose.doctor.findings import ClusterFinding
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.services.explain_and_events import format_override
from rollbook_cli.services.fetching import fetch_instances_by_service, fetch_overrides, get_service_key
from rollbook_cli.services.instance_selection import find_current_keys
from rollbook_cli.services.traffic_warnings import format_delete_command
from rollbook_common.api.nacos_clients import InstancePods
from rollbook_common.api.responses import OverrideListed
from rollbook_common.program.tables import make_visible
from rollbook_common.program.wording import format_count


async def check_overrides(api: ApiClient) -> list[ClusterFinding]:
    try:
        overrides = await fetch_overrides(api)
        findings = [each async for each in _find_problems(api, overrides)]
    except click.ClickException as error:
        return [("warning", "overrides", f"could not be checked: {error.message}", "")]
    detail = f"checked {format_count(len(overrides), 'override')} in the services that you can read"
    return findings or [("ok", "overrides", detail, "")]


async def _find_problems(api: ApiClient, overrides: list[OverrideListed]) -> AsyncIterator[ClusterFinding]:
    instances_by_service, is_settled = await fetch_instances_by_service(api, overrides)
    if not is_settled:
        detail = "could not be checked, because the registry's initial sync is still in progress"
        yield "warning", "overrides", detail, "Run `rollbook doctor` again in a minute."
        return
    for (namespace, group, service), found in itertools.groupby(overrides, get_service_key):
        instances = instances_by_service[namespace, group, service]
        by_address = []
        for each in found:
            if each.key not in instances:
                current = find_current_keys(each, instances.values())
                if current and not each.pod and not _is_routine_update(each):
                    problem = (
                        "is not tied to the pod at this address, so it can start or stop applying when the "
                        "pod's annotations change"
                    )
                    yield _make_warning(each, problem, _advise_move(each, current[0]))
            elif each.present and not each.pod:
                by_address.append(each)
        scope = {"namespace": namespace, "group": group}
        path = f"{service_url_path(service)}/pods"
        pods = (await api.get(path, InstancePods, scope)).pods if by_address else {}
        for each in by_address:
            if pod := pods.get(each.key):
                problem = (
                    f"is not tied to pod {pod}, so it will stop applying if you add the "
                    "rollbook.io/register annotation to the pod"
                )
                yield _make_warning(each, problem, _advise_rewrite(each))


def _is_routine_update(override: OverrideListed) -> bool:
    # Nacos updates are stored under the application's key, even if the pod is listed under the operator's
    # key. This is normal, so report only the updates that stop traffic.
    values = override.override
    return values.reason == NACOS_OVERRIDE_REASON and values.enabled is not False and values.weight != 0


def _advise_move(override: OverrideListed, key: str) -> str:
    return (
        f"To keep this override, run `{_format_set_command(override, key)}`. Then delete the previous key, "
        f"if it remains, with `{format_delete_command(override)}`. To discard the override, run only the "
        "second command. If a manifest defines the override, update the manifest too."
    )


def _advise_rewrite(override: OverrideListed) -> str:
    # If an administrator rewrote an application's own update, the application might be unable to undo it.
    if override.override.reason == NACOS_OVERRIDE_REASON:
        return "Repeat the instance update through the Nacos API, or recreate the pod."
    return f"To tie the override to the pod, run `{_format_set_command(override, override.key)}`."


def _format_set_command(override: OverrideListed, key: str) -> str:
    values = override.override
    return format_follow_up(
        t"rollbook override set {override.service} {key}",
        namespace=override.namespace,
        group=override.group,
        enabled=values.enabled is True,
        disabled=values.enabled is False,
        weight=values.weight,
        metadata=[f"{name}={value}" for name, value in values.metadata.items()],
        reason=values.reason or None,
    )


def _make_warning(override: OverrideListed, problem: str, advice: str) -> ClusterFinding:
    subject = f"service {'/'.join(get_service_key(override))}"
    reason = override.override.reason and f"; reason: {override.override.reason}"
    detail = f"override {override.key} ({format_override(override.override)}{reason}) {problem}"
    return "warning", make_visible(subject), make_visible(detail), make_visible(advice)

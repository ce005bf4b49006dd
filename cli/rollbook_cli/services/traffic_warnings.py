"""Warns when a traffic split or an offline instance may not have the intended effect.

A check never fails its command. If it cannot obtain its data, it prints a warning, because silence would
suggest that the check has passed.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Collection, Sequence
from typing import Final

import click
import msgspec

from rollbook.balance import eligible
from rollbook.model import ServiceList
from rollbook.model.balancing_settings import DEFAULT_BALANCING
from rollbook.model.identifiers import parse_instance_key
from rollbook.model.traffic_split import REMAINDER, Subset, SubsetShare, divide_traffic
from rollbook.net.http_client import service_url_path
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.services.explain_and_events import format_override
from rollbook_cli.services.fetching import (
    fetch_memberships,
    fetch_overrides,
    fetch_private_instances,
    get_service_key,
)
from rollbook_cli.services.instance_selection import find_current_keys
from rollbook_cli.services.settings import fetch_settings
from rollbook_common.api.responses import OverrideListed
from rollbook_common.api.split_callers import (
    IGNORES_WEIGHTS,
    MAY_IGNORE_WEIGHTS,
    NO_SUPPORT,
    UNKNOWN_SUPPORT,
    ZERO_ONLY,
    DubboSplitReport,
    SplitCallers,
    estimate_shares,
)
from rollbook_common.program.tables import make_visible
from rollbook_common.program.wording import format_count

CHECK_TIMEOUT: Final = 5
"""Time limit for each check in seconds, so that a check cannot hold up an urgent change for long."""

_SUPPORT_TEXTS: Final = {
    NO_SUPPORT: "ignores splits. If it is a bridge, the clients of its Nacos server also ignore them.",
    ZERO_ONLY: "is the operator. Kubernetes Services skip subsets at 0% but ignore other percentages.",
    UNKNOWN_SUPPORT: "has not announced support for splits, so it may not follow them.",
    IGNORES_WEIGHTS: "is a Spring application, which ignores weights by default. Annotate its pod with "
    "`rollbook.io/nacos-client: spring`, and remove `rollbook.io/plain-lists` if it is set.",
    MAY_IGNORE_WEIGHTS: "uses the Go SDK, and may ignore weights, as the resolvers of go-zero and Kratos do.",
}


async def warn_of_split_callers(
    api: ApiClient, service: str, split: Sequence[Subset], subsets: Sequence[SubsetShare], *, is_change: bool
) -> None:
    """Warn about calls that may not follow a service's split. If ``split`` is empty, check only Dubbo."""
    async with _optional_check("which callers follow the split"):
        found = await api.fetch_json(f"{service_url_path(service)}/split-callers", SplitCallers)
        if found.dubbo is not None:
            _warn_of_dubbo(split, found.dubbo, edit=is_change)
        if not split:
            return
        if found.total:
            _warn(f"{format_count(found.total, 'connected caller')} may not follow the split:")
        for caller in found.callers:
            name = f"{caller.name} ({caller.ip})" if caller.name else caller.ip
            text = _SUPPORT_TEXTS.get(caller.support, "does not fully support splits.")
            shares = estimate_shares(subsets, caller.support)
            if sent := ", ".join(f"{share * 100:.3g}% to {subset}" for subset, share in shares.items()):
                verb = "If so, expect" if caller.support == MAY_IGNORE_WEIGHTS else "Expect"
                text += f" {verb} it to send {sent}."
            click.echo(make_visible(f"  {name} {text}"), err=True)
        if unlisted := found.total - len(found.callers):
            click.echo(f"  and {unlisted:,} more", err=True)
        for ordinal in found.missing_replicas:
            _warn(f"the callers of replica {ordinal} were not checked, because it is unreachable.")
        if not found.settled:
            _warn("the registry has just started, so callers that have not reconnected were not checked.")


def _warn_of_dubbo(split: Sequence[Subset], report: DubboSplitReport, *, edit: bool) -> None:
    if report.other_services:
        _warn(
            "these providers are also registered in "
            f"{format_count(len(report.other_services), 'other Dubbo service')}, where the split is "
            "different or missing. Each consumer follows the split of the service that it subscribes to. To "
            f"{'cover all calls, also' if edit else 'compare the splits,'} run:"
        )
    words = [word for subset in split for word in (subset.selector, f"{subset.percent:g}%")]
    if not edit:
        words = []  # either split could be the intended one, so do not suggest overwriting the other
    for namespace, group, service in (other.key for other in report.other_services):
        command = format_follow_up(
            t"rollbook split {service} {words}", clear=edit and not split, namespace=namespace, group=group
        )
        click.echo(make_visible(f"  {command}"), err=True)
    if report.incomplete:
        _warn(
            "some calls may be divided differently, because these providers are also registered in Dubbo "
            "services that you do not have permission to read, where the split is different or missing."
        )
    if report.warming_up:
        minutes = format_count(math.ceil(report.warm_up_seconds / 60), "minute")
        _warn(
            f"Dubbo is still warming up {format_count(report.warming_up, 'provider')}, so the actual shares "
            f"can differ widely from the expected shares for up to {minutes}. A subset with newer providers "
            "receives less than its percentage. To avoid this, set dubbo.provider.warmup=0."
        )


async def warn_of_other_services(
    api: ApiClient, service: str, keys: Collection[str], *, offline: bool
) -> None:
    """Warn if an instance's pod still receives traffic, or is still offline, in other services."""
    scope = (api.scope["namespace"], api.scope["group"], service)
    async with _optional_check("the instance's other services"):
        responses = [await fetch_memberships(api, key) for key in keys]
        for found in {each.name: each for each in responses}.values():
            others = {
                each.service_key: None
                for each in found.instances
                if (each.enabled if offline else each.offline) and each.service_key != scope
            }
            if found.incomplete:
                _warn(f"{found.name} also has instances in services that you do not have permission to read.")
            if not others:
                continue
            names = ", ".join(key.name if key[:2] == scope[:2] else "/".join(key) for key in others)
            state = "still receives traffic" if offline else "is still offline"
            if offline:
                command = format_follow_up(
                    t"rollbook offline --all-services {found.name}", namespace=scope[0]
                )
            else:
                command = format_follow_up(t"rollbook online --all-services {found.name}", namespace=scope[0])
            _warn(
                f"{found.name} {state} in {format_count(len(others), 'other service')}: {names}. To include "
                f"all of its services, run `{command}`."
            )


async def warn_if_still_without_traffic(api: ApiClient, service: str, keys: Collection[str]) -> None:
    async with _optional_check("whether the instance is enabled"):
        listed = await api.fetch_json(service_url_path(service), ServiceList)
        enabled = {str(instance.key): instance.enabled for instance in listed.instances}
        if any(key not in enabled for key in keys):
            for each in (await fetch_private_instances(api, service)).instances:
                enabled.setdefault(each.instance.key, each.instance.enabled)
        for key in keys:
            if key not in enabled:
                command = format_follow_up(t"rollbook explain {service} {key}", **api.scope)
                _warn(
                    f"instance {key} is not in the service's instance list. To find out why, run `{command}`."
                )
            elif not enabled[key]:
                command = format_follow_up(
                    t"rollbook override set {service} {key}", enabled=True, **api.scope
                )
                _warn(
                    f"instance {key} still receives no traffic, because it was registered as "
                    "disabled or its pod is stopping. To enable an instance that was registered as "
                    f"disabled, run `{command}`."
                )


async def warn_of_remaining_overrides(
    api: ApiClient, service: str, keys: Collection[str], *, only_offline: bool = True
) -> None:
    """Warn about overrides that remain under the other keys of a pod's port.

    Such an override survives a request for the current key if the override lacks the pod's UID. Deleting an
    override with --exact also leaves the port's other overrides in place.
    """
    scope = (api.scope["namespace"], api.scope["group"], service)
    async with _optional_check("whether the instance has other overrides"):
        listed = (await api.fetch_json(service_url_path(service), ServiceList)).instances
        current = {str(i.key) for i in listed}
        addresses = {(key.ip, key.port) for key in map(parse_instance_key, keys)}
        selected = [i for i in listed if (i.ip, i.port) in addresses]
        for each in await fetch_overrides(api):
            if get_service_key(each) != scope or each.key in current or (each.pod and not each.present):
                continue
            if (each.override.enabled is False or not only_offline) and find_current_keys(each, selected):
                effect = (
                    "applies to the pod" if each.pod else "can apply to the pod if its annotations change"
                )
                _warn(
                    f"override {each.key} ({format_override(each.override)}) remains and {effect}. To delete "
                    f"it, run `{format_delete_command(each)}`."
                )


def format_delete_command(override: OverrideListed) -> str:
    scope = {"namespace": override.namespace, "group": override.group}
    return format_follow_up(
        t"rollbook override delete --exact {override.service} {override.key}",
        online=override.override.enabled is False,
        **scope,
    )


async def warn_of_last_instance(api: ApiClient, service: str, keys: Collection[str]) -> None:
    """Warn if taking instances offline leaves no healthy instance, or shifts their traffic to a canary."""
    async with _optional_check(f"whether service {service} has other instances"):
        path = service_url_path(service)
        listed = await api.fetch_json(path, ServiceList)
        if not any(i.enabled and i.key in keys for i in listed.instances):
            return
        after = [msgspec.structs.replace(i, enabled=False) if i.key in keys else i for i in listed.instances]
        if not eligible(after):
            _warn(f"this leaves service {service} without a healthy, enabled instance, so calls may fail.")
            return
        settings = await fetch_settings(api, f"{path}/settings")
        split = (settings.balancing or DEFAULT_BALANCING).split or ()
        old_shares, new_shares = (
            divide_traffic(split, eligible(instances, listed.protect_threshold))
            for instances in (listed.instances, after)
        )
        for old, new in zip(old_shares, new_shares, strict=True):
            # The remainder is expected to take over from a canary, unless it is at 0% itself.
            if new.share > old.share and (new.name != REMAINDER or not new.percent):
                _warn(
                    f"this takes the last instance of a subset offline, so subset {new.name} will receive "
                    f"{new.share * 100:.4g}% of the requests to service {service} instead of "
                    f"{old.share * 100:.4g}%."
                )


@contextlib.asynccontextmanager
async def _optional_check(question: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT):
            yield
    except TimeoutError:
        _warn(f"cannot check {question}: no response within {CHECK_TIMEOUT}s")
    except click.ClickException as error:
        _warn(f"cannot check {question}: {error.message}")


def _warn(text: str) -> None:
    click.echo(make_visible(f"Warning: {text}"), err=True)

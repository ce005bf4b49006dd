"""Implements ``rollbook settings``, which manages the settings that apply to a whole service.

The API replaces a service's settings as a whole, so ``settings set`` reads the current settings, applies the
options, and writes the result back, provided that nobody else has changed the settings in the meantime.
"""

from collections.abc import Callable
from typing import Any

import click
import msgspec

from rollbook.model.balancing_settings import Balancing
from rollbook.model.proxy_settings import ProxySettings
from rollbook.model.records import AllSettings, ServiceSettings, SettingsListed, replace_split
from rollbook.net.http_client import service_url_path
from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.conditional_writes import fetch_for_update, retry_if_changed
from rollbook_cli.output import exit_codes
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import output_option, print_table
from rollbook_cli.services.metadata_and_check_options import (
    change_check,
    change_metadata,
    check_options,
    format_check,
    format_metadata,
    metadata_option,
)
from rollbook_cli.services.missing_service_hints import print_hints
from rollbook_cli.services.unknown_strategy_warning import describe_unknown_strategy
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command, is_option_given
from rollbook_common.api.split_callers import BALANCING_SCOPE
from rollbook_common.settings.declarations import option_type


@api_command("get")
@click.argument("service", type=SERVICE_NAME, required=False)
@output_option
async def get_settings(api: ApiClient, service: str | None, output: str) -> None:
    """Show the settings of one service or of all services.

    Services that use only the defaults are not listed. Exits with code 1 if SERVICE has no settings.
    """
    query = {"namespace": api.scope["namespace"]}
    found = (await api.fetch_json("/settings", AllSettings, query=query, scoped=False)).services
    if service or is_option_given("group"):
        found = [s for s in found if s.group == api.scope["group"] and service in {None, s.service}]
    rows: list[tuple[str, ...]] = [
        ("GROUP", "SERVICE", "STRATEGY", "ZONE", "SLOW START", "PROTECT AT", "TIMEOUT", "ATTEMPTS", "CHECK",
         "METADATA", "SPLIT")
    ]  # fmt: skip
    rows += [_format_settings(each) for each in found]
    nothing = f"No settings found for service {service}" if service else "No service settings found"
    result = [msgspec.structs.replace(each, etag="") for each in found]
    print_table(output, result, rows, nothing=nothing, names=[each.service for each in found])
    if service and not found:
        await print_hints(api, service)
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


def _format_settings(listed: SettingsListed) -> tuple[str, ...]:
    settings = listed.settings
    balancing = settings.balancing or Balancing()
    proxy = settings.proxy or ProxySettings()
    return (
        listed.group,
        listed.service,
        balancing.strategy or "",
        "" if balancing.prefer_zone is None else f"{balancing.prefer_zone:g}",
        "" if balancing.slow_start is None else f"{balancing.slow_start:g}s",
        "" if settings.protect_threshold is None else f"{settings.protect_threshold:g}",
        "" if proxy.timeout is None else f"{proxy.timeout:g}s",
        "" if proxy.attempts is None else str(proxy.attempts),
        format_check(settings.check),
        format_metadata(settings.metadata),
        "; ".join(f"{subset.selector} {subset.percent:g}%" for subset in balancing.split or ()),
    )


@api_command("set", writes=True)
@click.argument("service", type=SERVICE_NAME)
@click.option("--strategy", help="Load-balancing strategy that callers use, such as least-connections.")
@click.option(
    "--prefer-zone",
    type=float,
    help="Keep all traffic in the caller's zone while at least this fraction (0 to 1) of the zone's total "
    "weight can receive traffic. For Spring and Dubbo callers, all values above 0 have the same effect. "
    "Set to 0 to ignore zones.",
)
@click.option(
    "--slow-start",
    type=option_type(float, unit="s"),
    help="Time over which a new instance ramps up to its full weight, such as 30s.",
)
@click.option(
    "--protect-threshold",
    type=float,
    help="Send traffic to unhealthy instances as well when the fraction of healthy instances is at or below "
    "this value (0 to 1).",
)
@click.option(
    "--proxy-timeout",
    type=option_type(float, unit="s"),
    help="How long a sidecar's proxy waits for an instance to start responding, such as 2m.",
)
@click.option(
    "--proxy-attempts",
    type=int,
    help="Maximum number of instances that a sidecar's proxy tries for each request. Set to 1 to disable "
    "retries.",
)
@metadata_option("Service-level metadata.")
@check_options
@click.option("--replace", is_flag=True, help="Reset all settings that you omit, except the traffic split.")
async def set_settings(
    api: ApiClient,
    service: str,
    strategy: str | None,
    prefer_zone: float | None,
    slow_start: float | None,
    metadata: tuple[str, ...],
    *,
    protect_threshold: float | None,
    proxy_timeout: float | None,
    proxy_attempts: int | None,
    replace: bool,
    **options: Any,
) -> None:
    """Update a service's settings.

    Settings that you omit keep their current values unless you pass --replace. Changes are pushed to callers
    immediately. The --check options set the default health check for the service's persistent instances.
    """

    def apply_options(stored: ServiceSettings) -> ServiceSettings:
        present = _keep_only_split(stored) if replace else stored
        balancing = Balancing(strategy=strategy, prefer_zone=prefer_zone, slow_start=slow_start)
        balancing = balancing.over(present.balancing or Balancing())
        present_proxy = present.proxy or ProxySettings()
        proxy = ProxySettings(
            timeout=present_proxy.timeout if proxy_timeout is None else proxy_timeout,
            attempts=present_proxy.attempts if proxy_attempts is None else proxy_attempts,
        )
        changed = msgspec.structs.replace(
            present,
            balancing=balancing if balancing != Balancing() else None,
            proxy=proxy if proxy != ProxySettings() else None,
            protect_threshold=present.protect_threshold if protect_threshold is None else protect_threshold,
            metadata=change_metadata(present.metadata, metadata),
            check=change_check(present.check, options),
        )
        if changed == present and not replace:
            raise click.UsageError(
                "nothing to change: run `rollbook settings set --help` to see the available settings"
            )
        return changed

    settings = await update_settings(api, service, apply_options)
    if warning := describe_unknown_strategy(strategy):
        click.echo(f"Warning: {warning}", err=True)
    if (strategy, prefer_zone, slow_start) != (None, None, None):
        click.echo(f"Note: {BALANCING_SCOPE}", err=True)
    click.echo(f"Settings updated for service {service}")
    if replace:
        _report_kept_split(api, service, settings)
    await print_hints(api, service)


def _keep_only_split(settings: ServiceSettings) -> ServiceSettings:
    return replace_split(ServiceSettings(), (settings.balancing or Balancing()).split or ())


def _report_kept_split(api: ApiClient, service: str, settings: ServiceSettings) -> None:
    if settings.balancing is not None and settings.balancing.split:
        command = format_follow_up(t"rollbook split {service}", clear=True, **api.scope)
        click.echo(f"The traffic split was kept. To end it, run `{command}`.")


async def fetch_settings(api: ApiClient, path: str) -> ServiceSettings:
    settings, _ = await fetch_for_update(api, path, ServiceSettings)
    return settings or ServiceSettings()


async def update_settings(
    api: ApiClient, service: str, change: Callable[[ServiceSettings], ServiceSettings]
) -> ServiceSettings:
    """Apply ``change`` to a service's current settings, and return the result.

    Nothing is written if ``change`` returns its argument. An equal copy is written, because only a write
    reveals that the settings were read from a replica that is behind.
    """
    path = f"{service_url_path(service)}/settings"

    async def read_and_write() -> ServiceSettings:
        stored, unchanged = await fetch_for_update(api, path, ServiceSettings)
        present = stored or ServiceSettings()
        changed = change(present)
        if changed is present:
            return present
        return await api.send_json("PUT", path, ServiceSettings, changed, headers=unchanged)

    return await retry_if_changed(f"service {service}", read_and_write)


@api_command("delete", writes=True)
@click.argument("service", type=SERVICE_NAME)
async def delete_settings(api: ApiClient, service: str) -> None:
    """Delete a service's settings and restore the defaults.

    A traffic split is kept. To end it, run `rollbook split SERVICE --clear`.
    """
    path = f"{service_url_path(service)}/settings"

    async def read_and_delete() -> ServiceSettings:
        stored, unchanged = await fetch_for_update(api, path, ServiceSettings)
        if stored is None:
            raise click.ClickException(f"service {service} has no settings")
        kept = _keep_only_split(stored)
        if kept == ServiceSettings():
            await api.send_json("DELETE", path, type(None), headers=unchanged)
        else:
            await api.send_json("PUT", path, ServiceSettings, kept, headers=unchanged)
        return kept

    await print_hints(api, service)
    kept = await retry_if_changed(f"service {service}", read_and_delete)
    click.echo(f"Settings deleted for service {service}")
    _report_kept_split(api, service, kept)


@click.group("settings", cls=GroupWithGlobalOptions, commands=[get_settings, set_settings, delete_settings])
def settings_commands() -> None:
    """Manage a service's load balancing, proxy and health check settings."""

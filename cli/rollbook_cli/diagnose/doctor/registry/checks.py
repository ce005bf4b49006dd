"""Runs the checks of a registry in the order in which ``rollbook doctor`` prints their findings."""

import time
from collections.abc import AsyncIterator
from email.utils import parsedate_to_datetime
from typing import Final

import click

from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.diagnose.doctor.findings import Finding
from rollbook_cli.diagnose.doctor.registry.access import check_identity, check_rejections
from rollbook_cli.diagnose.doctor.registry.backups import check_backups
from rollbook_cli.diagnose.doctor.registry.configs import (
    check_broken_configs,
    check_deliveries,
    check_mismatches,
    check_rollouts,
)
from rollbook_cli.diagnose.doctor.registry.installation import (
    check_config_space,
    check_connected_sidecars,
    check_etcd_quorum,
    check_notifications,
    check_security,
)
from rollbook_cli.diagnose.doctor.registry.nacos_clients import check_nacos_clients, describe_namespace_uses
from rollbook_cli.diagnose.doctor.registry.overrides import check_overrides
from rollbook_cli.diagnose.doctor.registry.ports import (
    check_certificate,
    check_grpc,
    check_sessions,
    check_udp,
)
from rollbook_cli.diagnose.doctor.registry.services import check_outages
from rollbook_cli.diagnose.doctor.registry.store import check_store
from rollbook_cli.diagnose.doctor.server import Server
from rollbook_common.api.installation import InstallationReport
from rollbook_common.api.nacos_clients import NacosClientReport

MAX_CLOCK_DIFFERENCE: Final = 5.0
"""Maximum tolerated clock skew in seconds. Skew affects token validation and log and event timestamps."""


async def check_registry(
    server: Server, version: str, date: str | None, started: float, *, registers: bool
) -> AsyncIterator[Finding]:
    yield await _check_readiness(server, version)
    installation, installation_findings = await _check_installation(server.api)
    async for finding in check_store(server.api, installation):
        yield finding
    if date:
        yield _check_clock(parsedate_to_datetime(date).timestamp(), started, time.time())
    if server.is_encrypted:
        yield await check_certificate(server)
    yield await check_identity(server.api, server.token)
    async for finding in check_rejections(server.api, is_encrypted=server.is_encrypted):
        yield finding
    for check in (
        check_outages,
        _check_nacos_clients,
        check_deliveries,
        check_mismatches,
        check_rollouts,
        check_broken_configs,
    ):
        async for finding in check(server.api):
            yield finding
    for fields in await check_overrides(server.api):
        yield Finding(*fields)
    yield await check_sessions(server)
    yield await check_grpc(server)
    for finding in installation_findings:
        yield finding
    if registers:
        yield await check_udp(server)


async def _check_readiness(server: Server, version: str) -> Finding:
    try:
        await server.api.fetch_text("/readyz")
    except click.ClickException:
        return Finding(
            "warning",
            server.url,
            f"registry {version} is not ready yet",
            "If this persists, check the registry's logs or run `rollbook cluster` to find the reason.",
        )
    return Finding("ok", server.url, f"registry {version} is ready")


async def _check_installation(api: ApiClient) -> tuple[InstallationReport, list[Finding]]:
    """Return the report, which the checks of the store also need, and the findings that come last."""
    try:
        report = await api.fetch_json("/installation", InstallationReport, scoped=False)
    except click.ClickException as error:
        advice = "Run the command as an administrator."
        finding = Finding("unchecked", "security", f"could not be checked: {error.message}", advice)
        return InstallationReport(security=[]), [finding]
    found = [] if report.etcd is None else [check_etcd_quorum(report.etcd)]
    found.append(check_backups(report.backups, time.time()))
    found += check_config_space(report.config_bytes, report.max_config_bytes)
    found += check_notifications(report.notification_failures)
    found += check_connected_sidecars(report.sidecars)
    return report, [Finding(*fields) for fields in (*found, *check_security(report.security))]


async def _check_nacos_clients(api: ApiClient) -> AsyncIterator[Finding]:
    try:
        report = await api.fetch_json("/client-problems", NacosClientReport, scoped=False)
    except click.ClickException as error:
        yield Finding("warning", "Nacos clients", f"could not be checked: {error.message}")
        return
    for fields in (*describe_namespace_uses(report), *check_nacos_clients(report)):
        yield Finding(*fields)


def _check_clock(remote: float, started: float, ended: float) -> Finding:
    """Check for clock skew, allowing for the request's duration and the Date header's 1-second resolution."""
    difference = remote - ended if remote > ended else min(0.0, remote + 1 - started)
    if abs(difference) <= MAX_CLOCK_DIFFERENCE:
        return Finding("ok", "clock", "the registry and this machine are in sync")
    word = "ahead of" if difference > 0 else "behind"
    return Finding(
        "warning",
        "clock",
        f"the registry is {abs(difference):.0f} seconds {word} this machine",
        "Synchronize both clocks with NTP. Clock skew can cause valid tokens to be rejected.",
    )

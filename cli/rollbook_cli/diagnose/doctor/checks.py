"""Requests ``/healthz`` to find out whether a server is a registry, sidecar or bridge, and checks it."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Literal
from urllib.parse import urlsplit

import click
import msgspec

from rollbook.model.identifiers import format_url_host
from rollbook_cli.connection.api_client import RefusedError, UnreachableError
from rollbook_cli.diagnose.doctor.bridge import check_bridge
from rollbook_cli.diagnose.doctor.findings import Finding
from rollbook_cli.diagnose.doctor.registry.checks import check_registry
from rollbook_cli.diagnose.doctor.registry.store import check_store
from rollbook_cli.diagnose.doctor.server import CONNECT_TIMEOUT, Server
from rollbook_common.api.bridge_report import BridgeReport
from rollbook_common.api.installation import InstallationReport
from rollbook_common.program.shell_commands import format_command


class _OpenApiInfo(msgspec.Struct):
    version: str


class _OpenApi(msgspec.Struct):
    info: _OpenApiInfo


class _SidecarHealth(msgspec.Struct):
    """A sidecar's response to ``GET /healthz``."""

    connected: bool
    registry: str
    age: int
    registration: str
    version: str
    connection_error: str


class _BridgeHealth(msgspec.Struct):
    component: Literal["bridge"]
    version: str


async def check_server(
    server: Server, versions: dict[str, str], *, registers: bool
) -> AsyncIterator[Finding]:
    """Run all checks that apply to this server, and add its version to ``versions``."""
    started = time.time()
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            answer = await server.api.fetch_text("/healthz")
    except (click.ClickException, TimeoutError) as error:
        yield _explain_failure(server, error)
        return
    with contextlib.suppress(msgspec.DecodeError):
        health = msgspec.json.decode(answer.body, type=_SidecarHealth)
        versions[f"the sidecar {server.url}"] = health.version
        yield _describe_sidecar(server.url, health)
        return
    with contextlib.suppress(msgspec.DecodeError):
        versions[f"the bridge {server.url}"] = msgspec.json.decode(answer.body, type=_BridgeHealth).version
        report = await server.api.fetch_json("/status", BridgeReport, scoped=False)
        for fields in check_bridge(server.url, report):
            yield Finding(*fields)
        return
    try:
        version = (await server.api.fetch_json("/openapi.json", _OpenApi, scoped=False)).info.version
    except UnreachableError as error:
        if error.url:
            raise
        # A replica that rejects its clients still reports the state of its store.
        yield Finding("error", server.url, error.message, "See docs/troubleshooting/registry.md.")
        findings = check_store(server.api, InstallationReport(security=[]))
    else:
        versions[f"the registry {server.url}"] = version
        findings = check_registry(server, version, answer.headers.get("Date"), started, registers=registers)
    async for finding in findings:
        yield finding


def _explain_failure(server: Server, error: Exception) -> Finding:
    detail = error.message if isinstance(error, click.ClickException) else "the request timed out"
    if isinstance(error, UnreachableError):
        detail = f"unreachable: {error.cause}" if error.url else error.cause
    if isinstance(error, UnreachableError) and error.advice:
        advice = error.advice
    elif isinstance(error, RefusedError) and error.code == "tls_required":
        advice = f"The registry requires TLS. Use --at https://{format_url_host(server.host)}:{server.port}"
    elif isinstance(error, UnreachableError):
        advice = (
            "Check that the server is running and that firewalls and network policies allow this port. "
            "A registry listens only on the loopback interface unless it is started with --host."
        )
    else:
        advice = "Check that --at points to a Rollbook registry, sidecar or bridge."
    return Finding("error", server.url, detail, advice)


def _describe_sidecar(url: str, health: _SidecarHealth) -> Finding:
    if health.connected:
        return Finding(
            "ok",
            url,
            f"sidecar {health.version} is connected to {health.registry}; "
            f"registration: {health.registration}",
        )
    command = format_command(t"rollbook doctor", at=urlsplit(health.registry).hostname)
    advice = f"To check the registry from this machine, run: {command}"
    cause = f" ({health.connection_error})" if health.connection_error else ""
    detail = f"sidecar is not connected to a registry{cause}; its cache is {health.age} seconds old"
    return Finding("error", url, detail, advice)

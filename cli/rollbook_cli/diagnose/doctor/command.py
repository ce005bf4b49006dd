"""The options of ``rollbook doctor``, its choice of servers, and its comparison of their versions."""

import asyncio
import re
from typing import Any
from urllib.parse import urlsplit

import click

from rollbook import __version__
from rollbook.model.identifiers import MAX_PORT
from rollbook_cli.connection.api_client import open_http, parse_at_option
from rollbook_cli.connection.server_choice import LOCAL_REGISTRY, LOCAL_SIDECAR
from rollbook_cli.diagnose.diff_and_drift import open_kubernetes_client
from rollbook_cli.diagnose.doctor.checks import check_server
from rollbook_cli.diagnose.doctor.findings import Finding
from rollbook_cli.diagnose.doctor.kubernetes import check_cluster
from rollbook_cli.diagnose.doctor.server import Server, is_listening
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import JSON, TABLE, print_result
from rollbook_cli.subcommand_base import CommandWithGlobalOptions
from rollbook_common.api.rejections import PROBE_HEADER, PROBE_SERVICE
from rollbook_common.settings.declarations import option_type

_port = option_type(int, minimum=1, maximum=MAX_PORT)


@click.command("doctor", cls=CommandWithGlobalOptions)
@click.option(
    "--session-port", type=_port, help="Session port to check. Defaults to the HTTP port minus 1000."
)
@click.option(
    "--grpc-port", type=_port, help="Nacos gRPC port to check. Defaults to the HTTP port plus 1000."
)
@click.option(
    "--register",
    is_flag=True,
    help=f"Also test UDP push to Nacos 1.x clients by briefly registering an instance of {PROBE_SERVICE}.",
)
@click.option(
    "--cluster",
    is_flag=True,
    help="Also check the workloads, webhook, bridge, sidecars, CAs and RBAC permissions in Kubernetes.",
)
@click.option(
    "--strict",
    is_flag=True,
    help="Also exit with 1 if a security gap is open, or if a finding is unchecked.",
)
@click.option(
    "--kubeconfig",
    default="",
    envvar="KUBECONFIG",
    help="Path to the kubeconfig file to use with --cluster. Defaults to the service account when running in "
    "a pod, and to ~/.kube/config otherwise.",
)
@click.option(
    "--output",
    "-o",
    type=click.Choice([TABLE, JSON]),
    default=TABLE,
    show_default=True,
    help="Output format.",
)
@click.pass_context
def run_doctor(context: click.Context, /, *, strict: bool, **options: Any) -> None:
    """Diagnose problems with a registry, sidecar or bridge.

    Checks whether the server is usable from this machine, and suggests a fix for each problem. Exits with 1
    if any check reports an error. Security gaps are reported too, but cause a failure only with --strict.

    The command connects to the host given by --at. By default, it checks the registry or sidecar that runs
    on this machine. If the registry has encryption keys, the command also queries the other replicas. With
    --cluster, it connects to the Kubernetes API server as well.
    """
    findings = asyncio.run(_collect_findings(context.obj, strict=strict, **options))
    if options["output"] == JSON:
        print_result(JSON, findings, str)
    failures = {"error", "open", "unchecked"} if strict else {"error"}
    if any(finding.level in failures for finding in findings):
        raise click.exceptions.Exit(exit_codes.FAILURE)


async def _collect_findings(
    settings: dict[str, Any],
    *,
    strict: bool,
    register: bool,
    cluster: bool,
    kubeconfig: str,
    output: str,
    **ports: int | None,
) -> list[Finding]:
    findings: list[Finding] = []
    versions = {"the CLI": __version__}

    def report(finding: Finding) -> None:
        findings.append(finding)
        if output == TABLE:
            click.echo(str(finding))

    tls = settings["tls"]
    async with open_http(tls) as http:
        http.headers[PROBE_HEADER] = "doctor"
        for address in [settings["address"]] if settings["address"] else await _find_local_servers():
            server = Server(address, http, settings["token"], tls, is_stored=settings["is_stored"], **ports)
            async for finding in check_server(server, versions, registers=register):
                report(finding)
    if strict and not any(finding.subject.startswith("security") for finding in findings):
        advice = "Use --at with the address of a registry."
        report(Finding("unchecked", "security", "could not be checked: no registry responded", advice))
    if cluster:
        async with open_kubernetes_client(kubeconfig) as kube:
            async for level, subject, detail, advice in check_cluster(kube, versions):
                report(Finding(level, subject, detail, advice))
    if len(versions) > 1:
        report(compare_versions(versions))
    return findings


async def _find_local_servers() -> list[str]:
    """Return the default addresses that are in use. If neither is, return both, so that both are reported."""
    addresses = [LOCAL_REGISTRY, LOCAL_SIDECAR]
    urls = {address: urlsplit(parse_at_option(address)) for address in addresses}
    return [a for a, url in urls.items() if await is_listening(url.hostname, url.port)] or addresses


def compare_versions(versions: dict[str, str]) -> Finding:
    """Check that all components run the same version. ``versions`` is keyed by component name."""
    newest = max(versions.values(), key=_parse_version)
    older = {part: version for part, version in versions.items() if version != newest}
    if not older:
        return Finding("ok", "versions", f"all components are running {newest}")
    detail = ", ".join(f"{part} is running {version}" for part, version in older.items())
    advice = (
        "Use `helm upgrade` if the registry or another part of the chart is behind. An older sidecar or CLI "
        "needs an upgrade only for new features; see docs/guides/upgrading.md."
    )
    return Finding("warning", "versions", f"the newest version is {newest}, but {detail}", advice)


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)))

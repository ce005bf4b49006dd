"""The ``rollbook doctor`` command, which checks whether a registry, sidecar or bridge is usable.

The command first requests ``/healthz`` to find out which kind of server it is talking to. A sidecar or
bridge reports its own status. For a registry, the command connects to each port with the protocol that real
clients use, so it also detects firewall and TLS problems. Each check produces a :class:`Finding`, which
includes a suggested fix where one is known. The Kubernetes checks are in ``doctor_kubernetes``.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shlex
import socket
import ssl
import time
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, Final, Literal
from urllib.parse import urlsplit

import click
import msgspec

from rollbook import __version__
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.config_responses import ROLLOUT_FAILED, ConfigPage, PodDeliveries
from rollbook.model.identifiers import MAX_PORT, format_url_host
from rollbook.net.tls_context import make_verifying_context
from rollbook_cli.admin.cluster import fetch_replica_views
from rollbook_cli.connection.api_client import (
    ApiClient,
    RefusedError,
    UnreachableError,
    open_http,
    parse_at_option,
    read_token_expiry,
)
from rollbook_cli.connection.connection_errors import LOG_IN, explain_session_errors
from rollbook_cli.connection.server_choice import LOCAL_REGISTRY, LOCAL_SIDECAR
from rollbook_cli.diagnose.diff_and_drift import open_kubernetes_client
from rollbook_cli.diagnose.doctor_backups import check_backup_keys, check_backups, check_records
from rollbook_cli.diagnose.doctor_bridge import check_bridge
from rollbook_cli.diagnose.doctor_encryption import check_encryption
from rollbook_cli.diagnose.doctor_findings import CERTIFICATE_WARNING_DAYS, Level
from rollbook_cli.diagnose.doctor_installation import (
    check_config_space,
    check_etcd_quorum,
    check_notifications,
    check_replicas,
    check_security,
    check_snapshot_copy,
)
from rollbook_cli.diagnose.doctor_kubernetes import check_cluster
from rollbook_cli.diagnose.doctor_nacos_clients import check_nacos_clients
from rollbook_cli.diagnose.doctor_overrides import check_overrides
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import JSON, TABLE, print_result
from rollbook_cli.subcommand_base import CommandWithGlobalOptions
from rollbook_common.api.bridge_report import BridgeReport
from rollbook_common.api.cluster_view import ClusterView, MemberView
from rollbook_common.api.config_delivery import ConfigMismatches, describe_state, group_problems
from rollbook_common.api.encryption import EncryptionStatus
from rollbook_common.api.installation import InstallationReport
from rollbook_common.api.nacos_clients import NacosClientReport
from rollbook_common.api.outages import OutageReport
from rollbook_common.api.rejections import PROBE_HEADER, PROBE_SERVICE, RejectionReport
from rollbook_common.api.store_failures import EtcdSpace, get_store_advice
from rollbook_common.program.terminal_output import style
from rollbook_common.program.wording import format_count
from rollbook_common.settings.declarations import option_type

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    import aiohttp

    from rollbook.client import Client
    from rollbook_common.api.installation import BackupStatus

CONNECT_TIMEOUT: Final = 5.0

MAX_CLOCK_DIFFERENCE: Final = 5.0
"""Maximum tolerated clock skew in seconds. Skew affects token validation and log and event timestamps."""


MAX_LISTED: Final = 10

SESSION_PORT_OFFSET: Final = -1000
GRPC_PORT_OFFSET: Final = 1000

_HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
_HTTP2_FRAME_HEADER_LENGTH: Final = 9
_HTTP2_SETTINGS: Final = 4

_UDP_ADVICE: Final = (
    "Allow UDP traffic from the registry's --udp-port to its clients. Only Nacos 1.x clients use UDP push, "
    "and they fall back to polling every 10 seconds."
)


class Finding(msgspec.Struct):
    """The result of a check.

    Attributes:
        advice: the suggested fix, or an empty string if there is none.
    """

    level: Level
    subject: str
    detail: str
    advice: str = ""

    def __str__(self) -> str:
        color = {"ok": "green", "error": "red"}.get(self.level, "yellow")
        text = f"{style(self.level.ljust(7), fg=color)}  {self.subject}: {self.detail}"
        return f"{text}\n         {self.advice}" if self.advice else text


class _OpenApiInfo(msgspec.Struct):
    version: str


class _OpenApi(msgspec.Struct):
    info: _OpenApiInfo


class _SidecarHealth(msgspec.Struct):
    """A sidecar's response to ``GET /healthz``. Older sidecars omit the fields that have defaults."""

    connected: bool
    registry: str
    age: int
    registration: str
    version: str = ""
    connection_error: str = ""


class _BridgeHealth(msgspec.Struct):
    component: Literal["bridge"]
    version: str


class _StoreHealth(msgspec.Struct):
    """The store and replica fields of ``GET /cluster``. Older registries do not report them."""

    store_failure: str | None = None
    store_copy_failure: str = ""
    etcd_space: EtcdSpace | None = None
    members: list[MemberView] = []
    encryption: EncryptionStatus | None = None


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
            server = _Server(address, http, settings["token"], tls, is_stored=settings["is_stored"], **ports)
            async for finding in server.check(versions, registers=register):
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
    return [a for a, url in urls.items() if await _is_listening(url.hostname, url.port)] or addresses


async def _is_listening(host: str | None, port: int | None) -> bool:
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True


class _Server:
    """Runs the checks for one registry or sidecar. ``tls`` has the form of aiohttp's ``ssl`` argument."""

    def __init__(
        self,
        address: str,
        http: aiohttp.ClientSession,
        token: str,
        tls: ssl.SSLContext | bool,  # noqa: FBT001  # matches aiohttp's ssl argument
        *,
        is_stored: bool = False,
        session_port: int | None,
        grpc_port: int | None,
    ) -> None:
        self._url = parse_at_option(address)
        parts = urlsplit(self._url)
        self._host = parts.hostname or ""
        self._is_encrypted = parts.scheme == "https"
        self._port = parts.port or (443 if self._is_encrypted else 80)
        self._session_port = session_port or self._port + SESSION_PORT_OFFSET
        self._grpc_port = grpc_port or self._port + GRPC_PORT_OFFSET
        self._http = http
        self._token = token
        self._tls = tls if isinstance(tls, ssl.SSLContext) else make_verifying_context()
        self._is_stored = is_stored
        self._api = ApiClient(self._url, http, token, is_stored=is_stored)

    async def check(self, versions: dict[str, str], *, registers: bool) -> AsyncIterator[Finding]:
        """Run all checks that apply to this server, and add its version to ``versions``."""
        started = time.time()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                answer = await self._api.fetch_text("/healthz")
        except (click.ClickException, TimeoutError) as error:
            yield self._explain_failure(error)
            return
        with contextlib.suppress(msgspec.DecodeError):
            health = msgspec.json.decode(answer.body, type=_SidecarHealth)
            versions[f"the sidecar {self._url}"] = health.version or "an older version"
            yield _describe_sidecar(self._url, health)
            return
        with contextlib.suppress(msgspec.DecodeError):
            versions[f"the bridge {self._url}"] = msgspec.json.decode(answer.body, type=_BridgeHealth).version
            report = await self._api.fetch_json("/status", BridgeReport, scoped=False)
            for fields in check_bridge(self._url, report):
                yield Finding(*fields)
            return
        try:
            version = (await self._api.fetch_json("/openapi.json", _OpenApi, scoped=False)).info.version
        except UnreachableError as error:
            if error.url:
                raise
            # A replica that rejects its clients still reports the state of its store.
            yield Finding("error", self._url, error.message, "See docs/troubleshooting/registry.md.")
            findings = self._check_store(InstallationReport(security=[]))
        else:
            versions[f"the registry {self._url}"] = version
            findings = self._check_registry(version, answer.headers.get("Date"), started, registers=registers)
        async for finding in findings:
            yield finding

    async def _check_registry(
        self, version: str, date: str | None, started: float, *, registers: bool
    ) -> AsyncIterator[Finding]:
        yield await self._check_readiness(version)
        installation, installation_findings = await self._check_installation()
        async for finding in self._check_store(installation):
            yield finding
        if date:
            yield _check_clock(parsedate_to_datetime(date).timestamp(), started, time.time())
        if self._is_encrypted:
            yield await self._check_certificate()
        yield await self._check_identity()
        for check in (
            self._check_rejections,
            self._check_outages,
            self._check_nacos_clients,
            self._check_deliveries,
            self._check_mismatches,
            self._check_rollouts,
        ):
            async for finding in check():
                yield finding
        for fields in await check_overrides(self._api):
            yield Finding(*fields)
        yield await self._check_sessions()
        yield await self._check_grpc()
        for finding in installation_findings:
            yield finding
        if registers:
            yield await self._check_udp()

    def _explain_failure(self, error: Exception) -> Finding:
        detail = error.message if isinstance(error, click.ClickException) else "the request timed out"
        if isinstance(error, UnreachableError):
            detail = f"unreachable: {error.cause}" if error.url else error.cause
        if isinstance(error, UnreachableError) and error.advice:
            advice = error.advice
        elif isinstance(error, RefusedError) and error.code == "tls_required":
            advice = f"The registry requires TLS. Use --at https://{format_url_host(self._host)}:{self._port}"
        elif isinstance(error, UnreachableError):
            advice = (
                "Check that the server is running and that firewalls and network policies allow this port. "
                "A registry listens only on the loopback interface unless it is started with --host."
            )
        else:
            advice = "Check that --at points to a Rollbook registry, sidecar or bridge."
        return Finding("error", self._url, detail, advice)

    async def _check_readiness(self, version: str) -> Finding:
        try:
            await self._api.fetch_text("/readyz")
        except click.ClickException:
            return Finding(
                "warning",
                self._url,
                f"registry {version} is not ready yet",
                "If this persists, check the registry's logs or run `rollbook cluster` to find the reason.",
            )
        return Finding("ok", self._url, f"registry {version} is ready")

    async def _check_store(self, installation: InstallationReport) -> AsyncIterator[Finding]:
        try:
            health = await self._api.fetch_json("/cluster", _StoreHealth, scoped=False)
        except click.ClickException as error:
            yield Finding("warning", "store", f"could not be checked: {error.message}")
            return
        if health.members:
            yield Finding(*check_replicas(health.members))
        space, faults = health.etcd_space, list(check_records(installation))
        if reason := health.store_failure:
            detail = f"failing ({reason}); changes to configurations and other records may be rejected"
            yield Finding("error", "store", detail, get_store_advice(reason, space))
        elif reason is not None and not faults:
            yield Finding("ok", "store", "healthy")
        for fields in faults:
            yield Finding(*fields)
        if space is not None:
            yield _check_etcd_space(space)
        if reason := health.store_copy_failure:
            detail = f"cannot be updated ({reason}); a restart while etcd is down would serve stale records"
            yield Finding("warning", "local copy of etcd", detail, get_store_advice(reason))
        async for finding in self._check_encryption(health.encryption, installation.backups or None):
            yield finding

    async def _check_encryption(
        self, encryption: EncryptionStatus | None, backups: BackupStatus | None
    ) -> AsyncIterator[Finding]:
        for fields in check_backup_keys(backups, encryption) if backups else ():
            yield Finding(*fields)
        if encryption is None:
            return
        try:
            first = await self._api.fetch_json("/cluster", ClusterView, scoped=False)
        except click.ClickException as error:
            yield Finding("unchecked", "encryption", f"could not be checked: {error.message}")
            return
        for fields in check_encryption(first, await fetch_replica_views(self._api, first), backups):
            yield Finding(*fields)

    async def _check_installation(self) -> tuple[InstallationReport, list[Finding]]:
        """Return the report, which the checks of the store also need, and the findings that come last."""
        try:
            report = await self._api.fetch_json("/installation", InstallationReport, scoped=False)
        except click.ClickException as error:
            is_old = isinstance(error, RefusedError) and error.code == "not_found"
            advice = "Upgrade the registry." if is_old else "Run the command as an administrator."
            finding = Finding("unchecked", "security", f"could not be checked: {error.message}", advice)
            return InstallationReport(security=[]), [finding]
        found = [] if report.etcd is None else [check_etcd_quorum(report.etcd)]
        if report.backups is not msgspec.UNSET:
            found.append(check_backups(report.backups, time.time()))
        found += check_config_space(report.config_bytes, report.max_config_bytes)
        found += check_snapshot_copy(report.snapshot_copy_failure)
        found += check_notifications(report.notification_failures)
        return report, [Finding(*fields) for fields in (*found, *check_security(report.security))]

    async def _check_certificate(self) -> Finding:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            _, writer = await asyncio.open_connection(self._host, self._port, ssl=self._tls)
        certificate = writer.get_extra_info("peercert")
        writer.close()
        days = (ssl.cert_time_to_seconds(certificate["notAfter"]) - time.time()) / 86400
        detail = f"expires in {format_count(round(days), 'day')}"
        if days >= CERTIFICATE_WARNING_DAYS:
            return Finding("ok", "certificate", detail)
        advice = "Renew the certificate in --tls-certificate-file. The registry reloads it automatically."
        return Finding("warning", "certificate", detail, advice)

    async def _check_identity(self) -> Finding:
        expires = read_token_expiry(self._token)
        if expires and expires < time.time():
            advice = (
                "Create a new token with `kubectl create token ACCOUNT`. Tokens in pods renew automatically."
            )
            return Finding("error", "token", f"expired {time.time() - expires:.0f} seconds ago", advice)
        try:
            await self._api.fetch_text("/services", {"size": "1"})
            answer = await self._api.fetch_json("/permissions", dict[str, Any], scoped=False)
        except click.ClickException as error:
            return Finding("error", "identity", error.message, "See docs/guides/access-control.md")
        if not self._token:
            return Finding("ok", "identity", "no credentials provided; anonymous lookups are allowed")
        return Finding("ok", "identity", f"authenticated as {answer.get('client')}")

    async def _check_rejections(self) -> AsyncIterator[Finding]:
        subject = "rejected clients"
        try:
            report = await self._api.fetch_json("/rejections", RejectionReport, scoped=False)
        except click.ClickException as error:
            if not (isinstance(error, RefusedError) and error.code == "not_found"):  # an older registry
                yield Finding("warning", subject, f"could not be checked: {error.message}")
            return
        for found in report.rejections:
            example = f"{found.client}: {found.error}" if found.client else "visible to administrators"
            yield Finding(
                "warning",
                f"{subject} ({found.setting})",
                f"{format_count(found.count, 'request')}, most recently "
                f"{format_count(found.seconds_ago, 'second')} ago; latest client: {example}",
                f"Check {found.setting} (chart value {found.chart_value}). {found.advice}",
            )
        if report.missing_replicas:
            yield _describe_silent_replicas(subject, report.missing_replicas)
        elif not report.rejections:
            detail = "no setting has caused a rejection recently"
            if self._is_encrypted:
                # These clients close the connection without sending a TLS alert.
                detail += "; this check cannot detect Python clients that distrust the certificate"
            yield Finding("ok", subject, detail)

    async def _check_outages(self) -> AsyncIterator[Finding]:
        """Report outages as warnings, because the exit status says whether the registry itself is usable."""
        try:
            report = await self._api.fetch_json("/outages", OutageReport, scoped=False)
        except click.ClickException as error:
            if not (isinstance(error, RefusedError) and error.code == "not_found"):  # an older registry
                yield Finding("warning", "services", f"could not be checked: {error.message}")
            return
        for outage in report.outages[:MAX_LISTED]:
            service = shlex.join([outage.service, "--namespace", outage.namespace, "--group", outage.group])
            advice = (
                f"Run `rollbook describe {service}` for details, or `rollbook dismiss` if this is expected."
            )
            yield Finding("warning", f"service {outage.key}", f"down: {outage.because}", advice)
        if (more := len(report.outages) - MAX_LISTED) > 0:
            yield Finding("warning", "services", f"{more} more down", "Run `rollbook top` to list them all.")
        if not report.outages:
            detail = "no outages so far, but the initial sync is still in progress"
            yield Finding("ok", "services", "no service is down" if report.settled else detail)
        if report.unregistered:
            names = ", ".join(str(service.key) for service in report.unregistered[:MAX_LISTED])
            advice = "If clients need these services, check that they are running and that the names match."
            yield Finding("warning", "subscriptions", f"subscribed to but not registered: {names}", advice)

    async def _check_nacos_clients(self) -> AsyncIterator[Finding]:
        try:
            report = await self._api.fetch_json("/client-problems", NacosClientReport, scoped=False)
        except click.ClickException as error:
            if not (isinstance(error, RefusedError) and error.code == "not_found"):  # an older registry
                yield Finding("warning", "Nacos clients", f"could not be checked: {error.message}")
            return
        for fields in check_nacos_clients(report):
            yield Finding(*fields)

    async def _check_deliveries(self) -> AsyncIterator[Finding]:
        subject = "mounted configurations"
        try:
            report = await self._api.fetch_json("/config-deliveries", PodDeliveries, scoped=False)
        except RefusedError:
            return  # The route requires an administrator, and older registries do not have it.
        except click.ClickException as error:
            yield Finding("warning", subject, f"could not be checked: {error.message}")
            return
        undelivered = group_problems(report)
        for key, state, count, reason in undelivered[:MAX_LISTED]:
            config = shlex.join([key.data_id, "--namespace", key.namespace, "--group", key.group])
            yield Finding(
                "warning",
                f"configuration {key}",
                f"{describe_state(state, '')} in {format_count(count, 'client')}{reason and ': '}{reason}",
                f"Run `rollbook config clients {config}` to list them.",
            )
        if (more := len(undelivered) - MAX_LISTED) > 0:
            yield Finding("warning", subject, f"{more} more not applied")
        if report.silent_replicas:
            yield _describe_silent_replicas(subject, report.silent_replicas)
        elif report.delivered and not undelivered:
            yield Finding("ok", subject, f"up to date in {format_count(len(report.delivered), 'pod')}")

    async def _check_mismatches(self) -> AsyncIterator[Finding]:
        subject = "watched configurations"
        try:
            report = await self._api.fetch_json("/config-mismatches", ConfigMismatches, scoped=False)
        except click.ClickException as error:
            # These errors are expected if the user is not an administrator, configurations are disabled, or
            # the registry is too old to have the route.
            expected = {"unauthenticated", "forbidden", "not_supported", "not_found"}
            if not (isinstance(error, RefusedError) and error.code in expected):
                yield Finding("warning", subject, f"could not be checked: {error.message}")
            return
        for found in report.mismatches[:MAX_LISTED]:
            namespace, group, data_id = found.missing.split("/", 2)
            config = shlex.join([data_id, "--namespace", namespace, "--group", group])
            yield Finding(
                "warning",
                f"configuration {found.missing}",
                f"clients are watching it, but it does not exist; {found.unwatched} exists and is unwatched",
                "If the clients need that content, correct their namespace and group, or publish it where "
                f"they expect it. Run `rollbook config clients {config}` to list them.",
            )
        if (more := len(report.mismatches) - MAX_LISTED) > 0:
            yield Finding("warning", subject, f"{more} more may be in the wrong namespace or group")
        if report.silent_replicas:
            yield Finding("warning", subject, report.describe_gap())

    async def _check_rollouts(self) -> AsyncIterator[Finding]:
        try:
            page = await self._api.fetch_json("/config-rollouts", ConfigPage, scoped=False)
        except click.ClickException as error:
            # Configurations can be disabled, and older registries do not have the route.
            if not (isinstance(error, RefusedError) and error.code in {"not_supported", "not_found"}):
                yield Finding("warning", "rollouts", f"could not be checked: {error.message}")
            return
        statuses = {config.source: config.rollout for config in page.configs if config.rollout is not None}
        for source, status in statuses.items():
            if status.state == ROLLOUT_FAILED:
                rollout = f"its rollout {status.describe()}"
                advice = "Correct or revert the change. `kubectl describe configmap` shows the Events."
            else:
                rollout = f"its rollout is {status.describe()}"
                advice = "If the rollout does not advance, check that the operator is running."
            yield Finding("warning", source, f"differs from the served content; {rollout}", advice)

    def _make_client(self) -> Client:
        from rollbook.client import Client  # noqa: PLC0415  # keeps --help and completion fast

        scheme = "rollbooks" if self._is_encrypted else "rollbook"
        # A saved login is sent only to its own address, which also accepts sessions.
        port = self._port if self._is_stored else self._session_port
        url = f"{scheme}://{format_url_host(self._host)}:{port}"
        return Client(url, token=lambda: self._token or None, ssl=self._tls, http_port=self._port)

    async def _check_sessions(self) -> Finding:
        subject = f"sessions, {format_url_host(self._host)}:{self._session_port}"
        advice = (
            "Sidecars and the SDK require this port. If the registry uses a different port, specify it with "
            "--session-port."
        )
        if self._is_stored and not await _is_listening(self._host, self._session_port):
            return Finding("error", subject, "the port does not accept connections", advice)
        causes = [("the connection timed out", "")]
        with explain_session_errors(self._url, lambda cause, step: causes.append((cause, step))):
            try:
                async with self._make_client() as client, asyncio.timeout(CONNECT_TIMEOUT):
                    await client.wait_connected()
            except TimeoutError:
                cause, step = causes[-1]
                # If the registry asked for credentials, the port is correct, so advise only logging in.
                return Finding("error", subject, cause, f"{LOG_IN}." if step == LOG_IN else advice)
        return Finding("ok", subject, "connected successfully")

    async def _check_udp(self) -> Finding:
        """Subscribe like a Nacos 1.x client, register an instance, and wait for the resulting UDP push."""
        import aiohttp  # noqa: PLC0415  # see open_http

        subject = "UDP"
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(2 * CONNECT_TIMEOUT):
                with await self._open_udp_socket() as receiver:
                    ip, port = receiver.getsockname()[:2]
                    query = {"serviceName": PROBE_SERVICE, "udpPort": str(port), "clientIP": ip}
                    agent = {"User-Agent": "Nacos-Java-Client:v1.4.8"}
                    url = f"{self._url}/nacos/v1/ns/instance/list"
                    async with self._http.get(url, params=query, headers=agent) as response:
                        if not response.ok:
                            return Finding(
                                "warning", subject, "the Nacos API rejected the subscription", _UDP_ADVICE
                            )
                    entry = Entry(service=PROBE_SERVICE, ip=ip, port=port)
                    async with self._make_client() as client, client.register(entry):
                        await loop.sock_recv(receiver, 1 << 16)
        except TimeoutError:
            return Finding("warning", subject, "timed out waiting for a push notification", _UDP_ADVICE)
        except (Problem, aiohttp.ClientError, OSError) as error:
            return Finding("warning", subject, f"could not be checked: {error}", _UDP_ADVICE)
        return Finding("ok", subject, "push notifications for Nacos 1.x clients are working")

    async def _open_udp_socket(self) -> socket.socket:
        """Bind a UDP socket to the local address that this machine uses to reach the registry."""
        loop = asyncio.get_running_loop()
        family, kind, _, _, address = (
            await loop.getaddrinfo(self._host, self._port, type=socket.SOCK_DGRAM)
        )[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # This selects a route without sending any packets.
            own_address = probe.getsockname()[0]
        receiver = socket.socket(family, kind)
        receiver.settimeout(0)
        receiver.bind((own_address, 0))
        return receiver

    async def _check_grpc(self) -> Finding:
        subject = f"Nacos gRPC, {format_url_host(self._host)}:{self._grpc_port}"
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                is_http2 = await self._greet_grpc_port()
        except (OSError, TimeoutError, EOFError) as error:
            reason = str(error) or "no response"
        else:
            if is_http2:
                return Finding("ok", subject, "connected successfully")
            reason = "the server on this port does not support HTTP/2"
        advice = (
            "Only Nacos clients use this port. Enable it with the registry's --nacos-grpc flag, or specify a "
            "different port with --grpc-port."
        )
        return Finding("warning", subject, reason, advice)

    async def _greet_grpc_port(self) -> bool:
        tls = None
        if self._is_encrypted:
            tls = self._tls
            tls.set_alpn_protocols(["h2"])
        reader, writer = await asyncio.open_connection(self._host, self._grpc_port, ssl=tls)
        try:
            writer.write(_HTTP2_PREFACE)
            return (await reader.readexactly(_HTTP2_FRAME_HEADER_LENGTH))[3] == _HTTP2_SETTINGS
        finally:
            writer.close()


def compare_versions(versions: dict[str, str]) -> Finding:
    """Check that all components run the same version. ``versions`` is keyed by component name."""
    newest = max(versions.values(), key=_parse_version)
    older = {part: version for part, version in versions.items() if version != newest}
    if not older:
        return Finding("ok", "versions", f"all components are running {newest}")
    detail = ", ".join(f"{part} is running {version}" for part, version in older.items())
    advice = (
        "Adjacent versions are compatible, but older components may lack features. Use `helm upgrade` for "
        "the registry and operator, recreate pods to upgrade their sidecars, and reinstall the CLI from a "
        "newer checkout or release wheel."
    )
    return Finding("warning", "versions", f"the newest version is {newest}, but {detail}", advice)


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)))


def _describe_silent_replicas(subject: str, ordinals: list[int]) -> Finding:
    replicas = ", ".join(map(str, ordinals))
    return Finding("warning", subject, f"could not be checked on these replicas: {replicas}")


def _describe_sidecar(url: str, health: _SidecarHealth) -> Finding:
    version = f" {health.version}" if health.version else ""
    if health.connected:
        return Finding(
            "ok",
            url,
            f"sidecar{version} is connected to {health.registry}; registration: {health.registration}",
        )
    advice = (
        "To check the registry from this machine, run: "
        f"rollbook doctor --at {urlsplit(health.registry).hostname}"
    )
    cause = f" ({health.connection_error})" if health.connection_error else ""
    detail = f"sidecar is not connected to a registry{cause}; its cache is {health.age} seconds old"
    return Finding("error", url, detail, advice)


def _check_etcd_space(space: EtcdSpace) -> Finding:
    subject, usage = "etcd space", space.describe_usage()
    if space.alarm:
        return Finding("error", subject, f"the NOSPACE alarm is active; {usage}", space.get_advice())
    if space.is_almost_full:
        return Finding("warning", subject, f"{usage}; writes will fail at the quota", space.get_advice())
    return Finding("ok", subject, usage)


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

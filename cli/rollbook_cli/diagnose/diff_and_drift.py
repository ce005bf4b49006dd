"""The ``rollbook diff`` and ``rollbook drift`` commands, which compare Kubernetes with the registry.

``drift`` prints the inconsistencies that the registry has detected on its own. ``diff`` reads the pods
directly from Kubernetes, so it also finds pods that the operator has missed. The two sides cannot be read
atomically, so ``diff`` compares them twice and reports only the differences that appear both times.
"""

import asyncio
import contextlib
import math
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import click
import msgspec
lazy import aiohttp

from rollbook.model import ServiceList
from rollbook.model.identifiers import DEFAULT_CLUSTER, DEFAULT_NAMESPACE, format_instance_key
from rollbook.net.http_client import instance_url_path, service_url_path
from rollbook_cli.admin.namespaces import fetch_namespaces
from rollbook_cli.configs.changed_lines import reveal_option
from rollbook_cli.connection.api_client import LONG_POLL_SECONDS, ApiClient
from rollbook_cli.diagnose.pod_comparison import (
    CatalogInstance,
    PodDrift,
    PodSummary,
    find_drift,
    format_drift_table,
    parse_sd_target,
    summarize_pod,
)
from rollbook_cli.manifests.apply import files_option, print_differences
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import output_option, print_result, print_table
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.responses import DriftReport, ExplainedInstance
from rollbook_common.program.extras import format_install_hint
from rollbook_common.program.wording import format_count
from rollbook_common.settings.declarations import option_type
lazy from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError

MAX_EXPLAINED_DIFFERENCES = 50
"""Maximum number of differences to look up a reason for, because each lookup costs one request."""

_NO_OPERATOR = "no Kubernetes operator is connected to this registry"


@api_command("drift")
@output_option
async def list_drift(api: ApiClient, output: str) -> None:
    """List inconsistencies that the registry has detected.

    Shows pods whose state in the registry does not match their state in Kubernetes. This command must connect
    to a registry rather than a sidecar.

    If no operator is connected, the command reports that it cannot detect drift and exits with 0.
    """
    report = await api.fetch_json("/drift", DriftReport, scoped=False)
    found = report.disagreements
    if report.operator_connected:
        no_drift = "No drift detected between Kubernetes and the registry."
    else:
        no_drift = f"Drift cannot be detected: {_NO_OPERATOR}."
    rows = [("KIND", "AGE", "POD (UID)", "ADDRESSES", "SERVICES", "REASON")]
    rows += [
        (d.kind, f"{d.seconds:.0f} s", d.owner, ",".join(d.addresses), ",".join(d.services), d.because)
        for d in sorted(found, key=lambda d: (d.kind, -d.seconds))
    ]
    print_table(output, found, rows, nothing=no_drift, names=[each.owner for each in found])


@api_command("diff")
@click.option(
    "--kubeconfig",
    default="",
    envvar="KUBECONFIG",
    help="Path to the kubeconfig file to use. Defaults to the service account when running in a pod, and to "
    "~/.kube/config otherwise.",
)
@click.option(
    "--again-after",
    default=2.0,
    show_default=True,
    type=option_type(float, unit="s", minimum=0, maximum=60),
    help="Time to wait before comparing a second time. Only differences that persist are reported, which "
    "filters out changes in progress.",
)
@click.option(
    "--wait",
    default=90.0,
    show_default=True,
    type=option_type(float, unit="s", minimum=0, maximum=3600),
    help="Maximum time to wait for a registry that has just started to finish its initial sync.",
)
@output_option
@files_option
@reveal_option
async def compare_with_kubernetes(
    api: ApiClient, kubeconfig: str, again_after: float, wait: float, output: str, files: tuple[str, ...]
) -> None:
    """Compare the registry with Kubernetes or manifests.

    By default, compares the pods in Kubernetes with the registered instances. With -f, compares manifest
    files with the registry's records instead.

    Exits with 0 if there are no differences, 1 if there are differences, and 2 if Kubernetes, the registry or
    a file cannot be read. With -f, it also exits with 1 if another override takes precedence over an override
    in the manifests.
    """
    try:
        if files:
            differs = await print_differences(api, files)
            raise click.exceptions.Exit(exit_codes.DIFFERENCES_FOUND if differs else exit_codes.SUCCESS)
        async with open_kubernetes_client(kubeconfig) as kube:
            await _wait_until_settled(api, wait)
            report = await api.fetch_json("/drift", DriftReport, scoped=False)
            if not report.operator_connected:
                click.echo(f"Warning: {_NO_OPERATOR}, so it does not follow changes to pods.", err=True)
            pods, drift = await _compare_pods_with_registry(api, kube)
            if drift:
                await asyncio.sleep(again_after)
                before = {(d.kind, d.uid) for d in drift}
                pods, drift = await _compare_pods_with_registry(api, kube)
                drift = [d for d in drift if (d.kind, d.uid) in before]
                explained = drift[:MAX_EXPLAINED_DIFFERENCES]
                reasons = await asyncio.gather(*(_explain_missing_pod(api, d) for d in explained))
                drift[:MAX_EXPLAINED_DIFFERENCES] = [
                    msgspec.structs.replace(d, because=reason)
                    for d, reason in zip(explained, reasons, strict=True)
                ]
    except click.ClickException as error:
        error.show()
        raise click.exceptions.Exit(exit_codes.COMPARISON_FAILED) from None
    verdict = (
        f"Found differences for {len(drift)} of {format_count(pods, 'pod')}."
        if drift
        else f"No differences found in {format_count(pods, 'pod')}."
        if pods
        else "Nothing to compare: no pod is registered or requests registration."
    )
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
    print_result(
        output,
        {"pods": pods, "differences": drift},
        lambda: f"{format_drift_table(drift, width=width)}\n\n{verdict}" if drift else verdict,
    )
    if drift:
        raise click.exceptions.Exit(exit_codes.DIFFERENCES_FOUND)


@contextlib.asynccontextmanager
async def open_kubernetes_client(kubeconfig: str) -> AsyncIterator[KubeApi]:
    try:
        _ = KubeApi  # Resolve the lazy import, which requires the operator extra.
    except ImportError as error:
        raise click.ClickException(
            f"connecting to Kubernetes requires {error.name}.\n{format_install_hint('operator')}"
        ) from None
    async with contextlib.AsyncExitStack() as stack:
        try:
            kube = None
            if not kubeconfig:
                with contextlib.suppress(LookupError):
                    kube = KubeApi.in_cluster()
            path = Path(kubeconfig) if kubeconfig else Path.home() / ".kube" / "config"
            kube = await stack.enter_async_context(kube or KubeApi.from_kubeconfig(path))
        except (LookupError, OSError, ValueError) as error:
            raise click.ClickException(f"cannot connect to Kubernetes: {error}") from None
        yield kube


async def _wait_until_settled(api: ApiClient, wait: float) -> None:
    """Wait up to ``wait`` seconds for the registry to finish its initial sync."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait
    query: dict[str, str] = {}
    while True:
        # Any service name works here, because even the list of an unknown service has the `settled` flag. The
        # long poll returns as soon as the flag changes.
        found = await api.fetch_json(service_url_path("any"), ServiceList, query=query, scoped=False)
        left = deadline - loop.time()
        if found.settled or left <= 0:
            return
        if not query:
            click.echo(
                "The registry has just started. Waiting for it to finish its initial sync...", err=True
            )
        query = {"wait": f"{math.ceil(min(left, LONG_POLL_SECONDS) * 1000)}ms", "revision": found.revision}


async def _explain_missing_pod(api: ApiClient, drift: PodDrift) -> str:
    pod = drift.pod
    if drift.kind != "missing" or pod is None:
        return drift.because
    service = pod.place["service"]
    if not service:
        return "no annotation or label on the pod provides a service name"
    if not pod.ports:
        return "no valid port could be determined from the pod's annotations and spec"
    key = format_instance_key(ip=pod.addresses[0], port=pod.ports[0], cluster=DEFAULT_CLUSTER, owner=pod.uid)
    query = {"namespace": pod.rollbook_namespace, "group": pod.place["group"]}
    path = f"{instance_url_path(service, key)}/explain"
    try:
        return (await api.fetch_json(path, ExplainedInstance, query=query, scoped=False)).explanation.because
    except click.ClickException:
        return drift.because


async def _compare_pods_with_registry(api: ApiClient, kube: KubeApi) -> tuple[int, list[PodDrift]]:
    """Return the number of pods that are or should be registered, along with the differences found."""
    pods = await _list_pods(kube)
    registered: list[CatalogInstance] = []
    # Always query the default namespace. During initial sync, the registry rejects this request, so an empty
    # registry is not mistaken for one that has lost all its instances.
    for name in {DEFAULT_NAMESPACE, *(each.namespace for each in await fetch_namespaces(api))}:
        query = {"namespace": name}
        targets = await api.fetch_json("/prometheus/sd", list[dict[str, Any]], query=query, scoped=False)
        registered += map(parse_sd_target, targets)
    owners = {pod.uid for pod in pods if pod.requests_registration} | {i.owner for i in registered if i.owner}
    return len(owners), find_drift(pods, registered)


async def _list_pods(kube: KubeApi) -> list[PodSummary]:
    try:
        return [summarize_pod(pod) async for page in kube.list_pages("/api/v1/pods") for pod in page["items"]]
    except (KubeError, aiohttp.ClientError, OSError) as error:
        reason = "the request timed out" if isinstance(error, TimeoutError) else error
        raise click.ClickException(f"cannot list pods in Kubernetes: {reason}") from None

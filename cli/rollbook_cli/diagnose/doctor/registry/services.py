"""The checks of ``rollbook doctor`` for services that are down, are failing, or were never registered."""

from collections.abc import AsyncIterator, Iterator

import click

from rollbook.model.identifiers import DEFAULT_NAMESPACE, ServiceKey
from rollbook.net.http_client import make_scope_query, service_url_path
from rollbook_cli.admin.namespaces import fetch_namespaces
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.diagnose.doctor.findings import MAX_LISTED, Finding, describe_silent_replicas
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_common.api.failures import POD_PROBLEMS, Failure, FailureReport
from rollbook_common.api.outages import OutageReport
from rollbook_common.api.private_instances import MISSING_NETWORK_ADVICE
from rollbook_common.api.timeline import Suspects


async def check_outages(api: ApiClient) -> AsyncIterator[Finding]:
    """Report outages as warnings, because the exit status says whether the registry itself is usable."""
    try:
        report = await api.fetch_json("/outages", OutageReport, scoped=False)
        failing = await api.fetch_json("/failures", FailureReport, scoped=False)
        leads = {each.key: await _fetch_leads(api, each) for each in failing.failures[:MAX_LISTED]}
    except click.ClickException as error:
        yield Finding("warning", "services", f"could not be checked: {error.message}")
        return
    for outage in report.outages[:MAX_LISTED]:
        describe = format_follow_up(t"rollbook describe {outage.service}", **make_scope_query(outage.key))
        dismiss = format_follow_up(t"rollbook dismiss {outage.service}", **make_scope_query(outage.key))
        advice = f"Run `{describe}` for details, or `{dismiss}` if this is expected."
        detail = f"down: {outage.because}{leads.get(outage.key, '')}"
        yield Finding("warning", f"service {outage.key}", detail, advice)
    if (more := len(report.outages) - MAX_LISTED) > 0:
        yield Finding("warning", "services", f"{more} more down", "Run `rollbook top` to list them all.")
    for finding in _describe_failures(failing, report, leads):
        yield finding
    if not report.outages and not failing.failures:
        detail = "no outages so far, but the initial sync is still in progress"
        yield Finding("ok", "services", "no service is down" if report.settled else detail)
    for each in (report.only_private or [])[:MAX_LISTED]:
        yield Finding("warning", f"service {each.key}", "has no shared instances", MISSING_NETWORK_ADVICE)
    if report.unregistered:
        names = ", ".join(str(service.key) for service in report.unregistered[:MAX_LISTED])
        advice = "If clients need these services, check that they are running and that the names match."
        yield Finding("warning", "subscriptions", f"subscribed to but not registered: {names}", advice)
    async for finding in _check_shared_networks(api, report.shared_network_namespaces or []):
        yield finding


async def _check_shared_networks(api: ApiClient, listed: list[str]) -> AsyncIterator[Finding]:
    if not listed:
        return
    try:
        titles = {n.namespace: n.record.title if n.record else "" for n in await fetch_namespaces(api)}
    except click.ClickException as error:
        yield Finding("warning", "shared networks", f"could not be checked: {error.message}")
        return
    for name in sorted(set(listed) - {DEFAULT_NAMESPACE, *titles}):
        advice = "Check its ID in --shared-networks (registry.sharedNetworks in the chart)."
        if ids := [id_ for id_, title in titles.items() if title.casefold() == name.casefold()]:
            advice += f" {name} is a title, so use the ID {' or '.join(ids)} instead."
        yield Finding("warning", "shared networks", f"namespace {name} does not exist and is unused", advice)


async def _fetch_leads(api: ApiClient, failure: Failure) -> str:
    """Name a failing pod and the most likely change, as clauses to append to a finding."""
    path = f"{service_url_path(failure.service)}/suspects"
    found = await api.get(path, Suspects, make_scope_query(failure.key))
    text = ""
    for pod in failure.pods[:1]:
        text += f"; pod {pod.namespace}/{pod.name} {POD_PROBLEMS.get(pod.problem, pod.problem)}"
    if found.offline_instances:
        return f"{text}; to send traffic to its offline instances, run `rollbook online`"
    if found.zero_weight_instances:
        return f"{text}; to send traffic to its instances, change the overrides that set their weight to 0"
    for root in found.failed_dependencies[:1]:
        return f"{text}; it depends on {root.key}, which began to fail first"
    if found.is_ambiguous:
        text += "; several changes are untested"
    if suspect := found.main_suspect:
        change = suspect.change
        name = f"a rollout of {change.workload}" if change.workload else f"a change to {change.name}"
        return f"{text}; the main suspect is {name}, but Rollbook does not see Secrets or ordinary ConfigMaps"
    if found.awaits_restart:
        return f"{text}; the rollback has not been tried yet"
    return f"{text}; Rollbook cannot tell why, and does not see Secrets or ordinary ConfigMaps"


def _describe_failures(
    report: FailureReport, outages: OutageReport, leads: dict[ServiceKey, str]
) -> Iterator[Finding]:
    down = {outage.key for outage in outages.outages}
    failures = [failure for failure in report.failures if failure.key not in down]
    for failure in failures[:MAX_LISTED]:
        command = format_follow_up(t"rollbook describe {failure.service}", **make_scope_query(failure.key))
        detail = f"failing: {failure.because}{leads.get(failure.key, '')}"
        yield Finding("warning", f"service {failure.key}", detail, f"Run `{command}` for details.")
    if (more := len(failures) - MAX_LISTED) > 0:
        yield Finding("warning", "services", f"{more} more failing", "The console's overview lists them.")
    if report.silent_replicas and not report.includes_pods:
        yield describe_silent_replicas("failing pods", report.silent_replicas)

"""Implements ``rollbook describe``, which summarizes a service, and ``rollbook dismiss``."""

import contextlib
import textwrap
from collections import Counter
from typing import Any, Final
from urllib.parse import quote

import click
import msgspec

from rollbook.balance import eligible
from rollbook.model import ServiceCount, ServiceList
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import ServiceSettings
from rollbook.net.http_client import instance_url_path, make_scope_query, service_url_path
from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.configs.changed_lines import reveal_option
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.namespace_titles import describe_namespace
from rollbook_cli.output import exit_codes
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import WIDE, format_time, output_option, print_result
from rollbook_cli.output.yaml_output import format_yaml
from rollbook_cli.services import resource_type_argument
from rollbook_cli.services.explain_and_events import format_events, format_override
from rollbook_cli.services.fetching import (
    fetch_outages,
    fetch_overrides,
    fetch_private_instances,
    get_service_key,
)
from rollbook_cli.services.missing_service_hints import add_hints, print_hints
from rollbook_cli.services.settings import fetch_settings
from rollbook_cli.services.split import describe_split, format_split
from rollbook_cli.services.tables_and_states import describe_outage, format_service_state, make_instance_rows
from rollbook_cli.services.timeline import format_latest_changes, format_suspects
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.failures import POD_PROBLEMS, Failure
from rollbook_common.api.nacos_clients import NamespaceUses
from rollbook_common.api.outages import OutageReport
from rollbook_common.api.private_instances import (
    MISSING_NETWORK_ADVICE,
    UNIDENTIFIED_MACHINE_REASON,
    PrivateInstanceReport,
)
from rollbook_common.api.responses import ExplainedInstance, ServiceEvents
from rollbook_common.api.split_callers import SplitCallers
from rollbook_common.api.timeline import Suspects
from rollbook_common.program.tables import format_table, make_visible
from rollbook_common.program.wording import format_count

MAX_DETAILS: Final = 10
"""The number of events to show, and the number of instances whose state is explained."""


@api_command("describe")
@click.argument(
    "service", type=resource_type_argument.RESOURCE_NAME, nargs=-1, required=True, metavar="[TYPE] NAME..."
)
@output_option
@reveal_option
async def describe_services(api: ApiClient, service: tuple[str, ...], output: str) -> None:
    """Show the details of a service or configuration.

    For a service, the output shows its instances, settings, latest changes and recent events, and explains
    why it is down or failing, or why instances receive no traffic. The command accepts the same types as
    `rollbook get`, as in `rollbook describe config orders.yaml`.

    Exits with code 1 if the registry knows nothing about a service.
    """
    noun, names = await resource_type_argument.split_noun(api, service)
    if noun == resource_type_argument.CONFIGS and names:
        noun = "config describe"
    if noun not in {resource_type_argument.SERVICES, resource_type_argument.INSTANCES}:
        await resource_type_argument.run_list_command(noun, names, output, all_namespaces=False)
        return
    if not names:
        raise click.UsageError("no service specified; run `rollbook describe SERVICE`")
    found = {name: await _fetch_description(api, name) for name in names}
    unknown = [name for name, each in found.items() if each is None]
    known = [each for each in found.values() if each is not None]
    namespace = await describe_namespace(api)
    leads = [await _format_leads(api, each) for each in known]
    texts = (_format_description(each, namespace, text) for each, text in zip(known, leads, strict=True))
    print_result(output, known, lambda: "\n\n".join(texts))
    api.warn_if_stale()
    if unknown:
        click.echo(make_visible(f"Service {', '.join(unknown)} not found"), err=True)
        await print_hints(api, *unknown)
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


async def _fetch_description(api: ApiClient, name: str) -> dict[str, Any] | None:
    path = service_url_path(name)
    listed = await api.fetch_json(path, ServiceList)
    key = get_service_key(listed)
    outage = (await fetch_outages(api, listed.namespace)).get(key)
    more: dict[str, Any] = {"outage": outage, "reasons": {}, "settings": None, "overrides": {}, "events": []}
    # A sidecar knows only the instances, and a role may permit only some of these requests.
    with contextlib.suppress(RefusedError):
        query = {"limit": str(MAX_DETAILS)}
        more["events"] = (await api.fetch_json(f"{path}/events", ServiceEvents, query=query)).events
        for each in [i for i in listed.instances if not (i.healthy and i.enabled)][:MAX_DETAILS]:
            answer = await api.fetch_json(f"{instance_url_path(name, each.key)}/explain", ExplainedInstance)
            more["reasons"][str(each.key)] = answer.explanation.because
    with contextlib.suppress(RefusedError):
        if (settings := await fetch_settings(api, f"{path}/settings")) != ServiceSettings():
            more["settings"] = settings
        if more["settings"] or listed.saved_split:
            more["split"] = describe_split(settings, listed)
        # An override can match the key of a registered instance without applying to it, for example if it was
        # written for an earlier pod at the same address. Omit such overrides.
        keys = {each.key for each in listed.instances}
        more["overrides"] = {
            o.key: o.override
            for o in await fetch_overrides(api)
            if get_service_key(o) == key and (o.present or o.key not in keys)
        }
    with contextlib.suppress(RefusedError):  # Sidecars do not have this route.
        suspects = await api.fetch_json(f"{path}/suspects", Suspects)
        if outage or suspects.failure or listed.instances or suspects.latest_changes:
            more["suspects"] = suspects
    if more["settings"] or more["overrides"]:
        with contextlib.suppress(RefusedError):
            callers = await api.fetch_json(f"{path}/split-callers", SplitCallers)
            if callers.shares or callers.missing_replicas:
                more["nacos_callers"] = callers.shares
                more["has_more_callers"] = callers.has_more_shares or bool(callers.missing_replicas)
    with contextlib.suppress(RefusedError):
        if uses := (await api.fetch_json(f"{path}/nacos-namespaces", NamespaceUses)).uses:
            more["nacos_namespaces"] = uses
    if (private := await fetch_private_instances(api, name)).instances:
        more["private"] = private
    fields = msgspec.structs.asdict(listed)
    del fields["saved_split"]  # It is shown as the split.
    return fields | more if listed.instances or any(more.values()) else None


async def _format_leads(api: ApiClient, found: dict[str, Any]) -> str:
    suspects = found.get("suspects", Suspects())
    return await format_suspects(api, suspects, suspects.failure.since) if suspects.failure else ""


def _format_failing_pods(failure: Failure) -> str:
    lines = []
    for pod in failure.pods:
        details = ", ".join(filter(None, [pod.detail, format_count(pod.restarts, "restart")]))
        lines.append(f"{pod.namespace}/{pod.name} {POD_PROBLEMS.get(pod.problem, pod.problem)} ({details})")
    if failure.failing_pods > len(failure.pods):
        lines.append(f"... and {failure.failing_pods - len(failure.pods)} more")
    return "\n".join(map(make_visible, lines))


def _format_private_instances(report: PrivateInstanceReport) -> str:
    lines = []
    for each in report.instances:
        health = "healthy" if each.instance.healthy else "unhealthy"
        state = health if each.instance.enabled else "offline"
        machine = ", ".join(each.private_to) or "an unidentified machine"
        source = each.source and f", connected from {each.source}"
        lines.append(f"{each.instance.key}: {state}, private to {machine}{source}")
        if not each.private_to:
            lines.append(f"  {UNIDENTIFIED_MACHINE_REASON}")
    if report.total > len(report.instances):
        lines.append(f"... and {report.total - len(report.instances)} more")
    if report.may_lack_network:
        lines.append(MISSING_NETWORK_ADVICE)
    return "\n".join(map(make_visible, lines))


def _format_nacos_callers(found: dict[str, Any]) -> str:
    lines = []
    for each in found["nacos_callers"]:
        share = "" if each.local_share is None else f"{each.local_share:.0%} of its calls stay in their zone."
        details = " ".join(filter(None, [share, each.explain()]))
        lines.append(f"{' '.join(filter(None, [each.name, each.ip]))}: {details}")
    if found["has_more_callers"]:
        lines.append(
            "This list may be incomplete, because there are too many callers or a replica is unreachable."
        )
    return "\n".join(map(make_visible, lines))


def _format_description(found: dict[str, Any], namespace: str, suspects: str) -> str:
    instances, outage = found["instances"], found["outage"]
    key = ServiceKey(found["namespace"], found["group"], found["service"])
    count = ServiceCount.from_instances(key, instances)
    state = format_service_state(count)
    if "private" in found and not instances:
        state = "no shared instances"
    leads = found.get("suspects", Suspects())
    if failure := leads.failure:
        state = f"failing since {format_time(failure.since)} UTC: {failure.because}"
    lines = [f"Service:    {key.name}", f"Namespace:  {namespace}", f"Group:      {key.group}"]
    lines.append(f"State:      {describe_outage(outage) if outage else state}")
    if count.healthy and not (outage or failure):
        lines.append("            This reflects health checks. Rollbook cannot see whether calls succeed.")
    if any(each.pod_zone for each in instances):
        zones = Counter(each.zone or "no zone" for each in eligible(instances))
        lines.append(f"Zones:      {', '.join(f'{zone} ({n})' for zone, n in sorted(zones.items())) or '-'}")
    if outage and outage.instances and not instances:
        lines.append(f"Last known: {', '.join(outage.instances)}")
    overrides = [
        f"{key}: {format_override(each)}{each.reason and f' ({each.reason})'}"
        + (each.made_by and f", set by {each.made_by.partition(':')[2]}")
        for key, each in found["overrides"].items()
    ]
    settings = {k: v for k, v in msgspec.to_builtins(found["settings"] or {}).items() if v not in (None, {})}
    online = [
        format_follow_up(t"rollbook online {key.name} {each}", **make_scope_query(key))
        for each in leads.offline_instances
    ]
    sections = {
        "All instances that could receive traffic are offline. To bring them back": "\n".join(
            map(make_visible, online)
        ),
        "Failing pods": failure and _format_failing_pods(failure),
        "Dependencies that failed first": "\n".join(
            make_visible(f"{each.key} since {format_time(each.since)} UTC: {each.because}")
            for each in leads.failed_dependencies
        ),
        "Suspected changes": suspects,
        "Latest rollouts and configuration changes": leads.recorded_since and format_latest_changes(leads),
        "Instances": instances and format_table(make_instance_rows(instances, WIDE), width=0),
        "Private instances": "private" in found and _format_private_instances(found["private"]),
        "Not receiving traffic": "\n".join(make_visible(f"{k}: {v}") for k, v in found["reasons"].items()),
        "Traffic split": format_split(found.get("split", [])),
        "Nacos namespaces": "\n".join(
            make_visible(f"{use.workload} {use.describe()}") for use in found.get("nacos_namespaces", ())
        ),
        "Nacos callers": "nacos_callers" in found and _format_nacos_callers(found),
        "Settings": settings and format_yaml(settings).rstrip(),
        "Overrides": "\n".join(map(make_visible, overrides)),
        "Events": found["events"] and format_events(found["events"], width=0),
    }
    texts = [f"{title}:\n{textwrap.indent(text, '  ')}" for title, text in sections.items() if text]
    return "\n\n".join(["\n".join(map(make_visible, lines)), *texts])


@api_command("dismiss", writes=True)
@click.argument("service", type=SERVICE_NAME)
async def dismiss_outage(api: ApiClient, service: str) -> None:
    """Stop reporting a service as down.

    Use this command for a service that is not coming back. The service is reported again if a new outage
    begins. Exits with code 1 if the service is not down.

    A sidecar counts as a subscriber of every service in its cache, so even a single lookup through it can
    cause a service that you have scaled to zero to be reported as down.

    Requires an administrator, or write access to the service if service permissions are enforced.
    """
    namespace = api.scope["namespace"]
    # Avoid fetch_outages, which tolerates errors. If the server is a sidecar, the command must say so instead
    # of claiming that the service is not down.
    report = await api.get("/outages", OutageReport, {"namespace": namespace})
    if (namespace, api.scope["group"], service) not in map(get_service_key, report.outages):
        raise click.ClickException(await add_hints(api, service, f"service {service} is not down."))
    await api.send_json("DELETE", f"/outages/{quote(service, safe='')}", type(None))
    click.echo(f"Outage of service {service} dismissed")

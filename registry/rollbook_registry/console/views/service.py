"""Builds the service page: instances and their status, unregistered instances, subscribers, and history."""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook_common.api.outages import Outage
from rollbook_common.api.private_instances import (
    MISSING_NETWORK_ADVICE,
    UNIDENTIFIED_MACHINE_REASON,
    PrivateInstanceReport,
)
from rollbook_common.api.split_callers import DubboSplitReport
from rollbook_common.api.timeline import Suspects
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.console.text.translation import gettext, ngettext
from rollbook_registry.console.views.event_texts import EventGroup, describe_event, group_events
from rollbook_registry.console.views.incidents import Incident, group_incidents
from rollbook_registry.console.views.instance import format_reasons
from rollbook_registry.console.views.instance_search import InstanceSearch
from rollbook_registry.console.views.publishers import Publisher, describe_publisher
from rollbook_registry.console.views.search import is_exact_match
from rollbook_registry.console.views.service_list import PageNumbers, paginate
from rollbook_registry.console.views.subscribers import SubscriberView, combine_reports
from rollbook_registry.console.views.topology import Topology
from rollbook_registry.console.views.traffic_shares import RequestShares, compute_request_shares
from rollbook_registry.discovery.private_reports import describe_private_instances
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.discovery.subscriptions.subscriber_reports import SubscriberReport
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.model.overrides import instance_ref
from rollbook_registry.naming.model.secret_metadata import omit_secrets
from rollbook_registry.naming.model.service_filter import any_service
from rollbook_registry.naming.reports.event_history import REMOVAL_REASONS, PastEvent
from rollbook_registry.naming.reports.explanations import explain_with_reasons

INSTANCES_PER_PAGE: Final = 100
MAX_MISSING: Final = 20
MAX_EVENTS: Final = 50
MAX_SUSPECTS: Final = 100

_ARRIVALS: Final = {EventReason.REGISTERED, EventReason.DEFINED}


class InstanceRow(NamedTuple):
    """A row in the instance table.

    Attributes:
        why: The reason for the instance's health status.
        since: The Unix time of registration, or ``None`` if it predates the retained history.
        share: The instance's expected fraction of the service's requests, from 0 to 1.
        taken_offline: Whether an override keeps the instance offline.
        offline_reason: The reason that was given for that override.
    """

    instance: Instance
    why: str
    publisher: Publisher
    since: float | None
    share: float
    taken_offline: bool
    offline_reason: str


class MissingInstance(NamedTuple):
    """An instance that appears in the event history but is not in the instance list."""

    key: InstanceKey
    why: str
    at: float


class ServiceView(NamedTuple):
    """The data for the service page.

    Attributes:
        checked_clusters: The instance clusters that have persistent instances or their own settings.
        elsewhere: Other services with the same name, offered as suggestions if this one does not exist.
    """

    key: ServiceKey
    outage: Outage | None
    verdict: str
    tone: str
    rows: list[InstanceRow]
    pages: PageNumbers
    wanted: InstanceSearch
    instances: int
    healthy: int
    clusters: list[str]
    checked_clusters: list[str]
    shares: RequestShares
    prefers_zone: bool
    missing: list[MissingInstance]
    subscribers: SubscriberView
    events: list[EventGroup]
    events_since: float
    metadata: dict[str, str]
    protect_threshold: float | None
    elsewhere: list[ServiceKey]
    counts: list[tuple[int, int]]
    private: PrivateInstanceReport
    unidentified_reason: str
    network_advice: str
    topology: Topology | None = None
    suspects: Suspects | None = None
    incident: Incident | None = None
    changes: Suspects | None = None
    dubbo: DubboSplitReport | None = None


def build_service_view(
    registry: Registry,
    key: ServiceKey,
    now: float,
    *,
    subscribers: Mapping[int, SubscriberReport | None] = frozendict(),
    page: int = 1,
    zone: str = "",
    wanted: InstanceSearch = InstanceSearch(),  # noqa: B008  # immutable
    with_authors: bool = False,
    hides_secrets: bool = False,
    suspects: Suspects | None = None,
) -> ServiceView:
    """Build the data for a service page.

    Args:
        now: The current time on the catalog's clock.
        subscribers: The subscriber reports by replica ordinal.
        zone: The caller zone to calculate request shares for.
        wanted: The filter for the instance table.
        with_authors: Whether the viewer is allowed to see who made a change.
        hides_secrets: Whether to omit secret metadata, which the filter then cannot match either.
        suspects: The service's latest changes and, if it is failing, the possible causes.
    """
    catalog = registry.catalog
    service = catalog.get_service(key)
    instances = list(service.instances.values()) if service is not None else []
    if hides_secrets:
        instances = omit_secrets(instances)
    events = registry.history.show_events(key, with_authors=with_authors)
    settings = catalog.durable_records.subscriber_settings(key)
    shares = compute_request_shares(instances, settings, zone)
    found = [i for i in instances if wanted.matches_instance(catalog, i)]
    found.sort(key=lambda i: (i.healthy, i.ip, i.port, i.key))
    if wanted.text:
        found.sort(key=lambda i: not is_exact_match(catalog, i, wanted.text.lower()))
    pages = paginate(len(found), page=page, size=INSTANCES_PER_PAGE)
    registered_at = _find_registration_times(events)
    rows = [
        _make_instance_row(catalog, key, i, now, registered_at, shares, with_authors=with_authors)
        for i in found[pages.slice()]
    ]
    missing = _find_missing(catalog, [e for e in events if e.at >= registry.history.started_at], now)
    healthy = service.healthy if service is not None else 0
    stored = catalog.durable_records.service_settings.get(key)
    offline = service.offline if service is not None else 0
    verdict, tone = _summarize(
        healthy,
        len(instances),
        missing,
        cannot_serve=service is not None and service.cannot_serve,
        protected=any(not i.healthy and i.key in shares.of for i in instances),
    )
    if service is None and not events:
        verdict, tone = gettext("Service not found."), "warn"
    private = describe_private_instances(registry, key)
    if private.instances and not instances:
        verdict, tone = gettext("This service has no shared instances."), "warn"
    if outage := registry.outages.find_outage(key):
        verdict, tone = (
            gettext("This service is down: %(reason)s.", reason=gettext(outage.because)),
            "bad",
        )
    elif suspects and suspects.failure:
        reason = gettext(suspects.failure.because)
        verdict, tone = gettext("This service is failing: %(reason)s.", reason=reason), "bad"
    return ServiceView(
        key=key,
        suspects=suspects if suspects and suspects.failure else None,
        incident=group_incidents([key], {key: suspects}, MAX_SUSPECTS)[0] if suspects else None,
        changes=suspects,
        outage=outage,
        private=private,
        unidentified_reason=gettext(UNIDENTIFIED_MACHINE_REASON),
        network_advice=gettext(MISSING_NETWORK_ADVICE) if private.may_lack_network else "",
        verdict=ngettext(
            "%(verdict)s %(offline)s is offline.",
            "%(verdict)s %(offline)s are offline.",
            offline,
            verdict=verdict,
            offline=format(offline, ","),
        )
        if offline
        else verdict,
        tone=tone,
        rows=rows,
        pages=pages,
        wanted=wanted,
        instances=len(instances),
        healthy=healthy,
        clusters=sorted({i.pod_zone or i.cluster for i in instances}),
        checked_clusters=sorted(
            {i.cluster for i in instances if not i.ephemeral}
            | set(stored.clusters if stored is not None else ())
        ),
        shares=shares,
        prefers_zone=bool(settings.balancing.prefer_zone),
        missing=missing,
        subscribers=combine_reports(subscribers),
        events=group_events(events, MAX_EVENTS),
        events_since=registry.history.find_horizon(of_recent=False),
        metadata=stored.metadata if stored is not None else {},
        counts=finish_steps(registry.health_history.sum_counts([key], any_service)),
        protect_threshold=settings.protect_threshold,
        elsewhere=[]
        if service is not None
        else sorted(s.key for s in catalog.services if s.key.name.lower() == key.name.lower()),
    )


def _summarize(
    healthy: int,
    instances: int,
    missing: list[MissingInstance],
    *,
    cannot_serve: bool,
    protected: bool,
) -> tuple[str, str]:
    if not instances:
        latest = gettext(" Last known instance: %(reason)s.", reason=missing[0].why) if missing else ""
        return gettext("This service has no instances.%(latest)s", latest=latest), "bad"
    if cannot_serve:
        return gettext("This service cannot serve calls: no healthy instance receives traffic."), "bad"
    unhealthy = instances - healthy
    if not unhealthy:
        everything = (
            gettext("The only instance is")
            if instances == 1
            else gettext("All %(instances)s instances are", instances=format(instances, ","))
        )
        return gettext("%(everything)s healthy.", everything=everything), "good"
    found = ngettext(
        "%(unhealthy)s of %(instances)s instances is unhealthy",
        "%(unhealthy)s of %(instances)s instances are unhealthy",
        unhealthy,
        unhealthy=format(unhealthy, ","),
        instances=format(instances, ","),
    )
    if protected:
        return gettext(
            "%(found)s. The protection threshold has been reached, so unhealthy instances also receive "
            "traffic.",
            found=found,
        ), "warn"
    if not healthy:
        return gettext("No instances are healthy, so this service receives no traffic."), "bad"
    return ngettext(
        "%(found)s and receives no traffic.", "%(found)s and receive no traffic.", unhealthy, found=found
    ), "warn"


def _make_instance_row(
    catalog: Catalog,
    key: ServiceKey,
    instance: Instance,
    now: float,
    registered_at: dict[InstanceKey, float],
    shares: RequestShares,
    *,
    with_authors: bool,
) -> InstanceRow:
    ref = instance_ref(key, instance)
    group = catalog.groups.get(group_key(ref))
    explanation = explain_with_reasons(catalog, ref, now, with_authors=with_authors)
    override = explanation.response.override
    taken_offline = override is not None and override.enabled is False
    return InstanceRow(
        instance=instance,
        why=format_reasons(explanation),
        taken_offline=taken_offline,
        offline_reason=override.reason if override and taken_offline else "",
        publisher=describe_publisher(catalog, instance, group.entries if group is not None else ()),
        since=registered_at.get(ref.key),
        share=shares.of.get(instance.key, 0.0),
    )


def _find_registration_times(newest_first: Iterable[PastEvent]) -> dict[InstanceKey, float]:
    times: dict[InstanceKey, float] = {}
    for event in newest_first:
        if event.reason in _ARRIVALS:
            times.setdefault(event.key, event.at)
    return times


def _find_missing(catalog: Catalog, newest_first: list[PastEvent], now: float) -> list[MissingInstance]:
    missing: dict[InstanceKey, MissingInstance] = {}
    seen = {""}  # skip settings events, which have an empty key
    for event in newest_first:
        if event.key in seen:
            continue
        seen.add(event.key)
        explanation = explain_with_reasons(catalog, event.ref, now)
        if explanation.response.instance is not None:
            continue
        if explanation.response.entries or explanation.response.pod:
            missing[event.key] = MissingInstance(event.key, format_reasons(explanation), event.at)
        else:
            ended = next(
                (e for e in newest_first if e.key == event.key and e.reason in REMOVAL_REASONS), event
            )
            missing[event.key] = MissingInstance(event.key, describe_event(ended), ended.at)
        if len(missing) >= MAX_MISSING:
            break
    return list(missing.values())

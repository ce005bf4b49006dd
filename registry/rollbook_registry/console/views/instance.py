"""Builds the instance page, which explains an instance's status even if it is no longer registered."""

from typing import Final, NamedTuple

from rollbook.model import EntryRef
from rollbook.model.identifiers import ServiceKey, format_url_host
from rollbook_common.api.memberships import Memberships
from rollbook_common.api.responses import InstanceExplanation
from rollbook_registry.console.text.translation import gettext, translate
from rollbook_registry.console.views.event_texts import EventGroup, group_events
from rollbook_registry.console.views.publishers import Publisher, describe_publisher
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.reports.event_history import REMOVAL_REASONS, PastEvent
from rollbook_registry.naming.reports.explanations import Explanation, complete_ref, explain_with_reasons
from rollbook_registry.naming.reports.record_creators import describe_override_creator

MAX_EVENTS: Final = 50


class InstanceView(NamedTuple):
    service: ServiceKey
    address: str
    key: str
    explanation: InstanceExplanation
    entry_reasons: list[str]
    publisher: Publisher | None
    overridden_by: str
    verdict: str
    privacy: str
    tone: str
    events: list[EventGroup]
    events_since: float
    removal: PastEvent | None
    memberships: Memberships = Memberships(name="")


def build_instance_view(
    registry: Registry, ref: EntryRef, now: float, *, with_authors: bool = False
) -> InstanceView:
    """Build the data for an instance page. ``now`` is the current time on the catalog's clock."""
    address = f"{format_url_host(ref.ip)}:{ref.port}"
    group = registry.catalog.groups.get(group_key(ref))
    history = registry.history.show_events(ref.service_key, with_authors=with_authors)
    events = [e for e in history if e.key.startswith(f"{address}:")]
    # Pods can reuse an address, so the events of this exact instance take precedence.
    own_events = [e for e in events if e.key == ref.key] or events
    explanation = explain_with_reasons(registry.catalog, ref, now, own_events, with_authors=with_authors)
    instance = explanation.response.instance
    override = registry.catalog.find_override(complete_ref(registry.catalog, ref))
    removals = (e for e in own_events if e.reason in REMOVAL_REASONS and instance is None)
    overridden_by = translate(
        describe_override_creator(override, with_name=with_authors) if override is not None else ""
    )
    return InstanceView(
        service=ref.service_key,
        address=address,
        key=instance.key if instance is not None else ref.key,
        explanation=explanation.response,
        entry_reasons=[translate(reason) for reason in explanation.entry_reasons],
        publisher=describe_publisher(registry.catalog, instance, group.entries)
        if instance is not None and group
        else None,
        overridden_by=overridden_by,
        verdict=_summarize(explanation, overridden_by),
        privacy=translate(explanation.privacy) if explanation.privacy else "",
        tone="bad"
        if instance is None or not instance.healthy
        else "good"
        if instance.enabled and instance.weight
        else "warn",
        events=group_events(events, MAX_EVENTS),
        events_since=registry.history.find_horizon(of_recent=False),
        removal=next(removals, None),
    )


def _summarize(explanation: Explanation, overridden_by: str) -> str:
    instance, override = explanation.response.instance, explanation.response.override
    reasons = format_reasons(explanation)
    if instance is None:
        return gettext("This instance is not discoverable: %(reasons)s.", reasons=reasons)
    if instance.healthy and instance.enabled and not instance.weight:
        return gettext("This instance receives no traffic because its weight is 0.")
    if instance.enabled or not instance.healthy:
        if instance.healthy:
            return gettext("This instance is healthy: %(reasons)s.", reasons=reasons)
        return gettext("This instance is unhealthy: %(reasons)s.", reasons=reasons)
    by = overridden_by if override is not None and override.enabled is False else gettext("its client")
    return gettext("This instance receives no traffic because %(by)s took it offline.", by=by)


def format_reasons(explanation: Explanation) -> str:
    """Translate the reasons for an instance's status, and put the decisive reason first.

    The explanation starts with liveness. If the instance is alive, any later reason (such as a pod that is
    not ready) is more informative, so liveness moves to the end.
    """
    instance, reasons = explanation.response.instance, explanation.reasons
    if instance is not None and instance.alive:
        reasons = [*reasons[1:], reasons[0]]
    return gettext("; ").join(map(translate, reasons))

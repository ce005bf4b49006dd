"""Builds the instance page, which explains an instance's status even if it is no longer registered."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.model.identifiers import format_url_host
from rollbook_registry.console.text.api_phrases import translate_phrase, translate_unless_name
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.console.views.event_texts import group_events
from rollbook_registry.console.views.publishers import describe_publisher
from rollbook_registry.naming.event_history import REMOVAL_REASONS
from rollbook_registry.naming.explanations import complete_ref, explain_instance
from rollbook_registry.naming.merge import group_key
from rollbook_registry.naming.record_creators import describe_override_creator

if TYPE_CHECKING:
    from rollbook.model import EntryRef, Instance
    from rollbook.model.identifiers import ServiceKey
    from rollbook_common.api.responses import InstanceExplanation
    from rollbook_registry.console.views.event_texts import EventGroup
    from rollbook_registry.console.views.publishers import Publisher
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.naming.event_history import PastEvent

MAX_EVENTS: Final = 50


class InstanceView(NamedTuple):
    service: ServiceKey
    address: str
    key: str
    explanation: InstanceExplanation
    publisher: Publisher | None
    overridden_by: str
    verdict: str
    tone: str
    events: list[EventGroup]
    removal: PastEvent | None


def build_instance_view(
    registry: Registry, ref: EntryRef, now: float, *, with_authors: bool = False
) -> InstanceView:
    """Build the data for an instance page. ``now`` is the current time on the catalog's clock."""
    address = f"{format_url_host(ref.ip)}:{ref.port}"
    group = registry.catalog.groups.get(group_key(ref))
    history = registry.history.service_events(ref.service_key, with_authors=with_authors)
    events = [e for e in history if e.key.startswith(f"{address}:")]
    # Pods can reuse an address, so the events of this exact instance take precedence.
    own_events = [e for e in events if e.key == ref.key] or events
    explanation = explain_instance(registry.catalog, ref, now, own_events, with_authors=with_authors)
    instance = explanation.instance
    override = registry.catalog.durable_records.overrides.get(complete_ref(registry.catalog, ref))
    removals = (e for e in own_events if e.reason in REMOVAL_REASONS and instance is None)
    overridden_by = translate_unless_name(
        describe_override_creator(override, with_name=with_authors) if override is not None else ""
    )
    return InstanceView(
        service=ref.service_key,
        address=address,
        key=instance.key if instance is not None else ref.key,
        explanation=explanation,
        publisher=describe_publisher(instance, group.entries) if instance is not None and group else None,
        overridden_by=overridden_by,
        verdict=_summarize(explanation, overridden_by),
        tone="bad" if instance is None or not instance.healthy else "good" if instance.enabled else "warn",
        events=group_events(events, MAX_EVENTS),
        removal=next(removals, None),
    )


def _summarize(explanation: InstanceExplanation, overridden_by: str) -> str:
    instance, override = explanation.instance, explanation.override
    reasons = explanation.because.partition(": ")[2]
    if instance is None:
        return gettext("This instance is not discoverable: %(reasons)s.", reasons=translate_phrase(reasons))
    if instance.enabled or not instance.healthy:
        reasons = translate_phrase(put_decisive_reason_first(instance, reasons))
        if instance.healthy:
            return gettext("This instance is healthy: %(reasons)s.", reasons=reasons)
        return gettext("This instance is unhealthy: %(reasons)s.", reasons=reasons)
    by = overridden_by if override is not None and override.enabled is False else gettext("its publisher")
    return gettext("This instance receives no traffic because %(by)s took it offline.", by=by)


def put_decisive_reason_first(instance: Instance, reasons: str) -> str:
    """Reorder the reasons for an instance's status so that the decisive reason comes first.

    The explanation starts with liveness. If the instance is alive, any later reason (such as a pod that is
    not ready) is more informative, so liveness moves to the end.
    """
    first, *others = reasons.split("; ")
    return "; ".join([*others, first]) if instance.alive else reasons

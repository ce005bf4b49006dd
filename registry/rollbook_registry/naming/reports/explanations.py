"""Explains why an instance is healthy, unhealthy, or missing from its service's instance list.

Explanations rerun the rules in ``merge.py`` on demand, so the catalog does not have to store the reason for
each decision.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import xxhash

from rollbook.model import EntryRef, Instance
from rollbook.model.digest import format_digest
from rollbook.phrases import Phrase
from rollbook_common.api.private_instances import UNIDENTIFIED_MACHINE_REASON
from rollbook_common.api.responses import EntryExplanation, InstanceExplanation, OverrideExplanation
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_common.nacos_client.copy_marks import get_origin
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.leases import CHECK_FAILURE_KEY, LeaseEntry
from rollbook_registry.naming.model.merge import (
    MergeDecision,
    MergeRule,
    apply_merge_rules,
    group_key,
    is_pod_exclusion,
    newest_check_result,
)
from rollbook_registry.naming.model.pod_report_rules import PodRule
from rollbook_registry.naming.reports.event_history import REMOVAL_REASONS, PastEvent
from rollbook_registry.naming.reports.record_creators import describe_override_creator
from rollbook_registry.naming.state.pod_instances import find_pod_rule

_UNHEALTHY_AT_ORIGIN: Final = Phrase("the registry that it was imported from reports it as unhealthy")


class Explanation(NamedTuple):
    """The API's explanation of an instance, along with its reasons in a form that the console can translate.

    Attributes:
        reasons: The parts of ``response.because``. For a listed instance, the first one is about liveness.
        entry_reasons: The ``because`` of each of ``response.entries``.
        privacy: The reason that says to which machine the instance is private, if it is private.
    """

    response: InstanceExplanation
    reasons: list[str | Phrase]
    entry_reasons: list[Phrase]
    privacy: Phrase | None


def explain_with_reasons(
    catalog: Catalog,
    ref: EntryRef,
    now: float,
    events: Iterable[PastEvent] = (),
    *,
    with_authors: bool = False,
) -> Explanation:
    """Explain an instance's state. ``events`` are the past events at its address, newest first."""
    ref = complete_ref(catalog, ref)
    group = catalog.groups.get(group_key(ref))
    decisions = list(apply_merge_rules(group.entries)) if group is not None else []
    override = catalog.find_override(ref)
    listed = find_listed_instance(catalog, ref)
    pod = catalog.pods.pod_state(ref.owner) if ref.owner else ""
    overridden_by = "" if override is None else describe_override_creator(override, with_name=with_authors)
    nacos_pod, pod_rule = find_pod_rule(catalog.groups, ref) or (None, PodRule.UNKNOWN)
    pod_reason = nacos_pod.describe_rule(pod_rule) if nacos_pod is not None else None
    if pod_rule is PodRule.DUPLICATE and listed is None:
        decisions = [MergeDecision(d.lease_entry, MergeRule.EQUAL) for d in decisions]
    listed_first = sorted(decisions, key=lambda d: d.instance is None)
    privacy = None
    if listed is None:
        state, reasons = "not listed", _list_reasons_for_absence(ref, decisions, pod, events)
        if nacos_pod is not None and pod_reason is not None:
            reasons = _list_exclusions(catalog.groups.get_entries(nacos_pod.uid)) or [pod_reason]
    else:
        state = "healthy" if listed.healthy else "unhealthy"
        reasons = _list_reasons_for_state(ref, listed, decisions, overridden_by, pod_reason)
        if group is not None and not group.listed:
            privacy = _describe_privacy(catalog, ref)
            reasons.append(privacy)
    response = InstanceExplanation(
        instance=listed,
        because=f"it is {state}: {'; '.join(map(str, reasons))}",
        pod=pod,
        entries=[_explain_entry(catalog, d, now) for d in listed_first],
        override=None
        if override is None
        else OverrideExplanation(
            enabled=override.enabled, weight=override.weight, reason=override.reason, at=override.at
        ),
    )
    return Explanation(response, reasons, [_describe_decision(d) for d in listed_first], privacy)


def _describe_privacy(catalog: Catalog, ref: EntryRef) -> Phrase:
    private = catalog.services.find_private(ref.service_key, ref.key)
    addresses = ", ".join(dict.fromkeys(ip for each in private for ip in each.machine.addresses))
    if not addresses:
        return Phrase(UNIDENTIFIED_MACHINE_REASON)
    return Phrase(
        "it is private to %(machine)s, because it is outside the shared networks", machine=addresses
    )


def find_listed_instance(catalog: Catalog, ref: EntryRef) -> Instance | None:
    """Return the instance with this key, falling back to the same endpoint in another instance cluster."""
    group = catalog.groups.get(group_key(ref))
    instances = group.listed_at(ref) if group is not None else []
    if not instances and (private := catalog.services.find_private(ref.service_key, ref.key)):
        return private[-1].instance
    return next((i for i in instances if i.key == ref.key), instances[0] if instances else None)


def complete_ref(catalog: Catalog, ref: EntryRef) -> EntryRef:
    """Fill in the pod UID for a bare address.

    Callers cannot look up the full key of a pod that is missing from the instance list.
    """
    if ref.owner or catalog.groups.get(ref) is not None:
        return ref
    groups = map(catalog.groups.get, catalog.groups.groups_at_address(ref.ip))
    for candidate in (e.ref for group in groups if group is not None for e in group.entries):
        if (candidate.service_key, candidate.ip, candidate.port) == (ref.service_key, ref.ip, ref.port):
            return candidate
    return ref


def _explain_entry(catalog: Catalog, decision: MergeDecision, now: float) -> EntryExplanation:
    lease_entry, entry = decision.lease_entry, decision.lease_entry.entry
    lease = catalog.get_lease(lease_entry.lease)
    assert lease is not None  # noqa: S101  # every entry in a group belongs to a lease
    has_heartbeats = lease.origin == catalog.ordinal and lease.kind.expires
    return EntryExplanation(
        publisher=lease_entry.kind.value,
        lease=format_digest(xxhash.xxh64_intdigest(lease_entry.lease.encode())),
        replica=lease.origin,
        term=lease.term,
        rule=decision.rule.name.lower(),
        because=str(_describe_decision(decision)),
        shown=decision.instance is not None,
        cluster=entry.cluster,
        service=entry.service,
        silent_for=round(now - lease.last_heartbeat_of(lease_entry), 3) if has_heartbeats else None,
        unhealthy_after=lease_entry.unhealthy_after if has_heartbeats else None,
        remove_after=lease_entry.remove_after if has_heartbeats else None,
        silent=lease_entry.silent,
        down=lease_entry.down,
        proven=lease_entry.proven,
        ready=entry.ready,
        probed=entry.probed,
        beats_required=entry.beats_required,
        orphan=lease_entry.orphan,
        protected=lease.protected,
        reason=entry.metadata[NOT_LISTED_KEY]
        if is_pod_exclusion(lease_entry)
        else lease_entry.failure or _find_check_failure([lease_entry]),
    )


def _list_reasons_for_absence(
    ref: EntryRef, decisions: list[MergeDecision], pod: str, events: Iterable[PastEvent]
) -> list[str | Phrase]:
    if pod == "fenced":
        return [Phrase("its pod is confirmed gone, so its registrations are rejected")]
    if pod:
        return [Phrase("its pod is terminating, so its registrations are rejected")]
    endpoint = (ref.service_key, ref.ip, ref.port)
    rules = dict.fromkeys(
        d.rule
        for d in decisions
        if (d.lease_entry.ref.service_key, d.lease_entry.ref.ip, d.lease_entry.ref.port) == endpoint
    )
    exclusions = _list_exclusions(d.lease_entry for d in decisions)
    reasons: list[str | Phrase] = [*(rule.reason for rule in rules), *exclusions]
    return reasons if any(reasons) else [_explain_absence(events)]


def _list_exclusions(entries: Iterable[LeaseEntry]) -> list[str | Phrase]:
    return list(dict.fromkeys(e.entry.metadata[NOT_LISTED_KEY] for e in entries if is_pod_exclusion(e)))


def _list_reasons_for_state(
    ref: EntryRef,
    listed: Instance,
    decisions: list[MergeDecision],
    overridden_by: str | Phrase,
    pod_reason: Phrase | None,
) -> list[str | Phrase]:
    reasons = [_describe_rule(ref, listed, decisions)]
    if pod_reason is not None:
        reasons.append(pod_reason)
    elif not listed.ready:
        reasons.append(Phrase("its pod is not ready"))
    if not listed.enabled:
        reasons.append(Phrase("it is disabled"))
    if overridden_by:
        reasons.append(
            Phrase(
                "an override set by %(author)s takes precedence over its registered settings",
                author=overridden_by,
            )
        )
    if origin := get_origin(listed):
        reasons.append(Phrase("it was imported from %(name)s", name=origin))
    return reasons


def _describe_rule(ref: EntryRef, listed: Instance, decisions: list[MergeDecision]) -> str | Phrase:
    """Describe the merge rule that decided an instance's health, with the reason for a failed check."""
    rule = next((d.rule for d in decisions if d.listing_key == (ref.service_key, listed.key)), None)
    if rule is None:
        return ""
    entries, failure = [d.lease_entry for d in decisions], ""
    if rule is MergeRule.APPLICATION_DOWN and _is_imported(listed):
        return _UNHEALTHY_AT_ORIGIN
    if rule is MergeRule.CHECK_FAILED:
        failure = _find_check_failure(entries)
    elif rule in {MergeRule.APPLICATION_DOWN, MergeRule.UNPROVEN, MergeRule.UNPROBED, MergeRule.PROBED}:
        failure = next((e.failure for e in entries if e.failure and e.ref.port == listed.port), "")
        rule = MergeRule.APPLICATION_DOWN if failure and not listed.alive else rule
    if failure:
        return Phrase("%(reason)s (%(failure)s)", reason=rule.describe(), failure=failure.replace(";", ","))
    return rule.describe()


def _describe_decision(decision: MergeDecision) -> Phrase:
    if decision.rule is MergeRule.APPLICATION_DOWN and decision.instance and _is_imported(decision.instance):
        return _UNHEALTHY_AT_ORIGIN
    return decision.rule.describe()


def _is_imported(instance: Instance) -> bool:
    return not instance.owner and bool(get_origin(instance))


def _explain_absence(events: Iterable[PastEvent]) -> Phrase:
    for event in events:
        if event.reason in REMOVAL_REASONS:
            return Phrase("it was removed because %(reason)s", reason=event.describe_removal())
    # The instance may have existed earlier, because the history is bounded and is lost on restart.
    return Phrase("it is not registered now, and the registry has no recent record of its removal")


def _find_check_failure(check_results: list[LeaseEntry]) -> str:
    result = newest_check_result([e for e in check_results if e.kind.is_checker])
    return result.entry.metadata.get(CHECK_FAILURE_KEY, "") if result is not None else ""

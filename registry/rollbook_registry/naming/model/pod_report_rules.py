"""Rules that apply a pod's readiness and termination to its self-registered instances.

The state comes from pod reports, which ``rollbook_common.kubernetes.pod_report_format`` describes. The rules
use only replicated fields, so all replicas reach the same result.

A failure in Rollbook must not hide a working application, so the reported readiness is ignored while the
operator is silent, meaning that its heartbeats have stopped. A drain remains in effect during that time, but
only for registrations that are older than its report. A newer registration may come from a new pod at the
same address.
"""

import math
from collections.abc import Collection
from enum import StrEnum
from typing import Final

import msgspec

from rollbook.model import Instance
from rollbook.model.identifiers import LeaseId
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.kubernetes.pod_report_format import (
    CREATED_KEY,
    OTHER_SERVERS_KEY,
    RELAY_DOWN,
    RELAY_KEY,
    RELAY_UP,
    STARTED_KEY,
    STATE_KEY,
    WORKLOAD_KEY,
    ReportedState,
    get_reported_pod,
)
from rollbook_registry.naming.model.leases import LeaseEntry
from rollbook_registry.naming.model.pod_placements import PodPlacements

_MAX_SERVERS_LENGTH: Final = 500
_STOPPING_STATES: Final = {ReportedState.DRAINING, ReportedState.STOPPED}


class PodRule(StrEnum):
    """How a pod affects an instance at its address. Each value is an explanation for users."""

    READY = gettext_noop("its pod %(pod)s is ready")
    UNREADY = gettext_noop("its pod %(pod)s is not ready")
    DRAINED = gettext_noop("its pod %(pod)s was drained because the application is stopping")
    DEBUG_COPY = gettext_noop("its pod %(pod)s is a copy made by kubectl debug")
    UNKNOWN = gettext_noop("the operator no longer reports the state of pod %(pod)s, which had this address")
    DUPLICATE = gettext_noop("the operator has already registered this port of pod %(pod)s")

    def apply_to(self, instance: Instance) -> Instance:
        if self is PodRule.UNREADY:
            return msgspec.structs.replace(instance, ready=False, healthy=False)
        if self in {PodRule.DRAINED, PodRule.DEBUG_COPY}:
            # Also disable the instance, because callers fall back to unhealthy instances once the service
            # reaches its protection threshold.
            return msgspec.structs.replace(instance, ready=False, healthy=False, enabled=False)
        return instance


def _get_state(report: LeaseEntry) -> str:
    return report.entry.metadata.get(STATE_KEY, "")


def _is_stopping(report: LeaseEntry) -> bool:
    return _get_state(report) in _STOPPING_STATES


def _get_creation_time(report: LeaseEntry) -> int:
    try:
        return int(report.entry.metadata.get(CREATED_KEY, ""))
    except ValueError:
        return 0


def _rank_report(report: LeaseEntry) -> tuple[object, ...]:
    """Return a sort key that gives the highest rank to the pod that currently uses the address.

    An address can have several reports, because a new pod can reuse it before the old pod object is deleted.
    """
    return (report.epoch, not _is_stopping(report), _get_creation_time(report), report.order, report.lease)


def _is_newer_than_all(report: LeaseEntry, registrations: Collection[LeaseEntry]) -> bool:
    return all(each.order < report.order for each in registrations)


class NacosPod(msgspec.Struct, frozen=True):
    """The operator's current report for an address, and the reports of that pod's sidecar."""

    uid: str
    report: LeaseEntry
    sidecar_reports: tuple[LeaseEntry, ...]

    @property
    def full_name(self) -> str:
        return f"{self.report.entry.kubernetes_namespace}/{self.report.entry.instance_id}"

    @property
    def workload(self) -> str:
        """The workload and its Kubernetes namespace, such as ``shop/deployment/orders``."""
        return f"{self.report.entry.kubernetes_namespace}/{self.report.entry.metadata.get(WORKLOAD_KEY, '')}"

    @property
    def created_at(self) -> int:
        return _get_creation_time(self.report)

    @property
    def started_at(self) -> float:
        """When the application's container started, or infinity if it is not running."""
        times = self.report.entry.metadata.get(STARTED_KEY, "").split(",")
        return min((float(each) for each in times if each.isdecimal()), default=math.inf)

    @property
    def is_starting(self) -> bool:
        return _get_state(self.report) == ReportedState.STARTING

    @property
    def is_stopping(self) -> bool:
        return _is_stopping(self.report)

    @property
    def other_servers(self) -> str:
        """The other Nacos servers that the sidecar has seen the pod connect to."""
        texts = (each.entry.metadata.get(OTHER_SERVERS_KEY, "") for each in self.sidecar_reports)
        # The pod controls this text, which is shown in Events and terminals.
        return "".join(filter(str.isprintable, max(texts, default="")[:_MAX_SERVERS_LENGTH]))

    def has_same_effect(self, earlier: NacosPod) -> bool:
        """Return whether the rules give the same results as with the operator's earlier report."""
        report, previous = self.report, earlier.report
        if (report.entry, report.silent) != (previous.entry, previous.silent):
            return False
        # The rules compare the report's `order` with that of other entries only in the following cases.
        is_debug_copy = _get_state(report) == ReportedState.DEBUG_COPY
        depends_on_order = bool(self.sidecar_reports) or self.is_stopping or is_debug_copy
        return report.order == previous.order or not depends_on_order

    def describe_rule(self, rule: PodRule) -> Phrase:
        return Phrase(rule.value, pod=self.full_name)

    def choose_rule(self, registrations: Collection[LeaseEntry]) -> PodRule:
        """Return the rule for the instance that results from these entries."""
        if self._is_drained(registrations):
            return PodRule.DRAINED
        if self.report.silent and _get_state(self.report) != ReportedState.DEBUG_COPY:
            return PodRule.UNKNOWN
        match _get_state(self.report):
            case ReportedState.READY:
                return PodRule.READY
            case ReportedState.STARTING | ReportedState.UNREADY:
                return PodRule.UNREADY
            case ReportedState.DEBUG_COPY if not self.report.silent or _is_newer_than_all(
                self.report, registrations
            ):
                return PodRule.DEBUG_COPY
            case _:
                return PodRule.UNKNOWN

    def _is_drained(self, registrations: Collection[LeaseEntry]) -> bool:
        for report in filter(_is_stopping, (self.report, *self.sidecar_reports)):
            is_restart = report is not self.report and _get_state(report) == ReportedState.STOPPED
            if is_restart and report.order < self.report.order:
                continue  # the operator has published a newer report, which reflects the restart
            if is_restart and not self.report.silent:
                return True  # the operator's report still describes the old process
            is_draining_now = _get_state(report) == ReportedState.DRAINING and not report.silent
            if is_draining_now or _is_newer_than_all(report, registrations):
                return True
        return False


class NacosPodIndex:
    """Indexes all pod reports by pod, and the operator's reports by address as well."""

    def __init__(self) -> None:
        self.by_address: dict[str, list[LeaseEntry]] = {}
        """The reports for each address. The first one describes the pod that currently uses the address."""
        self._operator_reports: dict[str, list[LeaseEntry]] = {}
        self._sidecar_reports: dict[str, list[LeaseEntry]] = {}
        self._without_relay: list[LeaseEntry] = []
        self.placements = PodPlacements()
        self.http_leases: dict[str, LeaseId] = {}
        """Maps each pod address to the lease of its most recent HTTP registration on this replica."""

    def note_http_lease(self, client_ip: str, lease: LeaseId) -> None:
        if client_ip in self.by_address:
            self.http_leases[client_ip] = lease

    def add_report(self, report: LeaseEntry) -> None:
        by_pod = self._operator_reports if report.kind.is_operator else self._sidecar_reports
        by_pod.setdefault(get_reported_pod(report.ref), []).append(report)
        if report.kind.is_operator:
            at_address = self.by_address.setdefault(report.ref.ip, [])
            at_address.append(report)
            at_address.sort(key=_rank_report, reverse=True)
            if report.entry.metadata.get(RELAY_KEY) == RELAY_DOWN:
                self._without_relay.append(report)
            self._update_placement(get_reported_pod(report.ref), report.ref.ip)

    def remove_report(self, report: LeaseEntry) -> None:
        by_pod = self._operator_reports if report.kind.is_operator else self._sidecar_reports
        _remove_from(by_pod, get_reported_pod(report.ref), report)
        if report.kind.is_operator:
            _remove_from(self.by_address, report.ref.ip, report)
            self._update_placement(get_reported_pod(report.ref), report.ref.ip)
        if report in self._without_relay:
            self._without_relay.remove(report)
        if report.ref.ip not in self.by_address:
            self.http_leases.pop(report.ref.ip, None)

    def _update_placement(self, uid: str, ip: str) -> None:
        # A pod has several reports if it is dual-stack, or while one operator takes over from another.
        newest = max(self._operator_reports.get(uid, ()), key=_rank_report, default=None)
        self.placements.update_pod(uid, ip, newest.entry if newest else None)

    def find_pod_at(self, ip: str) -> NacosPod | None:
        if ip not in self.by_address:
            return None
        report = self.by_address[ip][0]
        uid = get_reported_pod(report.ref)
        return NacosPod(uid, report, tuple(self._sidecar_reports.get(uid, ())))

    def awaits_callers(self, ip: str) -> bool:
        """Return whether the pod at an address is terminating, and has a sidecar that waits for callers."""
        details = self.by_address[ip][0].entry.metadata if ip in self.by_address else {}
        return details.get(STATE_KEY) == ReportedState.DRAINING and details.get(RELAY_KEY) == RELAY_UP

    def find_pod(self, uid: str) -> NacosPod | None:
        return next(map(self.find_pod_at, self.list_addresses(uid)), None)

    def list_pods_without_relay(self) -> set[str]:
        """Return the UIDs of the pods whose application is ready but whose relaying sidecar is down."""
        return {
            get_reported_pod(report.ref)
            for report in self._without_relay
            if _get_state(report) == ReportedState.READY and not report.silent
        }

    def list_addresses(self, uid: str) -> list[str]:
        """Return the addresses that a pod has, omitting any that have been reassigned to a newer pod."""
        reports = self._operator_reports.get(uid, ())
        return sorted([report.ref.ip for report in reports if report is self.by_address[report.ref.ip][0]])


def _remove_from(index: dict[str, list[LeaseEntry]], key: str, report: LeaseEntry) -> None:
    index[key].remove(report)
    if not index[key]:
        del index[key]

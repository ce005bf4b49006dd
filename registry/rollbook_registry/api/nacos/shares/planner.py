"""Keeps the share plans up to date, and publishes a new version of a service when its plan is outdated."""

import asyncio
import time
from collections.abc import Callable
from itertools import islice
from typing import Final

from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.caller_shares import CallerShare, InexactShare, ShareReason
from rollbook_common.nacos.split_weights import DUBBO_REVISION_KEY
from rollbook_common.program.pacing import run_paced
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.api.nacos.client_kinds import CallerKind
from rollbook_registry.api.nacos.shares.plans import DEFAULT_AUDIENCE, Audience, SharePlan
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.events import ServiceChanged, ServiceRemoved
from rollbook_registry.naming.model.services import Service

CHECK_INTERVAL: Final = 1.0
_SPRING_REASONS: Final = {ShareReason.NOT_ANNOTATED, ShareReason.PLAIN_LISTS}


class SharePlanner:
    """Owns a `SharePlan` for each service with a split, a weight override, slow start, or zone preference.

    A plan depends only on the time, the replicated state, and the changes to that state. All replicas
    therefore have the same plan after their next check.

    Args:
        select: Returns the instances in a service's list before any factors are applied, and whether the
            service has reached its protection threshold.
    """

    def __init__(
        self, registry: Registry, select: Callable[[ServiceKey], tuple[list[Instance], bool]]
    ) -> None:
        self._registry = registry
        self._select = select
        self._plans: dict[ServiceKey, SharePlan] = {}
        self.wall: Callable[[], float] = time.time
        self._changed_services = set(registry.catalog.durable_records.service_settings)
        registry.listeners[ServiceChanged].append(lambda event: self._changed_services.add(event.service))
        registry.listeners[ServiceRemoved].append(self._forget_service)

    def _forget_service(self, event: ServiceRemoved) -> None:
        self._changed_services.discard(event.service)
        self._plans.pop(event.service, None)

    def find_plan(self, key: ServiceKey) -> SharePlan | None:
        """Return the plan for a service's current version, or ``None`` if no setting affects shares."""
        records = self._registry.catalog.durable_records
        if key not in records.override_weights:
            settings = records.service_settings.get(key)
            balancing = settings and settings.balancing
            if not balancing or not (balancing.prefer_zone or balancing.slow_start or balancing.split):
                return None
        service, plan = self._registry.catalog.get_service(key), self._plans.get(key)
        if service is None:
            return None
        if plan is None or plan.version != service.version:
            fresh = self._make_plan(service, plan)
            if plan is None or plan.content != fresh.content or plan.is_outdated(fresh):
                plan = self._plans[key] = fresh
            plan.version, plan.next_step_at = fresh.version, fresh.next_step_at
        return plan

    def _make_plan(self, service: Service, previous: SharePlan | None) -> SharePlan:
        shown, protected = self._select(service.key)
        arrivals = previous.arrivals if previous else None
        return SharePlan(self._registry.catalog, service, shown, arrivals, self.wall(), protected=protected)

    def find_audience(self, key: ServiceKey, uid: str, caller: CallerKind, *, follows_zone: bool) -> Audience:
        plan = self.find_plan(key)
        if plan is None:
            return DEFAULT_AUDIENCE
        audience = plan.find_audience(plan.find_placement(uid), caller)
        return audience if follows_zone or audience.is_provider else DEFAULT_AUDIENCE

    def describe_caller(
        self,
        key: ServiceKey,
        uid: str,
        client: tuple[str, str],
        *,
        caller: CallerKind,
        has_plain_lists: bool,
        ignores_weights: ShareReason | None,
        ignores_zone: ShareReason | None,
        inexact: InexactShare | None,
    ) -> CallerShare | None:
        """Describe how a caller follows the factors, or return ``None`` if there is nothing to report.

        Args:
            client: The name and the address to show if the caller's workload is unknown.
            has_plain_lists: Whether the caller has opted out of the factors. If so, that reason takes
                precedence over ``ignores_weights``.
            ignores_weights: The reason why the caller may ignore all factors, if there is one.
            ignores_zone: The reason why the caller's lists cannot have a zone factor, if there is one.
        """
        plan = self.find_plan(key)
        if not plan or not (
            inexact or plan.overrides or plan.balancing.prefer_zone or plan.balancing.slow_start
        ):
            return None
        placement, caller = plan.find_placement(uid), plan.classify(caller)
        name, ip = (placement.workload, "") if placement else client
        local_share, reason = None, None
        ignores_weights = ShareReason.PLAIN_LISTS if has_plain_lists else ignores_weights
        if caller is CallerKind.DUBBO and ignores_weights in _SPRING_REASONS:
            ignores_weights = None  # The application calls this service through Dubbo, not through Spring.
        if ignores_weights:
            reason = ignores_weights
        elif caller is CallerKind.DUBBO and self._differs_from_application(key, plan):
            reason = ShareReason.DUBBO_APPLICATION
        elif plan.find_audience(placement, caller).is_provider:
            reason = ShareReason.PROVIDER
        elif plan.balancing.prefer_zone and (ignores_zone or not (placement and placement.zone)):
            reason = ignores_zone or ShareReason.NO_ZONE
        elif plan.balancing.prefer_zone and placement:
            _, local_share, reason = plan.find_preference(placement.workload, caller)
        if reason in {None, ShareReason.FEW_INSTANCES}:
            reason = plan.find_gap(caller) or reason
        if local_share is None and reason is None and inexact is None:
            return None
        inexact = None if reason in _SPRING_REASONS else inexact  # Such a caller ignores its list's weights.
        local_share = local_share and round(local_share, 3)
        return CallerShare(name=name, ip=ip, local_share=local_share, reason=reason or "", inexact=inexact)

    def _differs_from_application(self, key: ServiceKey, plan: SharePlan) -> bool:
        """Return whether a Dubbo interface has a zone preference or an override that its application lacks.

        The interface and the application are separate services. By default, a consumer subscribes to both but
        uses only the application's service, so the settings of the interface have no effect.
        """
        catalog = self._registry.catalog
        service = catalog.get_service(key)
        if service is None:
            return False
        # One provider is enough to find the application.
        for provider in map(service.instances.__getitem__, [*plan.overrides, *islice(service.instances, 1)]):
            groups = filter(None, map(catalog.groups.get, catalog.groups.groups_at_address(provider.ip)))
            for one in (one for group in groups for one in group.listed):
                if one.instance.port == provider.port and DUBBO_REVISION_KEY in one.instance.metadata:
                    balancing = catalog.durable_records.subscriber_settings(one.service).balancing
                    if plan.balancing.prefer_zone and not balancing.prefer_zone:
                        return True
                    if provider.key in plan.overrides and one.instance.weight != provider.weight:
                        return True
        return False

    async def keep_plans_current(self) -> None:
        while True:
            await run_paced(self.check_plans())
            await asyncio.sleep(CHECK_INTERVAL)

    def check_plans(self) -> Steps[None]:
        """Check only the plans whose next step is due, or whose service or pods have changed."""
        catalog, wall, plans = self._registry.catalog, self.wall(), self._plans.items()
        changed = catalog.groups.nacos_pods.placements.take_changes()
        due = {key for key, plan in plans if plan.next_step_at <= wall or not changed.isdisjoint(plan.inputs)}
        keys, self._changed_services = due | self._changed_services, set()
        for key in keys:
            if catalog.durable_records.subscriber_settings(key).balancing.slow_start:
                self.find_plan(key)  # Record the arrivals even if this replica has no callers yet.
            service, plan = catalog.get_service(key), self._plans.get(key)
            if service is None or plan is None or service.version != plan.version:
                self._plans.pop(key, None)
            elif key in due:
                fresh = self._make_plan(service, plan)
                plan.next_step_at = fresh.next_step_at
                if plan.is_outdated(fresh):
                    self._publish_version(key)
            yield

    def _publish_version(self, key: ServiceKey) -> None:
        # The new version is pushed only to the callers whose lists have changed.
        self._registry.apply(lambda catalog, now: catalog.instance_lists.publish_settings(key, now))

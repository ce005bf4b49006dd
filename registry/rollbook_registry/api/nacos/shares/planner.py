"""Keeps the share plans up to date, and publishes a new version of a service when its plan is outdated."""

import asyncio
import time
from collections.abc import Callable
from itertools import islice
from typing import Final

from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.caller_shares import CallerShare, ShareReason
from rollbook_common.nacos.split_weights import DUBBO_REVISION_KEY
from rollbook_common.program.pacing import run_and_measure
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.api.nacos.shares.plans import DEFAULT_AUDIENCE, Audience, SharePlan
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.services import Service

CHECK_INTERVAL: Final = 1.0
MAX_CPU_SHARE: Final = 0.05
"""The maximum fraction of CPU time for checking plans. If the checks would need more, they run less often."""


class SharePlanner:
    """Owns a `SharePlan` for each service that has a weight override, slow start, or zone preference.

    A plan depends only on replicated state and the time, so all replicas agree after their next check.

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
        self._checked_changes = 0
        self.wall: Callable[[], float] = time.time

    def find_plan(self, key: ServiceKey) -> SharePlan | None:
        """Return the plan for a service's current version, or ``None`` if no setting requires factors."""
        records = self._registry.catalog.durable_records
        if key not in records.override_weights:
            settings = records.service_settings.get(key)
            balancing = settings and settings.balancing
            if not balancing or not (balancing.prefer_zone or balancing.slow_start):
                return None
        service, plan = self._registry.catalog.get_service(key), self._plans.get(key)
        if service is None:
            return None
        if plan is None or plan.version != service.version:
            plan = self._plans[key] = self._make_plan(service)
        return plan

    def _make_plan(self, service: Service) -> SharePlan:
        shown, protected = self._select(service.key)
        return SharePlan(self._registry.catalog, service, shown, self.wall(), protected=protected)

    def find_audience(self, key: ServiceKey, uid: str, *, is_spring: bool, follows_zone: bool) -> Audience:
        plan = self.find_plan(key)
        if plan is None:
            return DEFAULT_AUDIENCE
        audience = plan.find_audience(plan.find_placement(uid), is_spring=is_spring)
        return audience if follows_zone or audience.is_provider else DEFAULT_AUDIENCE

    def describe_caller(
        self,
        key: ServiceKey,
        uid: str,
        client: tuple[str, str],
        *,
        is_spring: bool,
        has_plain_lists: bool,
        ignores_weights: ShareReason | None,
        ignores_zone: ShareReason | None,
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
        if plan is None or not (plan.overrides or plan.balancing.prefer_zone or plan.balancing.slow_start):
            return None
        placement = plan.find_placement(uid)
        name, ip = (placement.workload, "") if placement else client
        local_share, reason = None, None
        ignores_weights = ShareReason.PLAIN_LISTS if has_plain_lists else ignores_weights
        if plan.is_dubbo and ignores_weights in {ShareReason.NOT_ANNOTATED, ShareReason.PLAIN_LISTS}:
            ignores_weights = None  # The application calls this service through Dubbo, not through Spring.
        if ignores_weights:
            reason = ignores_weights
        elif plan.is_dubbo and self._differs_from_application(key, plan):
            reason = ShareReason.DUBBO_APPLICATION
        elif plan.find_audience(placement, is_spring=is_spring).is_provider:
            reason = ShareReason.PROVIDER
        elif plan.balancing.prefer_zone and (ignores_zone or not (placement and placement.zone)):
            reason = ignores_zone or ShareReason.NO_ZONE
        elif plan.balancing.prefer_zone and placement:
            _, local_share, reason = plan.find_preference(placement.workload, is_spring=is_spring)
        if reason in {None, ShareReason.FEW_INSTANCES}:
            reason = plan.find_gap(is_spring=is_spring) or reason
        if local_share is None and reason is None:
            return None
        return CallerShare(
            name=name, ip=ip, local_share=local_share and round(local_share, 3), reason=reason or ""
        )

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
            _, cost = await run_and_measure(self.check_plans())
            await asyncio.sleep(max(CHECK_INTERVAL, cost / MAX_CPU_SHARE))

    def check_plans(self) -> Steps[None]:
        catalog = self._registry.catalog
        changes = catalog.groups.nacos_pods.placements.changes
        have_pods_changed, self._checked_changes = changes != self._checked_changes, changes
        for key in list(self._plans):
            service, plan = catalog.get_service(key), self._plans[key]
            if service is None or service.version != plan.version:
                del self._plans[key]
            elif have_pods_changed or plan.next_step_at <= self.wall():
                fresh = self._make_plan(service)
                plan.next_step_at = fresh.next_step_at
                if plan.is_outdated(fresh):
                    self._publish_version(key)
            yield

    def _publish_version(self, key: ServiceKey) -> None:
        # The new version is pushed only to the callers whose lists have changed.
        self._registry.apply(lambda catalog, now: catalog.instance_lists.publish_settings(key, now))

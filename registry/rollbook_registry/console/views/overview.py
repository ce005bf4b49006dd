"""Builds the overview page: outages, totals, self-preservation, drift, and replica status."""

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.api.failures import Failure
from rollbook_common.api.outages import Outage
from rollbook_common.api.private_instances import PRIVATE_INSTANCES_NOTE
from rollbook_common.api.rejections import Rejection
from rollbook_common.api.responses import DriftingPod
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.console.text.translation import format_quantity, gettext, ngettext
from rollbook_registry.console.views.service_list import ServiceRow, limit_to_namespace, make_service_row
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service
from rollbook_registry.naming.reports.drift import find_drifting_pods

MAX_LISTED: Final = 20


class ReplicaRow(NamedTuple):
    """A row in the replica list. ``agrees`` is true if the replica is in sync, and ``why`` explains it."""

    ordinal: int
    address: str
    agrees: bool
    why: str


class Overview(NamedTuple):
    """The data for the overview page.

    Attributes:
        unhealthy_services: Up to `MAX_LISTED` services with unhealthy instances, worst first.
            Services that are down or failing are in ``troubled`` instead.
        unhealthy_total: The total number of services with unhealthy instances.
        idle_services: Up to `MAX_LISTED` services that have healthy instances, but cannot serve calls.
        kept_leases: The number of overdue leases that self-preservation has kept from expiring.
    """

    troubled: dict[ServiceKey, tuple[Outage | None, Failure | None]]
    has_operator: bool
    services: int
    instances: int
    healthy: int
    private: int
    private_note: str
    settled: bool
    unhealthy_services: list[ServiceRow]
    unhealthy_total: int
    idle_services: list[ServiceRow]
    kept_leases: int
    drift: list[DriftingPod]
    rejections: Sequence[Rejection]
    replicas: list[ReplicaRow]
    fault_tolerance: str
    """A sentence that states how many more replicas can fail before quorum is lost."""
    verdict: str
    """A one-line summary of the registry's overall health."""
    tone: str

    @property
    def unhealthy(self) -> int:
        return self.instances - self.healthy


def build_overview(
    registry: Registry,
    cluster: ClusterView | None,
    now: float,
    can_read: ServiceFilter = any_service,
    rejections: Sequence[Rejection] = (),
    namespace: str = "",
    *,
    namespace_title: str = "",
    failures: Sequence[Failure] = (),
    broken_configs: int = 0,
) -> Steps[Overview]:
    """Build the data for the overview page. ``now`` is the current time on the catalog's clock."""
    catalog = registry.catalog
    everywhere = registry.outages.list_outages(can_read)
    down = {outage.key: outage for outage in everywhere if namespace in {"", outage.namespace}}
    failing = {failure.key: failure for failure in failures}
    troubled = {key: (down.get(key), failing.get(key)) for key in (*failing, *down)}
    can_read = limit_to_namespace(can_read, namespace)
    services = healthy = instances = private = 0
    partly, idle = [], []
    for service in list(catalog.services):
        yield
        if not can_read(service.key):
            continue
        services += 1
        instances += len(service.instances)
        healthy += service.healthy
        private += service.private.count if service.private else 0
        if service.cannot_serve and service.key not in troubled:
            idle.append(service)
        elif service.healthy < len(service.instances) and service.key not in troubled:
            partly.append(service)
    # A service may have recovered or lost all of its instances between two steps.
    partly = [s for s in partly if s.healthy < len(s.instances)]
    idle.sort(key=lambda s: s.key)
    partly.sort(key=lambda s: (s.healthy > 0, s.healthy / len(s.instances), s.key))
    drifting = find_drifting_pods(catalog, now, stuck_after=registry.settings.stuck_after, can_read=can_read)
    drift = list(islice(drifting, MAX_LISTED))
    replicas = _describe_replicas(cluster) if cluster is not None else []
    kept = registry.expiry.self_preservation.kept_count
    settled = registry.subscriptions.initial_sync_complete
    verdict, tone = _summarize(
        namespace=namespace_title or namespace,
        troubled=len(troubled),
        broken_configs=broken_configs,
        down=len(down),
        down_elsewhere=len(everywhere) - len(down),
        failing=sum(not s.healthy for s in partly),
        idle=len(idle),
        unhealthy=instances - healthy,
        kept=kept,
        drift=len(drift),
        rejections=len(rejections),
        disagreeing=sum(not r.agrees for r in replicas),
        instances=instances,
        private=private,
        settled=settled,
    )
    return Overview(
        troubled=troubled,
        has_operator=catalog.operators.has_operator,
        services=services + sum(catalog.services.get(key) is None for key in troubled),
        instances=instances,
        healthy=healthy,
        private=private,
        private_note=gettext(PRIVATE_INSTANCES_NOTE) if private else "",
        settled=settled,
        unhealthy_services=[make_service_row(s, catalog.durable_records) for s in partly[:MAX_LISTED]],
        unhealthy_total=len(partly),
        idle_services=[make_service_row(s, catalog.durable_records) for s in idle[:MAX_LISTED]],
        kept_leases=kept,
        drift=drift,
        rejections=rejections,
        replicas=replicas,
        fault_tolerance=_describe_fault_tolerance(cluster) if cluster is not None else "",
        verdict=verdict,
        tone=tone,
    )


def _summarize(
    *,
    namespace: str,
    troubled: int,
    broken_configs: int,
    down: int,
    down_elsewhere: int,
    failing: int,
    idle: int,
    unhealthy: int,
    kept: int,
    drift: int,
    rejections: int,
    disagreeing: int,
    instances: int,
    private: int,
    settled: bool,
) -> tuple[str, str]:
    """Return the headline and tone for the most serious condition that applies."""
    where = gettext(" in %(namespace)s", namespace=namespace) if namespace else ""
    facts = (
        (
            troubled > down,
            ngettext(
                "%(services)s is failing%(where)s.",
                "%(services)s are failing%(where)s.",
                troubled,
                services=format_quantity(troubled, "service"),
                where=where,
            ),
            "bad",
        ),
        (
            down,
            ngettext(
                "%(services)s is down%(where)s.",
                "%(services)s are down%(where)s.",
                down,
                services=format_quantity(down, "service"),
                where=where,
            ),
            "bad",
        ),
        (
            failing,
            ngettext(
                "%(failing)s service has no healthy instances.",
                "%(failing)s services have no healthy instances.",
                failing,
                failing=format(failing, ","),
            ),
            "bad",
        ),
        (
            down_elsewhere,
            ngettext(
                "%(services)s is down outside %(namespace)s.",
                "%(services)s are down outside %(namespace)s.",
                down_elsewhere,
                services=format_quantity(down_elsewhere, "service"),
                namespace=namespace,
            ),
            "bad",
        ),
        (idle, gettext("%(services)s cannot serve calls.", services=format_quantity(idle, "service")), "bad"),
        (
            broken_configs,
            ngettext(
                "%(configurations)s has a syntax error.",
                "%(configurations)s have syntax errors.",
                broken_configs,
                configurations=format_quantity(broken_configs, "configuration"),
            ),
            "warn",
        ),
        (disagreeing, gettext("Replicas are out of sync."), "warn"),
        (
            kept,
            gettext("Self-preservation is active because many clients stopped sending heartbeats."),
            "warn",
        ),
        (
            unhealthy,
            ngettext(
                "%(unhealthy)s of %(instances)s instances is unhealthy.",
                "%(unhealthy)s of %(instances)s instances are unhealthy.",
                unhealthy,
                unhealthy=format(unhealthy, ","),
                instances=format(instances, ","),
            ),
            "warn",
        ),
        (
            drift,
            ngettext(
                "%(drift)s pod is out of sync with Kubernetes.",
                "%(drift)s pods are out of sync with Kubernetes.",
                drift,
                drift=format(drift, ","),
            ),
            "warn",
        ),
        (rejections, gettext("The registry is rejecting some clients."), "warn"),
        (private and not instances, gettext("All instances%(where)s are private.", where=where), "warn"),
        (
            not instances,
            gettext("No instances are registered%(where)s.", where=where)
            if where
            else gettext("No instances are registered yet."),
            "neutral",
        ),
        (
            not settled,
            gettext("All instances%(where)s are healthy. Initial sync is still in progress.", where=where),
            "neutral",
        ),
    )
    return next(
        ((text, tone) for applies, text, tone in facts if applies),
        (gettext("All instances%(where)s are healthy.", where=where), "good"),
    )


def _describe_replicas(cluster: ClusterView) -> list[ReplicaRow]:
    rows = [ReplicaRow(cluster.ordinal, gettext("this replica"), cluster.ready, _explain_own_state(cluster))]
    for member in cluster.members:
        stream = cluster.streams.get(member.ordinal)
        if not member.heard:
            agrees, why = False, gettext("unreachable because of an outage or a network failure")
        elif not member.linked:
            agrees, why = False, gettext("not receiving updates from this replica")
        elif member.behind:
            agrees, why = (
                False,
                ngettext(
                    "behind this replica by %(behind)s write",
                    "behind this replica by %(behind)s writes",
                    member.behind,
                    behind=format(member.behind, ","),
                ),
            )
        elif stream is not None and not stream.complete:
            agrees, why = False, gettext("still sending its registrations to this replica")
        else:
            agrees, why = True, gettext("up to date with this replica")
        rows.append(ReplicaRow(member.ordinal, member.address, agrees, why))
    return sorted(rows)


def _describe_fault_tolerance(cluster: ClusterView) -> str:
    alive = 1 + sum(member.heard and member.linked for member in cluster.members)
    spare = alive - (cluster.replicas // 2 + 1)
    found = ngettext(
        "%(alive)s of %(replicas)s replicas is connected",
        "%(alive)s of %(replicas)s replicas are connected",
        alive,
        alive=alive,
        replicas=cluster.replicas,
    )
    if spare < 0:
        return gettext(
            "%(found)s. This replica has lost quorum and is asking clients to reconnect elsewhere.",
            found=found,
        )
    if spare == 0:
        return gettext("%(found)s. Quorum will be lost if any of them fails.", found=found)
    return gettext("%(found)s. %(spare)s of them can fail without losing quorum.", found=found, spare=spare)


def _explain_own_state(cluster: ClusterView) -> str:
    if not cluster.ready:
        return gettext("loading data")
    if not cluster.majority:
        return gettext("cannot reach a quorum of replicas")
    return gettext("serving clients")

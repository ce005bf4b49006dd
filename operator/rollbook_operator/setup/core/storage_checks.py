"""Finds the changes that would lose durable records, and the volumes that could not be created."""

from collections.abc import Iterator
from typing import Final

from rollbook_operator.core.quantities import parse_quantity
from rollbook_operator.setup.core.release import Cluster, Obstacle, Plan, Registry

_TOPOLOGY_GUIDE: Final = "docs/guides/change-topology.md"


def check_storage(plan: Plan, cluster: Cluster) -> Iterator[Obstacle]:
    yield from _check_storage_class(plan, cluster)
    yield from _check_volume(plan, cluster)
    if cluster.running is not None:
        yield from _check_claim_template(plan, cluster.running)
        yield from _check_scaling(plan, cluster.running)
    # These checks overlap, and the first obstacle has the most specific advice.
    for obstacle in _check_etcd(plan, cluster):
        yield obstacle
        break


def needs_new_stateful_set(plan: Plan, cluster: Cluster) -> bool:
    """Return whether the registry gains or loses its volume, which Kubernetes cannot change in place."""
    return cluster.running is not None and cluster.running.has_volume != plan.wanted.has_volume


def needs_export(plan: Plan, cluster: Cluster) -> bool:
    """Return whether to save the records in `store.importSecret`, because the new pod starts without them."""
    running, wanted = cluster.running, plan.wanted
    if not (plan.import_secret and running and running.is_ready):
        return False
    return not (running.has_volume and wanted.has_volume) and not (
        running.uses_etcd and wanted.configured_etcd
    )


def _check_storage_class(plan: Plan, cluster: Cluster) -> Iterator[Obstacle]:
    values = {value for claim, value in plan.classless_claims.items() if claim not in cluster.bound_claims}
    if values and not cluster.can_bind_classless_claims:
        yield Obstacle(
            "The cluster has no default StorageClass, so Rollbook cannot get a volume for its data. Set "
            f"{' and '.join(sorted(values))} to one of the classes that `kubectl get storageclasses` lists."
        )


def _check_volume(plan: Plan, cluster: Cluster) -> Iterator[Obstacle]:
    running, wanted = cluster.running, plan.wanted
    secret = plan.import_secret or f"{plan.name}-records"
    create_secret = f"{plan.kubectl} create secret generic {secret} --from-file=records"
    if running is None:
        was_deleted = cluster.has_snapshot_secret and wanted.has_volume and not wanted.configured_etcd
        accepts_loss = "store.importSecret" in plan.explicit and not plan.import_secret
        if was_deleted and not (cluster.has_export or accepts_loss):
            yield Obstacle(
                "The registry's StatefulSet was deleted, and the new volume would start without its records. "
                f"Store your export in a Secret, and upgrade with store.importSecret={secret}. To "
                f"start without the records, set store.importSecret=''.\n\n  {create_secret}"
            )
        return
    if not needs_new_stateful_set(plan, cluster):
        return

    keep = {"registry.persistence.enabled": running.has_volume}
    old_claim = f"data-{plan.name}-registry-0"
    change = "removes the registry's volume" if running.has_volume else "adds a volume to the registry"
    if wanted.has_volume and old_claim in cluster.bound_claims:
        yield Obstacle(
            f"This upgrade {change}, but the claim {old_claim} still exists, and its outdated records would "
            f"be used. Delete the old claims:\n\n  {plan.kubectl} delete pvc -l "
            f"app.kubernetes.io/instance={plan.release},app.kubernetes.io/component=registry",
            keep,
        )
    elif running.uses_etcd and wanted.configured_etcd:
        yield Obstacle(
            f"This upgrade {change} (registry.persistence.enabled), which Kubernetes cannot do in place. The "
            "durable records are safe in etcd. To make this change, first resolve any other problem in this "
            "list, because it cannot be checked afterward. Then delete the StatefulSet and upgrade again. "
            "Sidecars serve cached data while the registry is down.\n\n"
            f"  {plan.kubectl} delete statefulset {plan.name}-registry",
            keep,
        )
    elif not plan.import_secret:
        yield Obstacle(
            f"This upgrade {change} (registry.persistence.enabled), and the new registry would start without "
            f"its records. To carry them over, upgrade once with --set store.importSecret={secret}, which "
            "names a Secret to hold them. With registry.persistence.enabled=false, the registry loses its "
            "records at every upgrade that does not set this value.",
            keep if running.has_volume else {},
        )
    elif not (running.is_ready or cluster.has_export):
        yield Obstacle(
            "The registry is not ready, so its records cannot be exported. Wait until it is ready, or store "
            f"a backup in the Secret yourself:\n\n  {create_secret}"
        )


def _check_claim_template(plan: Plan, running: Registry) -> Iterator[Obstacle]:
    current, wanted = running.volume_values, plan.wanted.volume_values
    for name in sorted(current.keys() & wanted.keys()):
        normalize = parse_quantity if name == "size" else str
        if normalize(current[name]) != normalize(wanted[name]):
            path = f"registry.persistence.{name}"
            yield Obstacle(
                f"{path} differs from that of the running registry, and Kubernetes cannot change it in "
                "place. To expand or replace the volume, see docs/guides/upgrading.md.",
                {path: current[name]},
            )


def _check_scaling(plan: Plan, running: Registry) -> Iterator[Obstacle]:
    current, wanted = running.pod_count, plan.wanted.replicas
    in_two_steps = (
        "first upgrade with the same values plus --set registry.replicas=1 --wait, and then upgrade with "
        f"registry.replicas={wanted}."
    )
    if current > 1 and wanted == 1:
        yield Obstacle(
            f"The registry has {current} replicas, and upgrading directly to one would stop all of them at "
            "the same time. Scale it down first by upgrading with your current values (including "
            f"registry.replicas={current}) plus --set registry.scaleDown=true --wait. Once the other "
            "replicas have terminated, upgrade with registry.replicas=1 and without registry.scaleDown.",
            {"registry.replicas": current},
        )
    if current != 1 or wanted == 1:
        return
    if "peers" not in running.flags:
        warning = " It has no volume, so set store.importSecret in the first step to keep its records."
        yield Obstacle(
            "The running registry does not have replication enabled, so new replicas would start without its "
            f"data. Scale up in two steps: {in_two_steps}{'' if running.has_volume else warning}"
        )
    elif running.moves_back and plan.wanted.configured_etcd:
        yield Obstacle(
            "The durable records are stored in SQLite, so new replicas would start with outdated records "
            f"from etcd. Scale up in two steps: {in_two_steps}"
        )
    elif not running.is_rolled_out:
        yield Obstacle(
            "The rollout that enables replication has not finished. Wait for it, and then upgrade again:\n\n"
            f"  {plan.kubectl} rollout status statefulset/{plan.name}-registry"
        )


def _check_etcd(plan: Plan, cluster: Cluster) -> Iterator[Obstacle]:
    running = cluster.running
    if running is not None and not plan.wanted.is_move_confirmed:
        if plan.wanted.configured_etcd is None:
            yield from _check_leaving_etcd(plan, cluster, running)
        yield from _check_etcd_location(plan, running)
    if cluster.etcd_members and not plan.etcd_members and not (running and running.moves_back):
        yield Obstacle(
            "etcd.enabled is false, but the bundled etcd is still installed and holds the durable records. "
            f"To keep them in SQLite, follow {_TOPOLOGY_GUIDE}. To move them to another etcd, use a backup. "
            "Export them first, as described in docs/guides/backup-and-restore.md. Then delete etcd and "
            f"upgrade again:\n\n  {plan.kubectl} delete statefulset/{plan.name}-etcd",
            _keep_store(plan, cluster),
        )
    if 0 < plan.etcd_members < cluster.etcd_members:
        yield Obstacle(
            f"etcd.replicas is {plan.etcd_members}, but the installed etcd has {cluster.etcd_members} "
            "members. Scaling it down in place can cause it to lose quorum. To move to a smaller etcd "
            f"cluster, follow {_TOPOLOGY_GUIDE}.",
            {"etcd.replicas": cluster.etcd_members},
        )


def _keep_store(plan: Plan, cluster: Cluster) -> dict[str, object]:
    """Return the values that keep the bundled etcd. An external etcd has settings that cannot all be read."""
    if cluster.etcd_members and not plan.wanted.configured_etcd:
        return {"etcd.enabled": True, "etcd.replicas": cluster.etcd_members}
    return {}


def _check_leaving_etcd(plan: Plan, cluster: Cluster, running: Registry) -> Iterator[Obstacle]:
    if cluster.has_etcd_notice and not (running.uses_etcd or running.has_volume):
        yield Obstacle(
            "The durable records are stored in etcd, but the release was rolled back to a revision without "
            "it. Upgrade with your etcd settings and registry.replicas=1, or roll back to the last revision "
            "that used etcd. To start without the records, set store.etcd.moved=true for this upgrade."
        )
    if running.moves_back and not (running.is_rolled_out and running.is_ready):
        yield Obstacle(
            "The durable records have not been moved back to SQLite yet, so etcd is still needed. Check the "
            "progress of the move, and upgrade again once the registry is ready:\n\n"
            f"  {plan.kubectl} logs {plan.name}-registry-0 -c records"
        )
    if running.uses_etcd and running.has_volume and plan.wanted.has_volume:
        yield Obstacle(
            "The durable records are stored in etcd, but these values configure no etcd. Move the records "
            "back to SQLite first: upgrade with your etcd settings plus --set "
            f"registry.replicas=1,store.etcd.moveBack=true --wait, as described in {_TOPOLOGY_GUIDE}. If "
            "etcd is gone, set store.etcd.moved=true for this upgrade to continue with the registry's local "
            "copy.",
            _keep_store(plan, cluster),
        )


def _check_etcd_location(plan: Plan, running: Registry) -> Iterator[Obstacle]:
    """Reject a switch to another etcd cluster or key prefix.

    The new location would be empty, and some replicas would keep writing to the old location until the
    rollout finished. Leaving the bundled etcd has its own check.
    """
    if not running.uses_etcd:
        return
    endpoints, prefix = running.env["ROLLBOOK_ETCD_ENDPOINTS"], running.env["ROLLBOOK_ETCD_PREFIX"]
    is_bundled = endpoints.startswith(f"https://{plan.name}-etcd-")
    if plan.wanted.configured_etcd is None:
        if is_bundled:
            return
        target = "no etcd"
    else:
        new_endpoints, new_prefix = plan.wanted.configured_etcd
        shares_member = not set(endpoints.split(",")).isdisjoint(new_endpoints.split(","))
        if (is_bundled or shares_member) and prefix == new_prefix:
            return
        target = f"{new_endpoints} (prefix {new_prefix})"
    yield Obstacle(
        f"The durable records are stored in etcd at {endpoints} (prefix {prefix}), but these values "
        f"configure {target}. If this is the same etcd cluster at a new address, or if you are moving the "
        f"records as described in {_TOPOLOGY_GUIDE}, set store.etcd.moved=true for this upgrade."
    )

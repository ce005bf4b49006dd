"""Finds the changes that would lose durable records, and the volumes that could not be created."""

from collections.abc import Iterator
from typing import Final

from rollbook_operator.core.quantities import parse_quantity
from rollbook_operator.setup.core.release import Cluster, Obstacle, Plan, Registry

_TOPOLOGY_GUIDE: Final = "docs/guides/change-topology.md"


def check_storage(plan: Plan, cluster: Cluster) -> Iterator[Obstacle]:
    yield from _check_storage_class(plan, cluster)
    if obstacle := _find_temporary_records(plan, cluster):
        # No chart values can make this upgrade safe, so advice from the other checks would be misleading.
        yield obstacle
        return
    if cluster.running is not None:
        yield from _check_volume(plan, cluster, cluster.running)
        yield from _check_claim_template(plan, cluster.running)
        yield from _check_scaling(plan, cluster.running)
    # These checks overlap, and the first obstacle has the most specific advice.
    for obstacle in _check_etcd(plan, cluster):
        yield obstacle
        break


def _check_storage_class(plan: Plan, cluster: Cluster) -> Iterator[Obstacle]:
    values = {value for claim, value in plan.classless_claims.items() if claim not in cluster.bound_claims}
    if values and not cluster.can_bind_classless_claims:
        yield Obstacle(
            "The cluster has no default StorageClass, so Rollbook cannot get a volume for its data. Set "
            f"{' and '.join(sorted(values))} to one of the classes that `kubectl get storageclasses` lists. "
            "If it lists none, see docs/guides/storage-class.md."
        )


def _find_temporary_records(plan: Plan, cluster: Cluster) -> Obstacle | None:
    """Stop the upgrade of a registry whose records are not yet on a volume or in etcd.

    The previous release can run a single registry that has neither a volume nor etcd. Only that release's
    chart can transfer the records of such a registry to a volume.
    """
    running = cluster.running
    if running is None:
        has_durable_store = plan.first_claim in cluster.bound_claims or cluster.etcd_members > 0
        if cluster.has_snapshot_secret and not has_durable_store:
            return Obstacle(
                "The registry's StatefulSet was deleted while it had no volume, so the new registry may "
                "start without its records. If the records are in etcd, if you have an export to import "
                "afterward, or if you do not need the records, delete this Secret and upgrade again:\n\n"
                f"  {plan.kubectl} delete secret {plan.name}-snapshot"
            )
    elif running.has_temporary_records:
        return Obstacle(
            "The running registry has neither a volume nor etcd, so this upgrade would lose its records. "
            "First add its volume with commit 10b323bfc, using both the chart and the images of that "
            "commit, as described in CHANGELOG.md. Then upgrade again."
        )
    elif running.find_secret("import") and not running.is_ready:
        return Obstacle(
            "The registry may still be importing its records, and this upgrade would cancel the import. "
            "Check its progress, and upgrade again once the registry is ready:\n\n"
            f"  {plan.kubectl} logs {plan.name}-registry-0 -c import"
        )
    return None


def _check_volume(plan: Plan, cluster: Cluster, running: Registry) -> Iterator[Obstacle]:
    """Explain how to add or remove the registry's volume, which Kubernetes cannot do in place."""
    wanted = plan.wanted
    if running.has_volume == wanted.has_volume:
        return

    change = "removes the registry's volume" if running.has_volume else "adds a volume to the registry"
    # Replicas without etcd store no records. The chart requires volumes for such replicas, so do not suggest
    # leaving their volumes disabled.
    has_store = running.has_volume or running.uses_etcd
    keep = {"registry.persistence.enabled": running.has_volume} if has_store else {}
    if wanted.has_volume and plan.first_claim in cluster.bound_claims:
        yield Obstacle(
            f"This upgrade {change}, but the claim {plan.first_claim} still exists, and its outdated records "
            f"would be used. Delete the old claims:\n\n  {plan.kubectl} delete pvc -l "
            f"app.kubernetes.io/instance={plan.release},app.kubernetes.io/component=registry",
            keep,
        )
    elif has_store and not (running.uses_etcd and wanted.configured_etcd):
        yield Obstacle(
            f"This upgrade {change} (registry.persistence.enabled) and also changes its store, so the new "
            "registry would start without its records. Make these changes in separate upgrades, and change "
            "the volume while the records are in etcd. See docs/guides/upgrading.md.",
            keep,
        )
    else:
        records = "The durable records are safe in etcd" if has_store else "The replicas store no records"
        yield Obstacle(
            f"This upgrade {change} (registry.persistence.enabled), which Kubernetes cannot do in place. "
            f"{records}. To make this change, first resolve any other problems in this list, because they "
            "cannot be checked afterward. Then delete the StatefulSet and upgrade again. Sidecars serve "
            "cached data while the registry is down.\n\n"
            f"  {plan.kubectl} delete statefulset {plan.name}-registry",
            keep,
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
        yield Obstacle(
            "The running registry does not have replication enabled, so new replicas would start without its "
            f"data. Scale up in two steps: {in_two_steps}"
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
    """Return the chart values that keep the bundled etcd, if this upgrade would remove it.

    No values are suggested for an external etcd. The Job cannot reconstruct all of its settings from the
    running release, and an incomplete set would not work.
    """
    if cluster.etcd_members and not plan.wanted.configured_etcd:
        return {"etcd.enabled": True, "etcd.replicas": cluster.etcd_members}
    return {}


def _check_leaving_etcd(plan: Plan, cluster: Cluster, running: Registry) -> Iterator[Obstacle]:
    if running.moves_back and not (running.is_rolled_out and running.is_ready):
        yield Obstacle(
            "The durable records have not been moved back to SQLite yet, so etcd is still needed. Check the "
            "progress of the move, and upgrade again once the registry is ready:\n\n"
            f"  {plan.kubectl} logs {plan.name}-registry-0 -c records"
        )
    if running.uses_etcd and running.has_volume:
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

"""A service under load that has an offline pod and a canary at 0%, and a database beside it."""

import json
from typing import NamedTuple

from scenes.callers import count_successes, failed_requests, start_traffic
from scenes.config_center import InstalledRegistry
from scenes.release import RELEASE_NAMESPACE, run_cli
from scenes.stage import wait_until

SERVICE = "held"


class HeldInstances(NamedTuple):
    namespace: str
    stable_ip: str
    callers: tuple[str, ...]


def hold_instances(stage, namespace):
    """Deploy three pods, leave only one of them in service, and start calling the service.

    `namespace` is the Rollbook namespace that the release's rules assign to the stage.
    """

    def run_in_namespace(*arguments):
        run_cli(stage.kubectl, *arguments, "-n", namespace)

    stage.wait_for_webhook()
    stage.orders(SERVICE, replicas=2, script="shop.py")
    canary = {"rollbook.io/service": SERVICE, "metadata.rollbook.io/version": "v2"}
    stage.orders("canary", replicas=1, script="shop.py", annotations=canary)
    for name in (SERVICE, "canary"):
        stage.wait_for_rollout(name)
    run_in_namespace("wait", SERVICE, "--healthy", "3")
    stable, offline = stage.pods(SERVICE)
    run_in_namespace("offline", SERVICE, offline["metadata"]["name"])
    run_in_namespace("split", SERVICE, "version=v2", "0%")
    run_in_namespace("register", "held-database", "127.0.0.1:5432")
    return HeldInstances(namespace, stable["status"]["podIP"], start_traffic(stage, service=SERVICE))


def read_held_records(stage):
    """Return the override, the split, and the database as the registry has stored them."""
    export = ("exec", "rollbook-registry-0", "-c", "registry", "--", "rollbook-records", "export")
    records = map(json.loads, stage.kubectl(*export, namespace=RELEASE_NAMESPACE).splitlines())
    found = [record for record in records if SERVICE in record["key"]]
    assert len(found) == 3, found
    return found


def assert_only_stable_pod_was_called(stage, held):
    """Wait until the callers no longer rely on their caches, and check every call since the start."""

    def is_settled():
        status, body = registry.request("GET", f"/services/{SERVICE}?namespace={held.namespace}")
        return status == 200 and json.loads(body)["settled"]

    registry = InstalledRegistry(stage.kubectl)
    registry.wait_until_ready()
    wait_until(is_settled, what="the initial sync is complete", every=1)
    for caller in held.callers:
        before = count_successes(stage, caller)
        wait_until(lambda c=caller, n=before: count_successes(stage, c) > n + 100, what="calls continue")
    assert failed_requests(stage, held.callers) == []
    assert {ip for caller in held.callers for line in stage.lines(caller) for ip in line["by"]} == {
        held.stable_ip
    }

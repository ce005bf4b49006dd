"""Tests an upgrade from the previous release's chart and images, with stored data and live traffic."""

from __future__ import annotations

import json

import pytest

from clusters import Helm
from clusters.tools import CommandError
from rollbook_registry.storage.generated_records import CLAIM_KEY
from scenes.callers import count_successes, failed_requests, start_traffic
from scenes.config_center import VALUES, config_center, md5, yaml_of_size
from scenes.release import PREVIOUS_RELEASE, RELEASE_NAMESPACE, upgrade
from scenes.stage import Stage, wait_until
from scenes.upgrades import (
    ALICE,
    ORDERS,
    STORED,
    build_revision,
    fetch_stored,
    image_tags,
    save_advised_values,
    store_data,
)

# The timeout includes building the previous release's images.
pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

SETTINGS = "--set=configs.enabled=true,registry.persistence.enabled=true,registry.nacos.auth=true"


@pytest.fixture(scope="module")
def previous_chart(cluster, images, tmp_path_factory):
    """The chart of the previous release, whose images are loaded into the node."""
    return build_revision(cluster, PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous-release"))


@pytest.fixture(params=[3, 4], ids="helm{}".format)
def helm(request, cluster):
    """Helm 3, which patches objects on the client side, and Helm 4, which uses server-side apply."""
    helm = Helm(cluster, "helm3" if request.param == 3 else "helm")
    assert helm("version", "--short").startswith(f"v{request.param}.")
    return helm


@pytest.fixture
def registry(previous_chart, cluster, kubectl, helm):
    tag = ("--set-string", f"image.tag={PREVIOUS_RELEASE}")
    with config_center(cluster, kubectl, helm, SETTINGS, *tag, chart=previous_chart) as registry:
        yield registry


def test_upgrade_from_previous_release_loses_no_data_or_requests(
    registry, helm, kubectl, namespace, tmp_path
):
    def release_tags():
        selector = "--selector=app.kubernetes.io/component!=setup"
        return image_tags(
            kubectl.json("get", "pods", selector, namespace=RELEASE_NAMESPACE)["items"], prefix=""
        )

    def export_records():
        """Omit the header, the record count, and the claim that the upgraded operator may add."""
        return [line for line in registry.records("export").splitlines()[1:-1] if CLAIM_KEY not in line]

    def as_alice(method, data_id, **more):
        """Call the Nacos API with the token that the previous release issued."""
        parameters = {"dataId": data_id, "group": "DEFAULT_GROUP", "accessToken": token, **more}
        return registry.nacos(method, "/cs/configs", **parameters)

    store_data(registry)
    token = json.loads(registry.nacos("POST", "/auth/login", **ALICE)[1])["accessToken"]
    stage = Stage(kubectl, namespace)
    stage.orders("orders", replicas=2, script="shop.py")
    stage.caller("watcher", "orders")
    stage.pod("reader", "orders.py", {"rollbook.io/configs": "orders.yaml,large.yaml"})
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("watcher", lambda seen: sum(seen.values()) == 2, "two healthy instances", 60)
    callers = start_traffic(stage)
    assert release_tags() == image_tags(stage.pods("orders")) == {PREVIOUS_RELEASE}
    instances, states_seen = stage.last("watcher"), len(stage.seen("watcher"))
    responses = {path: fetch_stored(registry, path) for path in (*STORED, "/persistent-instances")}
    roles = json.loads(fetch_stored(registry, "/roles"))["roles"]
    records = export_records()
    requests_before = {caller: count_successes(stage, caller) for caller in callers}

    with pytest.raises(CommandError) as rejection:
        upgrade(helm, *VALUES, SETTINGS)
    assert release_tags() == {PREVIOUS_RELEASE}
    upgrade(helm, *VALUES, SETTINGS, save_advised_values(rejection.value, tmp_path))
    registry.wait_until_ready()

    assert release_tags() == {"dev"}
    assert export_records() == records
    assert {path: fetch_stored(registry, path) for path in responses} == responses
    # Compare only the roles, because the new response also reports whether service permissions are enforced.
    assert json.loads(fetch_stored(registry, "/roles"))["roles"] == roles
    assert as_alice("GET", "orders.yaml") == (200, responses[ORDERS])
    assert as_alice("GET", "large.yaml")[0] == 403
    assert registry.nacos("POST", "/auth/login", **ALICE)[0] == 200
    assert registry.nacos("POST", "/auth/login", username="alice", password="wrong-password")[0] == 403

    # The previous release's sidecars receive changes from the new registry.
    contents = "pool: 40\n", yaml_of_size(150_000, 2)
    assert as_alice("POST", "orders.yaml", content=contents[0]) == (200, "true")
    registry.call("PUT", "/configs/large.yaml", contents[1])
    wait_until(
        lambda: stage.config_digests("reader", "orders.yaml", "large.yaml") == list(map(md5, contents)),
        what="the files contain the new content",
    )
    assert [
        state.instances for state in stage.seen("watcher")[states_seen:] if state.instances != instances
    ] == []

    # A rolling update replaces the application's sidecars, through the new webhook and operator.
    def old_pods_are_gone():
        return "deletionTimestamp" not in kubectl("get", "pods", "-o", "json", namespace=RELEASE_NAMESPACE)

    wait_until(old_pods_are_gone, what="the previous release's webhook has stopped")
    kubectl("rollout", "restart", "deployment/orders", namespace=namespace)
    stage.wait_for_rollout("orders")
    assert image_tags(stage.pods("orders")) == {"dev"}
    current = dict.fromkeys(stage.ips("orders"), True)
    stage.wait_for_instances("watcher", lambda seen: seen == current, "only the new pods", 60)
    assert failed_requests(stage, callers) == []
    assert all(count_successes(stage, caller) > before + 100 for caller, before in requests_before.items())

"""End-to-end tests of a canary at 0% while the registry is replaced by one that has lost its records."""

import json
import signal

import pytest
from tests.support.kubernetes.rollbook_processes import until

pytestmark = pytest.mark.slow

POLICIES = "servicepolicies"
STABLE, CANARY, ADDED = 8001, 8002, 8003
LONG_INITIAL_SYNC = ("--remove-after", "10m")
"""Outlasts the test, so that the end of the initial sync cannot explain any change."""


def put_policy(launcher, percent, generation=1, selector="version=v2"):
    spec = {"service": "orders", "balancing": {"split": [{"selector": selector, "percent": percent}]}}
    launcher.kube.custom.put(POLICIES, "orders", spec, generation=generation)


class PickingCaller:
    """Asks a sidecar to pick instances of ``orders``, as a calling application does."""

    def __init__(self, launcher, sidecar):
        self._http, self.sidecar = launcher.http, sidecar

    async def pick_ports(self):
        ports = set()
        for _ in range(100):
            async with self._http.get(
                f"http://127.0.0.1:{self.sidecar.port}/services/orders/pick"
            ) as response:
                ports.add((await response.json())["port"])
        return ports

    async def wait_for_picks(self, *ports):
        await until(self.pick_ports, lambda seen: seen == set(ports), f"picks of {ports}")


async def register(registry, port, version):
    metadata = {"version": version, "preserved.heart.beat.timeout": "600000"}
    metadata["preserved.ip.delete.timeout"] = "600000"
    instance = {"ip": "127.0.0.1", "port": port, "metadata": metadata}
    assert (await registry.request("POST", "/services/orders/instances", instance))[0] in {200, 201}


async def replace_registry(launcher, *flags):
    """Hold a canary at 0%, suspend the operator, and replace the registry with an empty one."""
    launcher.kube.custom.install("serviceregistrations", "externalinstances", POLICIES)
    put_policy(launcher, 0)
    old = await launcher.registry()
    operator = await launcher.operator(old)
    await register(old, STABLE, "v1")
    await register(old, CANARY, "v2")
    caller = PickingCaller(launcher, await launcher.in_process_sidecar(old))
    await caller.sidecar.lists("orders", {STABLE: True, CANARY: True})
    await caller.wait_for_picks(STABLE)

    operator.process.send_signal(signal.SIGSTOP)
    new = await launcher.replace_registry(old, *flags)
    # The added instance shows that the sidecar has received a list from the new registry.
    await register(new, ADDED, "v1")
    await caller.sidecar.lists("orders", {STABLE: True, CANARY: True, ADDED: True})
    return new, operator, caller


async def test_a_canary_stays_at_zero_until_its_policy_changes(launcher):
    registry, operator, caller = await replace_registry(launcher, *LONG_INITIAL_SYNC)
    assert await caller.pick_ports() == {STABLE, ADDED}

    operator.process.send_signal(signal.SIGCONT)
    await until(lambda: registry.get("/services/orders/settings"), lambda seen: seen[0] == 200, "the policy")
    assert await caller.pick_ports() == {STABLE, ADDED}

    put_policy(launcher, 100, generation=2)
    await caller.wait_for_picks(CANARY)
    put_policy(launcher, 0, generation=3)
    await caller.wait_for_picks(STABLE, ADDED)
    launcher.kube.custom.delete(POLICIES, "orders")
    await caller.wait_for_picks(STABLE, CANARY, ADDED)


@pytest.mark.thorough
async def test_a_policy_that_was_deleted_before_it_was_applied_again_is_not_retained(launcher):
    _, operator, caller = await replace_registry(launcher, *LONG_INITIAL_SYNC)
    launcher.kube.custom.delete(POLICIES, "orders")
    operator.process.send_signal(signal.SIGCONT)
    await caller.wait_for_picks(STABLE, CANARY, ADDED)


@pytest.mark.thorough
async def test_a_split_that_nobody_applies_again_expires_with_the_initial_sync(launcher):
    registry, _, caller = await replace_registry(launcher)
    await register(registry, CANARY, "v2")
    await registry.wait_for_log_event("settled")
    await caller.wait_for_picks(CANARY, ADDED)


async def test_saved_splits_protect_nacos_callers_and_new_sidecars_without_an_operator(launcher, tmp_path):
    kube, mounted = launcher.kube, tmp_path / "splits.json"
    path = "/api/v1/namespaces/rollbook/configmaps/splits"

    async def read_map():
        return kube.objects[path].get("data", {}).get("splits.json", "")

    kube.objects[path] = {"metadata": {"name": "splits"}}
    kube.failures["PATCH", path] = [500]
    kube.custom.install("serviceregistrations", "externalinstances", POLICIES)
    put_policy(launcher, 100)
    old = await launcher.registry()
    operator = await launcher.in_process_operator(old, "--saved-splits-map=splits")
    await until(read_map, lambda seen: "version=v2" in seen, "the saved split")
    await old.end()
    put_policy(launcher, 0, generation=2)
    await until(read_map, lambda seen: '"percent":0' in seen, "the change during the outage")
    await operator.end()

    mounted.write_text(await read_map())
    new = await launcher.replace_registry(old, f"--saved-splits-file={mounted}", *LONG_INITIAL_SYNC)
    await register(new, CANARY, "v2")
    await register(new, STABLE, "v1")
    _, listed = await new.get("/nacos/v1/ns/instance/list?serviceName=orders")
    assert [host["port"] for host in json.loads(listed)["hosts"]] == [STABLE]
    caller = PickingCaller(launcher, await launcher.in_process_sidecar(new))
    await caller.sidecar.lists("orders", {STABLE: True, CANARY: True})
    assert await caller.pick_ports() == {STABLE}

    # The saved copy is now the only valid spec.
    put_policy(launcher, 0, generation=3, selector="version in (v2")
    await launcher.in_process_operator(new, "--saved-splits-map=splits")
    await until(lambda: new.get("/services/orders/settings"), lambda seen: seen[0] == 200, "the policy")
    assert await caller.pick_ports() == {STABLE}
    kube.custom.delete(POLICIES, "orders")
    await until(read_map, lambda seen: seen == "[]", "the removal of the split")
    await caller.wait_for_picks(STABLE, CANARY)


async def test_a_policy_reports_an_unsaved_split_and_an_unread_copy_is_not_overwritten(launcher):
    kube, path = launcher.kube, "/api/v1/namespaces/rollbook/configmaps/splits"

    async def read_reasons():
        return [
            c["reason"]
            for c in kube.custom.objects[POLICIES]["orders"].get("status", {}).get("conditions", [])
        ]

    kube.objects[path] = {"metadata": {"name": "splits"}, "data": {"splits.json": "damaged"}}
    kube.failures["GET", path] = [403] * 1000
    kube.custom.install("serviceregistrations", "externalinstances", POLICIES)
    put_policy(launcher, 0)
    await launcher.in_process_operator(await launcher.registry(), "--saved-splits-map=splits")
    await until(read_reasons, lambda seen: seen == ["SplitNotSaved"], "the warning")
    assert kube.objects[path]["data"]["splits.json"] == "damaged"
    kube.failures.clear()
    await until(read_reasons, lambda seen: seen == ["Applied"], "the recovery")
    assert "version=v2" in kube.objects[path]["data"]["splits.json"]

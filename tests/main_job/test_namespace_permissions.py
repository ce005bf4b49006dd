"""What a registry that authenticates pods reveals about other Rollbook namespaces."""

import contextlib
import json

import pytest
from tests.support.nacos.relay_scene import Scene

from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleRecord

pytestmark = pytest.mark.slow


@pytest.fixture
async def scene(launcher, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Scene(launcher, stack, tmp_path)


@pytest.mark.parametrize("is_restricted", [False, True])
async def test_an_error_names_another_namespace_only_if_the_pod_can_see_the_service(scene, is_restricted):
    await scene.start(variables={"NAMESPACE": "shop"})
    scene.registry.core.complete_initial_sync()
    instance = json.dumps({"ip": "127.0.0.9", "port": 1})
    await scene.as_operator("POST", "/services/ledger/instances?namespace=bank", instance)
    if is_restricted:
        grant = Grant(access="read", namespace=".", services=True)
        role = RoleRecord(kubernetes_namespaces=("*",), grants=(grant,))
        root = make_user_identity("root", admin=True)
        await scene.registry.server.roles.update_role("pods", lambda _: role, by=root)
    for path in ("/services/ledger/pick", "/proxy/ledger/"):
        async with scene.launcher.http.get(f"http://127.0.0.1:{scene.sidecar.port}{path}") as response:
            problem = await response.json(content_type=None)
        assert problem["code"] == "no_instance"
        if is_restricted:
            assert "bank" not in problem["detail"]
        else:
            assert problem["detail"].endswith(f"/namespaces/bank{path}")


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ((), ["allowed", "same_name", "denied"]),
        (("*=./*",), ["same_name", "same_name", "denied"]),
        (("shop=public/*", "shop=Dev_1/*"), ["allowed", "denied", "allowed"]),
        (("*=./*", "*=*/*"), ["allowed"] * 3),
    ],
)
async def test_the_registry_reports_which_pods_can_use_a_namespace(scene, rules, expected):
    await scene.start(kubernetes_namespaces=rules)
    paths = [f"/namespaces/{name}/pod-access" for name in ("public", "shop", "Dev_1")]
    assert [(await scene.as_operator("GET", path))["pods"] for path in paths] == expected

"""Reads the cluster, runs the checks, and prepares the release if they pass."""

import base64
import datetime as dt
import secrets
from http import HTTPStatus
from typing import Any, Final

from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError
from rollbook_common.kubernetes.namespace_users import NamespaceUser, list_namespace_users
from rollbook_operator.core.certificates import issue_certificate
from rollbook_operator.setup.core.release import Cluster, Obstacle, Plan, Registry, read_other_values
from rollbook_operator.setup.core.report import describe_obstacles, find_obstacles

CERTIFICATE_LIFETIME: Final = dt.timedelta(days=11 * 365)
"""Long enough that the warnings about its expiry begin only after ten years."""

PASSWORD_BYTES: Final = 16

_DEFAULT_CLASS_ANNOTATIONS: Final = (
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
)


class SetupJob:
    def __init__(self, kube: KubeApi, plan: Plan) -> None:
        self._kube = kube
        self._plan = plan
        self._core = f"/api/v1/namespaces/{plan.namespace}"
        self._stateful_sets = f"/apis/apps/v1/namespaces/{plan.namespace}/statefulsets"

    async def prepare_release(self) -> str:
        """Return why the release must not be applied, or an empty string once it has been prepared.

        Helm records a rejected upgrade as a failed revision, and a later `helm rollback` without a number
        would apply it. The Job therefore also runs before a rollback. It never blocks the way back to a
        revision that has worked.
        """
        plan = self._plan
        status = await self._read_rollback_target()
        if status not in {"deployed", "superseded"}:
            cluster = await self._read_cluster()
            if obstacles := find_obstacles(plan, cluster):
                if status == "failed":
                    text = "This rollback targets a revision that failed. Choose another from `helm history`."
                    obstacles = [Obstacle(text)]
                return describe_obstacles(obstacles)
        await self._generate_secrets()
        return ""

    async def _read_rollback_target(self) -> str:
        """Return the status of the revision that Helm is rolling back to, or an empty string if it is not."""
        selector = f"owner=helm,name={self._plan.release},status=pending-rollback"
        if not (await self._kube.get(f"{self._core}/secrets", labelSelector=selector))["items"]:
            return ""
        record = await self._find(f"{self._core}/secrets/{self._plan.helm_record}")
        return str(record["metadata"]["labels"]["status"]) if record else ""

    async def _read_cluster(self) -> Cluster:
        plan = self._plan
        registry = await self._find(f"{self._stateful_sets}/{plan.name}-registry")
        running = Registry(registry) if registry else None
        etcd = await self._find(f"{self._stateful_sets}/{plan.name}-etcd")
        policies = f"/apis/networking.k8s.io/v1/namespaces/{plan.namespace}/networkpolicies"
        keys = b""
        if running and (source := running.find_secret("encryption-keys")):
            keys = await self._read_secret(source["secretName"], source["items"][0]["key"])
        claims = (await self._kube.get(f"{self._core}/persistentvolumeclaims"))["items"]
        users: set[NamespaceUser] = set()
        if running and running.namespace_rules != plan.wanted.namespace_rules:
            users = await list_namespace_users(self._kube, running.namespace_rules)
        deployments = f"/apis/apps/v1/namespaces/{plan.namespace}/deployments/{plan.name}"
        return Cluster(
            namespace_users=users,
            running=running,
            etcd_members=etcd["spec"]["replicas"] if etcd else 0,
            has_snapshot_secret=bool(await self._find(f"{self._core}/secrets/{plan.name}-snapshot")),
            has_network_policy=bool(await self._find(f"{policies}/{plan.name}-registry")),
            other_values=read_other_values(
                await self._find(f"{self._core}/services/{plan.name}"),
                await self._find(f"{deployments}-operator"),
                await self._find(f"{deployments}-webhook"),
            ),
            encryption_keys=keys,
            bound_claims=frozenset(
                each["metadata"]["name"] for each in claims if each["spec"].get("volumeName")
            ),
            can_bind_classless_claims=await self._can_bind_classless_claims(),
        )

    async def _can_bind_classless_claims(self) -> bool:
        for storage_class in (await self._kube.get("/apis/storage.k8s.io/v1/storageclasses"))["items"]:
            annotations = storage_class["metadata"].get("annotations", {})
            if any(annotations.get(name) == "true" for name in _DEFAULT_CLASS_ANNOTATIONS):
                return True
        # An administrator may have created the volumes by hand.
        async for page in self._kube.list_pages("/api/v1/persistentvolumes"):
            for volume in page["items"]:
                if volume["status"].get("phase") == "Available" and not volume["spec"].get(
                    "storageClassName"
                ):
                    return True
        return False

    async def _generate_secrets(self) -> None:
        plan = self._plan
        if plan.tls_secret:
            service = f"{plan.name}.{plan.namespace}"
            names = [plan.name, service, f"{service}.svc", f"{service}.svc.cluster.local", "localhost"]
            now = dt.datetime.now(dt.UTC)
            bundle = issue_certificate("rollbook-registry", names, now=now, lifetime=CERTIFICATE_LIFETIME)
            await self._create_secret(plan.tls_secret, bundle.to_secret())
        if plan.admin_secret:
            password = secrets.token_hex(PASSWORD_BYTES).encode()
            await self._create_secret(
                plan.admin_secret, {plan.admin_key: base64.b64encode(password).decode()}
            )

    async def _create_secret(self, name: str, data: dict[str, str]) -> None:
        """Create a Secret unless it exists. It has no owner, so it outlives the release."""
        body = {
            "metadata": {"name": name, "labels": self._plan.labels},
            "data": {key: value for key, value in data.items() if value},
        }
        try:
            await self._kube.request("POST", f"{self._core}/secrets", body=body)
        except KubeError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise

    async def _read_secret(self, name: str, key: str) -> bytes:
        secret = await self._find(f"{self._core}/secrets/{name}")
        return base64.b64decode(secret.get("data", {}).get(key, ""))

    async def _find(self, path: str) -> dict[str, Any]:
        """Return an object, or an empty mapping if it does not exist."""
        try:
            return dict(await self._kube.get(path))
        except KubeError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return {}

"""Reads the cluster, runs the checks, and prepares the release if they pass."""

import asyncio
import base64
import datetime as dt
import secrets
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

from rollbook_common.kubernetes.kubernetes_api import MERGE_PATCH, KubeApi, KubeError
from rollbook_common.kubernetes.namespace_users import NamespaceUser, list_namespace_users
from rollbook_operator.core.certificates import CertificateBundle, issue_certificate
from rollbook_operator.setup.core.empty_volumes import find_replaced_claims, find_replaced_stateful_sets
from rollbook_operator.setup.core.release import Cluster, Plan, StatefulSet, Values
from rollbook_operator.setup.core.report import describe_obstacles, find_obstacles

CERTIFICATE_LIFETIME: Final = dt.timedelta(days=11 * 365)
"""Long enough that the warnings about its expiry begin only after ten years."""

PASSWORD_BYTES: Final = 16
DELETION_POLL_INTERVAL: Final = 0.5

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
        """Return why the release must not be applied, or an empty string once it has been prepared."""
        cluster = await self._read_cluster()
        if obstacles := find_obstacles(self._plan, cluster):
            return describe_obstacles(obstacles)
        await self._generate_secrets()
        if not self._plan.is_rollback:
            await self._delete_empty_volumes(cluster)
        return ""

    async def _read_cluster(self) -> Cluster:
        plan = self._plan
        found = {
            component: await self._find(f"{self._stateful_sets}/{plan.name}-{component}")
            for component in ("registry", "etcd")
        }
        recorded = Values.read_record(found["registry"])
        keys = b""
        users: set[NamespaceUser] = set()
        if recorded and recorded.keys_secret:
            secret = await self._find(f"{self._core}/secrets/{recorded.keys_secret}")
            keys = base64.b64decode(secret.get("data", {}).get(recorded.keys_key, ""))
        if recorded and not plan.is_rollback and recorded.namespace_rules != plan.values.namespace_rules:
            users = await list_namespace_users(self._kube, recorded.namespace_rules)
        claims = (await self._kube.get(f"{self._core}/persistentvolumeclaims"))["items"]
        default_classes = await self._list_default_classes()
        return Cluster(
            recorded=recorded,
            stateful_sets={component: StatefulSet(each) for component, each in found.items() if each},
            claims={each["metadata"]["name"]: each for each in claims},
            has_snapshot_secret=bool(await self._find(f"{self._core}/secrets/{plan.name}-snapshot")),
            encryption_keys=keys,
            default_classes=default_classes,
            has_classless_volume=not default_classes and await self._has_classless_volume(),
            namespace_users=users,
        )

    async def _list_default_classes(self) -> list[str]:
        classes = (await self._kube.get("/apis/storage.k8s.io/v1/storageclasses"))["items"]
        return [
            each["metadata"]["name"]
            for each in classes
            if "true" in map(each["metadata"].get("annotations", {}).get, _DEFAULT_CLASS_ANNOTATIONS)
        ]

    async def _has_classless_volume(self) -> bool:
        async for page in self._kube.list_pages("/api/v1/persistentvolumes"):
            for volume in page["items"]:
                if volume["status"].get("phase") == "Available" and not volume["spec"].get(
                    "storageClassName"
                ):
                    return True
        return False

    async def _delete_empty_volumes(self, cluster: Cluster) -> None:
        """Delete the objects that the release must create again. See `empty_volumes`."""
        for component in find_replaced_stateful_sets(self._plan, cluster):
            await self._kube.request("DELETE", f"{self._stateful_sets}/{self._plan.name}-{component}")
        for claim in find_replaced_claims(self._plan, cluster):
            await self._delete_claim(claim["metadata"])

    async def _delete_claim(self, metadata: Mapping[str, Any]) -> None:
        path = f"{self._core}/persistentvolumeclaims/{metadata['name']}"
        # If the claim has been bound in the meantime, this request fails and the Job starts over.
        options = {"preconditions": {"resourceVersion": metadata["resourceVersion"]}}
        await self._kube.request("DELETE", path, body=options)
        # Helm would patch a claim that is still terminating, instead of creating a new one.
        while (await self._find(path)).get("metadata", {}).get("uid") == metadata["uid"]:  # noqa: ASYNC110
            await asyncio.sleep(DELETION_POLL_INTERVAL)

    async def _generate_certificate(self) -> None:
        """Create the certificate, or issue it again if it lacks one of the extra names."""
        plan, path = self._plan, f"{self._core}/secrets/{self._plan.tls_secret}"
        secret = await self._find(path)
        current = CertificateBundle.from_secret(secret.get("data", {}))
        if secret and (plan.is_rollback or not current or current.has_names(plan.tls_names)):
            return
        service = f"{plan.name}.{plan.namespace}"
        names = [plan.name, service, f"{service}.svc", f"{service}.svc.cluster.local", "localhost"]
        bundle = issue_certificate(
            "rollbook-registry",
            [*names, *plan.tls_names],
            now=dt.datetime.now(dt.UTC),
            lifetime=CERTIFICATE_LIFETIME,
            previous=current,
        )
        data = {key: value for key, value in bundle.to_secret().items() if value}
        if secret:
            await self._kube.request("PATCH", path, body={"data": data}, content_type=MERGE_PATCH)
        else:
            await self._create_secret(plan.tls_secret, data)

    async def _generate_secrets(self) -> None:
        plan = self._plan
        if plan.tls_secret:
            await self._generate_certificate()
        if plan.admin_secret:
            password = secrets.token_hex(PASSWORD_BYTES).encode()
            await self._create_secret(
                plan.admin_secret, {plan.admin_key: base64.b64encode(password).decode()}
            )

    async def _create_secret(self, name: str, data: dict[str, str]) -> None:
        """Create a Secret unless it exists. It has no owner, so it outlives the release."""
        body = {"metadata": {"name": name, "labels": self._plan.labels}, "data": data}
        try:
            await self._kube.request("POST", f"{self._core}/secrets", body=body)
        except KubeError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise

    async def _find(self, path: str) -> dict[str, Any]:
        """Return an object, or an empty mapping if it does not exist."""
        return await self._kube.find(path) or {}

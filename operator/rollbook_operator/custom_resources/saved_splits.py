"""Maintains the ConfigMap from which a registry that has lost its data reads the traffic splits."""

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import RESOURCE_METADATA_KEY, ServiceSettings
from rollbook_common.kubernetes.kubernetes_api import MERGE_PATCH, KubeApi
from rollbook_common.kubernetes.saved_splits import SPLITS_KEY, decode_splits, encode_splits
from rollbook_operator import retry
from rollbook_operator.core.resource_kinds import ResourceName
from rollbook_operator.custom_resources.record_sync import RecordReconciler

log = structlog.get_logger("rollbook.operator")


class SavedSplits:
    """Saves the splits of the accepted ServicePolicies, or does nothing if no ConfigMap is configured.

    The ConfigMap is never written before it has been read, because it may hold the last valid spec of a
    policy that has a typo.
    """

    def __init__(self, kube: KubeApi, name: ResourceName | None, reconciler: RecordReconciler) -> None:
        self._kube = kube
        self._name = name
        self._path = f"/api/v1/namespaces/{name.namespace}/configmaps/{name.name}" if name else ""
        self._reconciler = reconciler
        self._is_loaded = False
        self._accepted: dict[ServiceKey, ServiceSettings] | None = None
        self._written = ""
        self.error = ""

    def mark_stale(self) -> None:
        self._written = ""

    async def load_once(self) -> None:
        if self._is_loaded or not self._path:
            return
        try:
            data = (await self._kube.get(self._path)).get("data") or {}
        except retry.API_ERRORS as error:
            self._report_error("splits_not_loaded", error)
            return
        self._is_loaded, self.error = True, ""
        try:
            self._reconciler.policies.remember_records(decode_splits(data.get(SPLITS_KEY, "[]").encode()))
        except (msgspec.DecodeError, Problem) as error:
            log.warning("splits_not_loaded", config_map=str(self._name), error=str(error))

    async def save(self) -> None:
        policies = self._select_policies()
        if not self._is_loaded or policies is None:
            return
        splits = encode_splits(policies)
        if splits == self._written:
            return
        self.mark_stale()  # A request that times out may still be applied.
        try:
            body = {"data": {SPLITS_KEY: splits}}
            await self._kube.request("PATCH", self._path, body=body, content_type=MERGE_PATCH)
        except retry.API_ERRORS as error:
            self._report_error("splits_not_saved", error)
        else:
            self._written, self.error = splits, ""

    def _select_policies(self) -> dict[ServiceKey, ServiceSettings] | None:
        policies = self._reconciler.policies
        if self._reconciler.last_error is None:
            self._accepted = dict(policies.records)
            return self._accepted
        if self._accepted is None:
            return None
        # During a registry outage, save edits and deletions of policies that were already accepted.
        # Do not save new policies yet, because the registry might reject them as forbidden.
        owners = {key: s.metadata.get(RESOURCE_METADATA_KEY) for key, s in self._accepted.items()}
        return {
            key: s
            for key, s in policies.claims.desired.items()
            if s.metadata[RESOURCE_METADATA_KEY] == owners.get(key)
        }

    def _report_error(self, event: str, error: BaseException) -> None:
        reason = str(error) or repr(error)
        log.warning(event, config_map=str(self._name), error=reason)
        self.error = (
            f"cannot access the ConfigMap {self._name}: {reason}; if it was deleted, run `helm upgrade`"
        )

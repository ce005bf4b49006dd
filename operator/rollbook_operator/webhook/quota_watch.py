"""Caches the LimitRanges and ResourceQuotas of all Kubernetes namespaces.

Admission reviews never wait for this cache. Until it is populated, the webhook infers what a namespace
requires from the pod's own containers.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import structlog

from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator import retry
from rollbook_operator.kube_clients.object_watch import ObjectWatch, strip_metadata
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies

log = structlog.get_logger("rollbook.webhook")


class NamespacePolicies:
    def __init__(self, kube: KubeApi) -> None:
        self._watches = [_PolicyWatch(kube, kind) for kind in ("limitranges", "resourcequotas")]

    def get_policies(self, namespace: str) -> ResourcePolicies:
        limit_ranges, quotas = (tuple(watch.policies.get(namespace, {}).values()) for watch in self._watches)
        return ResourcePolicies(
            limit_ranges=limit_ranges, quotas=quotas, is_complete=all(w.is_listed for w in self._watches)
        )

    async def follow_policies(self) -> None:
        async with asyncio.TaskGroup() as group:
            for watch in self._watches:
                group.create_task(watch.follow_changes())


class _PolicyWatch(ObjectWatch):
    is_listed = False
    _last_error = ""

    def __init__(self, kube: KubeApi, kind: str) -> None:
        super().__init__(kube, f"/api/v1/{kind}", relist=True)
        self._kind = kind
        self.policies: dict[str, dict[str, Any]] = {}
        """Policy objects, keyed by namespace and then by name."""
        self._listed: defaultdict[str, dict[str, Any]] = defaultdict(dict)

    def handle_page(self, items: Iterable[dict[str, Any]]) -> None:
        for item in items:
            self._listed[item["metadata"]["namespace"]][item["metadata"]["name"]] = strip_metadata(item)

    def handle_list_end(self) -> None:
        self.policies, self._listed = self._listed, defaultdict(dict)
        self.is_listed, self._last_error = True, ""

    def handle_event(self, change: str, item: dict[str, Any]) -> None:
        policies = self.policies.setdefault(item["metadata"]["namespace"], {})
        if change == "DELETED":
            policies.pop(item["metadata"]["name"], None)
        else:
            policies[item["metadata"]["name"]] = strip_metadata(item)

    async def handle_error(self, error: Exception, failures: int) -> None:
        self._listed.clear()
        text = str(error) or repr(error)
        if text != self._last_error:  # log only once, because a missing permission may be permanent
            log.warning("policies_not_read", kind=self._kind, error=text)
        self._last_error = text
        await retry.wait_before_retry(failures)

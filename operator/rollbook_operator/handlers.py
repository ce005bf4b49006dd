"""The operator's kopf handlers, for managed pods and for Rollbook's custom resources.

The handlers only pass events to the controllers, which kopf provides as the ``memo``. The controllers are
level-triggered, so they need none of the kopf features that write to the cluster: finalizers, peering,
Events, and state stored in annotations. ``kopf_runtime`` runs kopf while this process is the leader.
"""

import dataclasses
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import kopf

from rollbook_common.kubernetes import kubernetes_api
from rollbook_operator import retry
from rollbook_operator.core.resource_kinds import API_GROUP, API_VERSION, ResourceKind
from rollbook_operator.custom_resources.tracker import ResourceTracker
from rollbook_operator.kopf_runtime.runner import KopfRunner
from rollbook_operator.pods.controller import PodController
from rollbook_operator.pods.pod_and_node_reader import MANAGED_SELECTOR

CRD_SELECTOR: Final = "app.kubernetes.io/part-of=rollbook"
"""Limits kopf's CRD watch to Rollbook's own CRDs, because those of other projects can be very large."""


@dataclasses.dataclass
class OperatorMemo:
    runner: KopfRunner
    pods: PodController
    resources: Mapping[ResourceKind, ResourceTracker]
    on_pod_metadata: Callable[[Mapping[str, Any]], None] = lambda _: None


@kopf.on.startup()
async def configure(settings: kopf.OperatorSettings, **_: Any) -> None:
    watching = settings.watching
    watching.label_selectors["", "v1", "pods"] = MANAGED_SELECTOR
    watching.label_selectors["apiextensions.k8s.io", "customresourcedefinitions"] = CRD_SELECTOR
    watching.chunk_size = kubernetes_api.LIST_PAGE_SIZE
    watching.server_timeout = kubernetes_api.WATCH_TIMEOUT
    watching.inactivity_timeout = kubernetes_api.WATCH_READ_TIMEOUT
    settings.networking.request_timeout = kubernetes_api.REQUEST_TIMEOUT
    settings.networking.error_backoffs = EndlessDelays()
    # An idle worker retains its object's latest event. With the default of 5 seconds, all pods would be in
    # memory at once after a restart, even though they are listed in pages.
    settings.queueing.idle_timeout = 0.05
    settings.posting.enabled = False
    settings.persistence.diffbase_storage = NoDiffStorage()
    # Otherwise, kopf would remove its default finalizer from objects, even if another operator had added it.
    settings.persistence.finalizer = ""


@kopf.on.login()
async def login(memo: OperatorMemo, **_: Any) -> kopf.AiohttpSession:
    return await memo.runner.open_session()


@kopf.on.event("", "v1", "pods")
async def on_pod_event(event: kopf.RawEvent, memo: OperatorMemo, **_: Any) -> None:
    if event["type"] == "DELETED":
        memo.pods.observe_pod_deletion(event["object"])
    else:
        memo.on_pod_metadata(event["object"]["metadata"])
        memo.pods.observe_pod(event["object"])


@kopf.on.event(API_GROUP, API_VERSION, "serviceregistrations")
@kopf.on.event(API_GROUP, API_VERSION, "externalinstances")
@kopf.on.event(API_GROUP, API_VERSION, "servicepolicies")
async def on_resource_event(
    event: kopf.RawEvent, resource: kopf.Resource, memo: OperatorMemo, **_: Any
) -> None:
    tracker = memo.resources[ResourceKind(resource.plural)]
    tracker.handle_event(event["object"], is_deleted=event["type"] == "DELETED")


class EndlessDelays:
    """An infinite sequence of retry delays. kopf stops watching if the sequence runs out."""

    def __iter__(self) -> Iterator[float]:
        return map(retry.retry_delay, itertools.count())


class NoDiffStorage(kopf.DiffBaseStorage):
    """A diff storage that stores nothing, because the operator handles only raw events.

    kopf's default storage copies each pod twice, which accounts for more than half the cost of an event. It
    also skips pods that carry annotations from other operators that it cannot parse.
    """

    def build(self, **_: object) -> kopf.BodyEssence:
        return kopf.BodyEssence()

    def fetch(self, **_: object) -> None: ...

    def store(self, **_: object) -> None: ...

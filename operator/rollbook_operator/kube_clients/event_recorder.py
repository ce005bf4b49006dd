"""Records Kubernetes Events on pods and other objects.

Events are queued and posted in the background, so a slow API server never delays a controller. Delivery is
best effort: an Event is dropped if the queue is full or if posting it fails repeatedly.
"""

import asyncio
import datetime as dt
import logging
import secrets
from collections import OrderedDict
from typing import Any, Final, NamedTuple

import structlog

from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator import retry

log = structlog.get_logger("rollbook.operator")

REPORTING_CONTROLLER: Final = "rollbook.io/operator"
BAD_ANNOTATION: Final = "BadAnnotation"
BAD_REGISTRATION: Final = "BadRegistration"
REGISTRATION_REFUSED: Final = "RegistrationRefused"
NO_HEARTBEAT: Final = "NoHeartbeat"

MAX_NOTE_BYTES: Final = 1024  # limit enforced by the Events API
MAX_REMEMBERED_WARNINGS: Final = 10_000
MAX_QUEUED_EVENTS: Final = 1000
MAX_POST_ATTEMPTS: Final = 5


class ObjectReference(NamedTuple):
    apiVersion: str  # noqa: N815  # serialized under this name
    kind: str
    namespace: str
    name: str
    uid: str


class EventRecorder:
    def __init__(self, kube: KubeApi, *, instance: str) -> None:
        self._kube = kube
        self._instance = instance
        self._recorded_warnings: OrderedDict[int, None] = OrderedDict()
        self._queue: asyncio.Queue[dict[str, Any]] = asyncio.Queue(MAX_QUEUED_EVENTS)

    def record_pod_warning(
        self, *, namespace: str, name: str, uid: str, reason: str, note: str, repetition: int = 0
    ) -> bool:
        """Record a Warning Event, unless the same message was already recorded for this pod.

        Return whether the Event is new. To record a message again, pass a different ``repetition``.
        """
        key = hash((uid, note, repetition))  # store a hash, because a note can quote long annotations
        if key in self._recorded_warnings:
            self._recorded_warnings.move_to_end(key)
            return False
        self._recorded_warnings[key] = None
        if len(self._recorded_warnings) > MAX_REMEMBERED_WARNINGS:
            self._recorded_warnings.popitem(last=False)
        log.warning("pod_warned", pod=f"{namespace}/{name}", uid=uid, reason=reason, note=note)
        self._queue_event(
            ObjectReference("v1", "Pod", namespace, name, uid), reason=reason, note=note, is_warning=True
        )
        return True

    def record_event(self, regarding: ObjectReference, *, reason: str, note: str, is_warning: bool) -> None:
        log.log(
            logging.WARNING if is_warning else logging.INFO,
            "resource_event",
            kind=regarding.kind,
            name=f"{regarding.namespace}/{regarding.name}",
            reason=reason,
            note=note,
        )
        self._queue_event(regarding, reason=reason, note=note, is_warning=is_warning)

    def _queue_event(self, regarding: ObjectReference, *, reason: str, note: str, is_warning: bool) -> None:
        event = make_kubernetes_event(
            regarding,
            reason=reason,
            note=note,
            is_warning=is_warning,
            instance=self._instance,
            now=dt.datetime.now(dt.UTC),
            suffix=secrets.token_hex(8),
        )
        try:
            self._queue.put_nowait(event)
        except asyncio.QueueFull:
            log.warning("event_dropped", regarding=f"{regarding.namespace}/{regarding.name}")

    async def post_queued_events(self) -> None:
        while True:
            await self._post_event(await self._queue.get())
            self._queue.task_done()

    async def _post_event(self, event: dict[str, Any]) -> None:
        path = f"/apis/events.k8s.io/v1/namespaces/{event['metadata']['namespace']}/events"
        for attempt in range(MAX_POST_ATTEMPTS):
            try:
                await self._kube.request("POST", path, body=event)
            except retry.API_ERRORS as error:
                if _is_namespace_gone(error, event["metadata"]["namespace"]):
                    return
                last_error = error
                await retry.wait_before_retry(attempt)
            else:
                return
        log.warning("event_not_posted", regarding=event["regarding"]["name"], error=str(last_error))


def _is_namespace_gone(error: Exception, namespace: str) -> bool:
    """Return whether the namespace is being deleted. Retrying would only delay the other Events."""
    text = str(error)
    return "because it is being terminated" in text or f'namespaces "{namespace}" not found' in text


def make_event_name(object_name: str, suffix: str) -> str:
    """Build a valid Event name, in which every dot-separated part ends with a letter or digit."""
    return f"{object_name[:200].rstrip('-.')}.{suffix}"


def make_kubernetes_event(
    regarding: ObjectReference,
    *,
    reason: str,
    note: str,
    is_warning: bool,
    instance: str,
    now: dt.datetime,
    suffix: str,
) -> dict[str, Any]:
    text = note.encode()
    if len(text) > MAX_NOTE_BYTES:
        note = text[: MAX_NOTE_BYTES - len("…".encode())].decode(errors="ignore") + "…"
    return {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": make_event_name(regarding.name, suffix), "namespace": regarding.namespace},
        "eventTime": now.astimezone(dt.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "reportingController": REPORTING_CONTROLLER,
        "reportingInstance": instance[:128],
        "action": "Register",
        "reason": reason,
        "type": "Warning" if is_warning else "Normal",
        "note": note,
        "regarding": regarding._asdict(),
    }

"""Leader election based on a Kubernetes Lease.

A standby operator takes over when the Lease is released, or when it has not changed for its full duration.
The standby measures that time on its own clock, so clock skew between nodes does not matter.

The Lease's transition count is the leader's epoch, which acts as a fencing token: the registry accepts only
the highest epoch that it has seen. A deposed leader therefore cannot do any harm, and a leader that loses
contact with the API server can safely keep running.

The leader election in the ``kubernetes`` package is unsuitable because it has no epoch, never releases the
Lease, and stops a leader that cannot renew it.
"""

import asyncio
import datetime as dt
import time
from collections.abc import Callable, Coroutine, Mapping
from http import HTTPStatus
from typing import Any, Final

import structlog

from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError
from rollbook_operator import retry
from rollbook_operator.kube_clients.event_recorder import ObjectReference

log = structlog.get_logger("rollbook.operator")

DEFAULT_LEASE_NAME: Final = "rollbook-operator"
LEASE_POLL_INTERVAL: Final = 1.0
RENEWALS_PER_DURATION: Final = 5

ENTRIES_ANNOTATION: Final = "rollbook.io/entries"
"""Lease annotation that tells the next leader how many instances the current leader has registered."""

CLAIM_ANNOTATION: Final = "rollbook.io/cluster"
"""Lease annotation that names the claim on the registry that this cluster may replace (cluster_claim.py)."""

NO_CLAIM: Final = "none"
"""Represents a registry without a claim. It is the default for a Lease without the annotation."""


class OperatorSuperseded(Exception):  # noqa: N818  # describes an outcome rather than a fault
    """This operator has stopped because another one became the leader."""


class LeadershipLostError(Exception):
    """The Lease is no longer held by this operator."""


class LeaderElector:
    """Acquires, renews, and releases the Lease.

    Attributes:
        epoch: This operator's epoch, or 0 until it has acquired the Lease.
    """

    def __init__(
        self,
        kube: KubeApi,
        *,
        namespace: str,
        name: str,
        holder: str,
        duration: float,
        now: Callable[[], dt.datetime] = lambda: dt.datetime.now(dt.UTC),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._kube = kube
        self._namespace = namespace
        self._name = name
        self._path = f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"
        self._holder = holder
        self._duration = duration
        self._now = now
        self._clock = clock
        self._lease: dict[str, Any] = {}
        self._unsaved_claim: str | None = None
        self.epoch = 0
        self.previous_entries = 0

    @property
    def reference(self) -> ObjectReference:
        uid = self._lease["metadata"].get("uid", "")
        return ObjectReference("coordination.k8s.io/v1", "Lease", self._namespace, self._name, uid)

    @property
    def replaceable_claim(self) -> str:
        """The value of ``CLAIM_ANNOTATION``. A new value is saved when the Lease is next renewed."""
        if self._unsaved_claim is not None:
            return self._unsaved_claim
        return str((self._lease["metadata"].get("annotations") or {}).get(CLAIM_ANNOTATION, NO_CLAIM))

    @replaceable_claim.setter
    def replaceable_claim(self, cluster_id: str) -> None:
        self._unsaved_claim = cluster_id

    async def acquire_leadership(self) -> int:
        """Wait until the Lease is available, acquire it, and return the epoch.

        If the call is canceled during the write, check :attr:`epoch` to find out whether the Lease was
        acquired.

        Raises:
            KubeError: The API server responded with 403. All other errors are retried.
        """
        seen_version, unchanged_since = None, self._clock()
        failures = 0
        while not self.epoch:
            try:
                lease = await self._kube.find(f"{self._path}/{self._name}")
                version = lease and lease["metadata"]["resourceVersion"]
                if version != seen_version:
                    if seen_version is None:
                        log.info("lease_seen", holder=_read_spec(lease).get("holderIdentity"))
                    seen_version, unchanged_since = version, self._clock()
                if self._can_acquire(lease, self._clock() - unchanged_since):
                    await _finish_despite_cancellation(self._write_acquired_lease(lease))
                else:
                    await asyncio.sleep(LEASE_POLL_INTERVAL)
                failures = 0
            except retry.API_ERRORS as error:
                if isinstance(error, KubeError) and error.status == HTTPStatus.FORBIDDEN:
                    raise
                if not _is_conflict(error):
                    log.warning("lease_not_taken", attempt=failures, error=str(error) or repr(error))
                await retry.wait_before_retry(failures)
                failures += 1
        return self.epoch

    async def renew_leadership(self, count_entries: Callable[[], int]) -> None:
        """Keep renewing the Lease. Raise ``LeadershipLostError`` if another operator acquires it."""
        while True:
            await asyncio.sleep(self._duration / RENEWALS_PER_DURATION)
            try:
                await self._renew_once(self._holder, count_entries())
            except retry.API_ERRORS as error:
                log.warning("lease_not_renewed", error=str(error) or repr(error))

    async def release_leadership(self, entries: int, *, registry_epoch: int = 0) -> None:
        """Release the Lease, so that a standby can take over immediately.

        Args:
            registry_epoch: Lowest epoch that the registry accepts. It can exceed this operator's epoch if the
                Lease was deleted, which resets the transition count. Writing it to the Lease gives the next
                leader an epoch that the registry will accept.
        """
        try:
            while not await self._renew_once("", entries, registry_epoch):
                pass
        except LeadershipLostError:
            pass
        except retry.API_ERRORS as error:
            log.warning("lease_not_released", error=str(error) or repr(error))

    def _can_acquire(self, lease: Mapping[str, Any] | None, unchanged: float) -> bool:
        spec = _read_spec(lease)
        duration = float(spec.get("leaseDurationSeconds") or self._duration)
        return spec.get("holderIdentity") in {None, "", self._holder} or unchanged >= duration

    async def _write_acquired_lease(self, lease: dict[str, Any] | None) -> None:
        spec = dict(_read_spec(lease))
        now = self._format_now()
        spec |= {
            "holderIdentity": self._holder,
            "leaseDurationSeconds": max(1, round(self._duration)),
            "leaseTransitions": int(spec.get("leaseTransitions") or 0) + 1,
            "acquireTime": now,
            "renewTime": now,
        }
        if lease is None:
            metadata = {
                "name": self._name,
                "namespace": self._namespace,
                "ownerReferences": self._kube.make_owner_references(),
                "annotations": {CLAIM_ANNOTATION: ""},
            }
            self._lease = await self._create_lease({"metadata": metadata, "spec": spec})
        else:
            # The request includes the resourceVersion, so only one of several candidates can succeed.
            self._lease = await self._replace_lease({**lease, "spec": spec})
            entries = (lease["metadata"].get("annotations") or {}).get(ENTRIES_ANNOTATION, "")
            self.previous_entries = int(entries) if entries.isascii() and entries.isdigit() else 0
        self.epoch = int(self._lease["spec"]["leaseTransitions"])
        log.info("lease_taken", epoch=self.epoch, holder=self._holder, namespace=self._namespace)

    async def _create_lease(self, lease: dict[str, Any]) -> dict[str, Any]:
        body = {**lease, "apiVersion": "coordination.k8s.io/v1", "kind": "Lease"}
        created: dict[str, Any] = await self._kube.request(
            "POST", self._path, body=body, timeout=self._write_timeout
        )
        return created

    async def _replace_lease(self, lease: dict[str, Any]) -> dict[str, Any]:
        replaced: dict[str, Any] = await self._kube.request(
            "PUT", f"{self._path}/{self._name}", body=lease, timeout=self._write_timeout
        )
        return replaced

    @property
    def _write_timeout(self) -> float:
        return self._duration / RENEWALS_PER_DURATION + LEASE_POLL_INTERVAL

    async def _renew_once(self, holder: str, entries: int, registry_epoch: int = 0) -> bool:
        """Update the Lease once. Return ``False`` if it was modified but is still held by this operator."""
        metadata = self._lease["metadata"]
        claim = self.replaceable_claim
        annotations = {
            **(metadata.get("annotations") or {}),
            ENTRIES_ANNOTATION: str(entries),
            CLAIM_ANNOTATION: claim,
        }
        spec = {
            **self._lease["spec"],
            "holderIdentity": holder,
            "renewTime": self._format_now(),
            "leaseTransitions": max(self.epoch, registry_epoch),
        }
        renewed = {**self._lease, "metadata": {**metadata, "annotations": annotations}, "spec": spec}
        try:
            self._lease = await self._replace_lease(renewed)
        except KubeError as error:
            if not _is_conflict(error) and error.status != HTTPStatus.NOT_FOUND:
                raise
            await self._recheck_holder()
            return False
        if self._unsaved_claim == claim:
            self._unsaved_claim = None
        return True

    async def _recheck_holder(self) -> None:
        lease = await self._kube.find(f"{self._path}/{self._name}")
        if lease is None:
            # Someone deleted the Lease. Recreate it with the same epoch, because the registry would reject
            # a lower one.
            annotations = {CLAIM_ANNOTATION: self.replaceable_claim}
            metadata = {"name": self._name, "namespace": self._namespace, "annotations": annotations}
            lease = await self._create_lease({**self._lease, "metadata": metadata})
        spec = _read_spec(lease)
        if (spec.get("holderIdentity"), spec.get("leaseTransitions")) != (self._holder, self.epoch):
            raise LeadershipLostError(
                f"the Lease is now held by {spec.get('holderIdentity') or 'no operator'}"
            )
        self._lease = lease

    def _format_now(self) -> str:
        return self._now().astimezone(dt.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


async def _finish_despite_cancellation(work: Coroutine[Any, Any, None]) -> None:
    """Delay cancellation until a write has finished, because its outcome would otherwise be unknown."""
    task = asyncio.create_task(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise


def _read_spec(lease: Mapping[str, Any] | None) -> Mapping[str, Any]:
    return (lease or {}).get("spec") or {}


def _is_conflict(error: Exception) -> bool:
    return isinstance(error, KubeError) and error.status == HTTPStatus.CONFLICT

"""Keeps the operator away from a registry that serves another Kubernetes cluster.

An operator treats the registry as its own: it deletes the records that match none of its resources, and its
session replaces the previous operator's instances and fences. The first operator therefore claims the whole
registry by storing its cluster's ID there, and an operator with another ID neither attaches nor writes.

The ID is the UID of the ``kube-system`` namespace, which changes if the cluster is restored object by object.
An annotation on the leader election Lease names the one claim that the operator may replace. The operator
keeps its own cluster ID in the annotation, so a cluster that is restored with its Lease can replace the claim
under its old ID. An administrator can also set the annotation to move the registry to another cluster.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

import structlog

from rollbook import events
from rollbook.backoff import compute_backoff
from rollbook.errors import Problem
from rollbook.net.registry_address import parse_session_url
from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError
from rollbook_common.program.problems import suppress_problem
from rollbook_common.program.shell_commands import format_command
from rollbook_common.program.waiting import wait_for_event
from rollbook_operator import retry
from rollbook_operator.configs.core.config_map_parser import PUBLISH_LABEL
from rollbook_operator.configs.watch import CONFIG_MAPS_PATH
from rollbook_operator.core.config_source_field import parse_source
from rollbook_operator.core.registry_errors import OTHER_CLUSTER, TRANSIENT_CODES, OtherClusterError
from rollbook_operator.core.resource_kinds import API_PATH, resource_name
from rollbook_operator.kube_clients.event_recorder import EventRecorder
from rollbook_operator.kube_clients.leader_election import (
    CLAIM_ANNOTATION,
    NO_CLAIM,
    LeaderElector,
    OperatorSuperseded,
)
from rollbook_operator.registry_client import RegistryClient
from rollbook_operator.settings import OperatorSettings

log = structlog.get_logger("rollbook.operator")

FIRST_POLL_INTERVAL: Final = 0.05
MAX_POLL_INTERVAL: Final = 2.0
PROBE_TIMEOUT: Final = 2.0

STARTUP_PATIENCE: Final = 10.0
"""Seconds to wait for a registry that is not ready before registering pods without checking the claim."""

PREDECESSOR_PATIENCE: Final = 30.0
"""Seconds after which an operator that is still connected can no longer be this one's predecessor."""


async def read_cluster_id(kube: KubeApi) -> str:
    """Return the UID of ``kube-system``, or the API server's fingerprint if RBAC denies access to it."""
    failures = 0
    while True:
        try:
            return str((await kube.get("/api/v1/namespaces/kube-system"))["metadata"]["uid"])
        except retry.API_ERRORS as error:
            if _is_denied_or_missing(error):
                log.info("cluster_identified_by_api_server", error=str(error))
                return kube.compute_fingerprint()
            log.warning("cluster_id_not_read", attempt=failures, error=str(error) or repr(error))
        await retry.wait_before_retry(failures)
        failures += 1


class ClusterClaim:
    """Acquires the claim on the registry, and verifies it for as long as the operator runs.

    Args:
        create_client: Returns a client without an epoch, given a function that returns the session URL.
    """

    def __init__(
        self,
        cluster_id: str,
        kube: KubeApi,
        elector: LeaderElector,
        event_recorder: EventRecorder,
        settings: OperatorSettings,
        *,
        create_client: Callable[[Callable[[], str]], RegistryClient],
    ) -> None:
        self._cluster_id = cluster_id
        self._kube = kube
        self._elector = elector
        self._event_recorder = event_recorder
        self._settings = settings
        self._urls = [parse_session_url(address) for address in settings.registry]
        self.client = create_client(lambda: self.session_url)
        self.waiting_listeners: list[Callable[[Problem], None]] = []
        """Notified after each failed check until the session starts, since it emits no events before that."""
        self._lock = asyncio.Lock()
        self._check_requested = asyncio.Event()
        self._is_held = False
        self._has_session = False
        self._needs_annotation = False
        """Whether another cluster is known to use the registry, even if it later loses its claim."""
        self._other_operator_since: float | None = None
        self._last_report = ""

    @property
    def session_url(self) -> str:
        return self._urls[0]

    def handle_session_event(self, event: events.Event) -> None:
        if isinstance(event, events.Connected):
            self._urls.sort(key=lambda url: url != event.url)
            self._check_requested.set()

    async def guard_session(self, start_session: Callable[[], object]) -> None:
        """Start the session once the claim is held, and then check the claim periodically.

        An operator that can reach only the session port still registers its pods. It cannot touch any records
        in that state, and the registry rejects its session if another cluster holds the claim.

        Raises:
            OperatorSuperseded: The session has started, but the registry serves another cluster.
        """
        await self._wait_for_claim()
        self._has_session = True
        start_session()
        while True:
            await wait_for_event(self._check_requested, self._settings.reconcile_interval)
            self._check_requested.clear()
            try:
                await self._acquire()
            except OtherClusterError as refusal:
                raise OperatorSuperseded(refusal.detail) from None
            except Problem as problem:
                self._report(problem)

    async def verify(self) -> None:
        """Raise ``Problem`` unless this cluster holds the claim."""
        try:
            await self._acquire()
        except OtherClusterError:
            self._check_requested.set()
            raise

    async def _wait_for_claim(self) -> None:
        attempt, reachable_since = 0, None
        while True:
            try:
                return await self._acquire()
            except Problem as problem:
                self._report(problem)
                for listener in self.waiting_listeners:
                    listener(problem)
                if isinstance(problem, OtherClusterError) or not await self._is_session_port_open():
                    reachable_since = None
                elif reachable_since is None:
                    reachable_since = time.monotonic()  # The registry may have just started, so check again.
                elif (
                    problem.code not in TRANSIENT_CODES - {"registry_unreachable"}
                    or time.monotonic() - reachable_since >= STARTUP_PATIENCE
                ):
                    return None
            await asyncio.sleep(compute_backoff(attempt, FIRST_POLL_INTERVAL, MAX_POLL_INTERVAL))
            attempt += 1

    async def _is_session_port_open(self) -> bool:
        """Probe the current address, and move on to the next address if it does not respond."""
        address = urlsplit(self.session_url)
        with contextlib.suppress(OSError):
            async with asyncio.timeout(PROBE_TIMEOUT):
                _, writer = await asyncio.open_connection(address.hostname, address.port)
            writer.close()
            return True
        self._urls.append(self._urls.pop(0))
        return False

    async def _acquire(self) -> None:
        async with self._lock:
            holder, etag = await self.client.read_claim(self._cluster_id)
            if holder != self._cluster_id:
                # If the claim that this process held is gone, the registry has lost its data.
                if holder or not self._is_held:
                    self._is_held = False
                    await self._check_may_replace(holder)
                # Several replicas without etcd cannot store a claim, but have no records to protect.
                with suppress_problem("not_supported"):
                    await self.client.write_claim(self._cluster_id, etag)
                    log.info("registry_claimed", cluster=self._cluster_id, before=holder or NO_CLAIM)
            self._is_held, self._last_report = True, ""
            self._elector.replaceable_claim = self._cluster_id

    async def _check_may_replace(self, holder: str) -> None:
        is_local = self._settings.registry == self._settings.local_registry and not self._needs_annotation
        is_entitled = is_local or self._elector.replaceable_claim == (holder or NO_CLAIM)
        if not is_entitled and (holder or self._needs_annotation):
            self._needs_annotation = True
            raise self._make_refusal(holder)
        if is_local and not holder:
            return
        if not self._has_session and await self.client.is_operator_connected():
            self._other_operator_since = self._other_operator_since or time.monotonic()
            if time.monotonic() - self._other_operator_since >= PREDECESSOR_PATIENCE:
                # A copy of a running cluster must not take over the next time that the original restarts.
                self._elector.replaceable_claim, self._needs_annotation = "", True
            raise self._make_refusal(holder, "its operator is connected")
        self._other_operator_since = None
        if not is_entitled and (unknown := await self._find_unknown_source()):
            raise self._make_refusal(holder, f"it has a record from {unknown}, which does not exist here")

    async def _find_unknown_source(self) -> str:
        """Name a resource that has a record in the registry but does not exist in this cluster."""
        sources: list[tuple[str, str, dict[str, str], set[str]]] = [
            (kind.manifest_kind, f"{API_PATH}/{kind.value}", {}, names)
            for kind, names in (await self.client.read_records()).list_resources().items()
        ]
        if self._settings.configs:
            configs = await self.client.read_published_configs()
            names = {str(parse_source(config.source)) for config in configs.values()}
            sources.append(("ConfigMap", CONFIG_MAPS_PATH, {"labelSelector": PUBLISH_LABEL}, names))
        for kind, path, query, names in sources:
            if names and (unknown := names - await self._list_names(path, query)):
                return f"the {kind} {min(unknown)}"
        return ""

    async def _list_names(self, path: str, query: dict[str, str]) -> set[str]:
        try:
            pages = self._kube.list_pages(path, metadata_only=True, **query)  # type: ignore[arg-type]
            return {str(resource_name(item)) async for page in pages for item in page["items"]}
        except retry.API_ERRORS as error:
            if _is_denied_or_missing(error):
                return set()
            raise self._make_refusal("", f"{path} cannot be listed to compare its records") from error

    def _make_refusal(self, holder: str, evidence: str = "") -> OtherClusterError:
        lease = self._elector.reference
        claim = f"{CLAIM_ANNOTATION}={holder or NO_CLAIM}"
        command = format_command(
            t"kubectl -n {lease.namespace} annotate lease {lease.name} --overwrite {claim}"
        )
        return OtherClusterError(
            f"the registry serves another Kubernetes cluster ({evidence or holder or 'ID unknown'}), so this "
            "operator leaves it unchanged; give this cluster its own registry, or, if it replaces the other "
            f"cluster, stop that cluster's operator and run `{command}`, which deletes the records of all "
            "resources that do not exist here"
        )

    def _report(self, problem: Problem) -> None:
        if problem.detail == self._last_report:
            return
        self._last_report = problem.detail
        if isinstance(problem, OtherClusterError):
            log.error("registry_serves_another_cluster", cluster=self._cluster_id, detail=problem.detail)
            self._event_recorder.record_event(
                self._elector.reference, reason=OTHER_CLUSTER, note=problem.detail, is_warning=True
            )
        else:
            log.warning(
                "registry_claim_unknown",
                code=problem.code,
                detail=problem.detail,
                effect="no records are changed until the operator knows which cluster the registry serves",
                remedy="check the registry, --registry-http-port, and the operator's token",
            )


def _is_denied_or_missing(error: Exception) -> bool:
    return isinstance(error, KubeError) and error.status in {HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}

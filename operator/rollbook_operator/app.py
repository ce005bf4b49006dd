"""Assembles the operator's components and runs them while this process is the leader.

The health server starts first, so that a standby operator passes its probes. The controllers and watches
start only after the election. Each runs as a task, and if any task exits, the whole operator shuts down and
relies on Kubernetes to restart it.
"""

import asyncio
import contextlib
import functools
import secrets
import signal
import ssl
import time
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import structlog

from rollbook import events
from rollbook.client import Client
from rollbook.model.cluster_claim import make_operator_lease_id
from rollbook.model.identifiers import DEFAULT_NAMESPACE, LeaseId
from rollbook_common.files.text_encoding import read_token_file
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_common.program.health_server import create_health_app, serve_app
from rollbook_operator import settings
from rollbook_operator.cluster_claim import ClusterClaim, read_cluster_id
from rollbook_operator.configs.config_map_sync import ConfigPublisher
from rollbook_operator.configs.delivery_events import DeliveryEvents
from rollbook_operator.configs.map_rollout import PodKnowledge
from rollbook_operator.configs.watch import ConfigMapWatch, fetch_config_map
from rollbook_operator.core.resource_kinds import ResourceKind, ResourceName
from rollbook_operator.core.service_registrations import ServiceRegistrations
from rollbook_operator.custom_resources.controller import ResourceController
from rollbook_operator.custom_resources.tracker import ResourceTracker
from rollbook_operator.handlers import OperatorMemo  # the import also registers the handlers with kopf
from rollbook_operator.kopf_runtime.runner import KopfRunner
from rollbook_operator.kube_clients.event_recorder import EventRecorder
from rollbook_operator.kube_clients.leader_election import (
    LeaderElector,
    LeadershipLostError,
    OperatorSuperseded,
)
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.controller import PodController
from rollbook_operator.pods.pod_and_node_reader import ClusterReader
from rollbook_operator.pods.pod_reporter import NacosPodReporter
from rollbook_operator.pods.readiness_gates import ReadinessGates
from rollbook_operator.pods.reconciler import Reconciler
from rollbook_operator.pods.silent_sidecars import report_silent_sidecars
from rollbook_operator.pods.unmanaged_watch import UnmanagedPodWatch
from rollbook_operator.registry_client import RegistryClient
from rollbook_operator.settings import OperatorSettings
from rollbook_operator.trust.bundle import TrustedCas
from rollbook_operator.trust.delivery import BundleDelivery
lazy from rollbook_operator.endpoint_slices.controller import SliceController

log = structlog.get_logger("rollbook.operator")


class _LeaderComponents(NamedTuple):
    client: Client
    status_client: Client
    pod_controller: PodController
    reconciler: Reconciler
    kopf_runner: KopfRunner
    registry_client: RegistryClient
    claim: ClusterClaim
    epoch: int
    tasks: Mapping[str, Callable[[], Coroutine[Any, Any, Any]]]

    def health_details(self) -> dict[str, float]:
        now = time.monotonic()
        return {
            "pods": len(self.pod_controller.pods),
            "queued": self.pod_controller.queue_length,
            "epoch": self.epoch,
            "seconds_since_watch": round(now - self.kopf_runner.last_request_at, 1),
            "seconds_since_reconcile": round(now - self.reconciler.completed_at, 1),
        }

    def readiness_conditions(self) -> dict[str, bool]:
        return {
            "listed": self.reconciler.complete,
            "registry": self.client.connected and self.client.session.attached,
        }


class OperatorApp:
    """The operator process, from leader election to shutdown.

    Args:
        health_host: Address that the health server binds to, or ``None`` for all interfaces.
    """

    def __init__(
        self, operator_settings: OperatorSettings, kube: KubeApi, *, health_host: str | None = None
    ) -> None:
        self._settings = operator_settings
        self._kube = kube
        self._health_host = health_host
        self._stop = asyncio.Event()
        self._superseded_reason = ""
        self._registry_epoch = 0
        self._cluster_id = ""
        self._components: _LeaderComponents | None = None
        self.started = asyncio.Event()
        self.health_port = 0
        self.metrics = OperatorMetrics()

    def stop(self) -> None:
        self._stop.set()

    async def run_until_stopped(self) -> None:
        """Acquire the Lease, then run the controllers until stopped.

        Instances remain registered after shutdown, so that the next leader can take them over.

        Raises:
            OperatorSuperseded: Another operator has become the leader.
            KubeError: The operator does not have permission to read or write its Lease.
            RuntimeError: A background task exited unexpectedly.
        """
        chosen = self._settings
        elector = LeaderElector(
            self._kube,
            namespace=settings.read_pod_namespace(chosen.pod_namespace),
            name=chosen.lease_name,
            holder=settings.read_pod_name(),
            duration=chosen.lease_duration,
        )
        # Load the CA before the election, so that an invalid file fails at startup.
        tls = make_tls_context_factory(chosen.registry_ca, "--registry-ca")
        self._install_signal_handlers()
        app = create_health_app(
            self.metrics.collector,
            health_details=lambda: self._components.health_details() if self._components else {"epoch": 0},
            # A standby must report ready. Otherwise, a rolling update would never terminate the old leader.
            readiness_conditions=lambda: (
                self._components.readiness_conditions() if self._components else {"waiting": True}
            ),
        )
        async with serve_app(app, port=chosen.health_port, host=self._health_host) as self.health_port:
            log.info("serving", health_port=self.health_port)
            if not await self._wait_for_leadership(elector):
                return
            self._components = components = self._create_components(elector, tls)
            self._register_gauges(components)
            try:
                async with components.registry_client, components.claim.client:
                    await self._run_tasks(components)
            finally:
                await components.status_client.aclose(release=False)
                await components.client.aclose(release=False)
                await elector.release_leadership(
                    components.pod_controller.entry_count, registry_epoch=self._registry_epoch
                )
        if self._superseded_reason:
            raise OperatorSuperseded(self._superseded_reason)

    async def _wait_for_leadership(self, elector: LeaderElector) -> bool:
        """Wait to become the leader. Return ``False`` if the operator is stopped first."""

        async def stand_for_election() -> int:
            self._cluster_id = await read_cluster_id(self._kube)
            return await elector.acquire_leadership()

        election = asyncio.create_task(stand_for_election())
        stop = asyncio.create_task(self._stop.wait())
        try:
            await asyncio.wait([election, stop], return_when=asyncio.FIRST_COMPLETED)
            if election.done():
                return bool(election.result())
            election.cancel()
            await asyncio.wait([election])
            if elector.epoch:  # the Lease was acquired just as the election was canceled
                await elector.release_leadership(elector.previous_entries)
            return False
        finally:
            election.cancel()
            stop.cancel()

    def _create_components(
        self, elector: LeaderElector, tls: Callable[[], ssl.SSLContext] | None
    ) -> _LeaderComponents:
        chosen, kube, metrics = self._settings, self._kube, self.metrics
        interval, rules = chosen.reconcile_interval, chosen.namespace_rules
        token = create_token_reader(chosen.token_file)
        namespace = settings.read_pod_namespace(chosen.pod_namespace)
        ca_delivery = BundleDelivery(kube, metrics, source=f"{namespace}/{chosen.ca_config_map}")
        tasks: dict[str, Callable[[], Coroutine[Any, Any, Any]]] = {}
        if chosen.ca_secret and tls is not None:
            trusted = TrustedCas(kube, ca_delivery, metrics, chosen, initial_context=tls)
            tls = trusted.get_tls_context
            tasks["trusted CAs"] = trusted.keep_pods_updated
        lease = LeaseId(make_operator_lease_id(self._cluster_id, secrets.token_hex(8)))
        connect = functools.partial(
            Client, *chosen.registry, namespace=DEFAULT_NAMESPACE, token=token, ssl=tls
        )
        client = connect(kind="operator", epoch=elector.epoch, lease=lease)
        # When the operator's session subscribes to a service, that service's drains wait for Ingress
        # controllers. Use a separate session for status reporting to avoid that delay.
        status_client = connect()
        event_recorder = EventRecorder(kube, instance=settings.read_pod_name())
        create_client = functools.partial(
            RegistryClient, port=chosen.registry_http_port, token=token, ssl_context=tls
        )
        claim = ClusterClaim(
            self._cluster_id,
            kube,
            elector,
            event_recorder,
            chosen,
            create_client=functools.partial(create_client, epoch=None),
        )
        registry_client = create_client(
            lambda: client.peer or claim.session_url, epoch=elector.epoch, verify_claim=claim.verify
        )
        cluster = ClusterReader(kube)
        gates = ReadinessGates(kube, metrics)
        registrations = ServiceRegistrations()
        nacos_pods = NacosPodReporter(client, event_recorder, gates)
        pod_controller = PodController(
            client,
            cluster,
            event_recorder,
            gates,
            metrics,
            registrations,
            namespace_rules=rules,
            nacos_pods=nacos_pods,
            expect_sidecars=chosen.expect_sidecars,
            on_selection_change=lambda: resource_controller.request_round(),  # noqa: PLW0108  # the name is bound later
        )
        reconciler = Reconciler(
            cluster,
            pod_controller,
            metrics,
            registrations,
            interval=interval,
            max_removal_share=chosen.max_removal_share,
            previous_entries=elector.previous_entries,
            on_initial_sync=client.synced,
            on_complete=lambda: client.session.forget_gone_pods(pod_controller.remove_expired_fences()),
        )
        resource_controller = ResourceController(
            kube,
            status_client,
            registry_client,
            event_recorder,
            metrics,
            registrations,
            pod_controller,
            interval=interval,
            pods_counted=lambda: reconciler.complete,
            namespace_rules=rules,
            splits_map=ResourceName(namespace, chosen.saved_splits_map) if chosen.saved_splits_map else None,
        )
        trackers = {
            kind: ResourceTracker(kind, kube, resource_controller, metrics, interval=interval)
            for kind in ResourceKind
        }
        kopf_runner = KopfRunner(
            kube,
            trackers,
            crd_retry_interval=interval,
            on_pod_gap=reconciler.request_reconcile,
            on_start=self._install_signal_handlers,
        )
        unmanaged = UnmanagedPodWatch(
            kube,
            pod_controller,
            metrics,
            on_gap=reconciler.request_reconcile,
            on_pod_metadata=ca_delivery.observe_pod,
        )
        memo = OperatorMemo(kopf_runner, pod_controller, trackers, ca_delivery.observe_pod)
        client.listen(resource_controller.handle_session_event)
        status_client.listen(resource_controller.handle_list_event)
        client.listen(pod_controller.handle_entry_event)
        client.listen(nacos_pods.handle_session_event)
        claim.waiting_listeners.append(resource_controller.handle_claim_problem)
        client.listen(claim.handle_session_event)
        client.listen(self._on_session_event)

        async def reconcile_pods() -> None:
            await resource_controller.wait_for_resources()
            await reconciler.reconcile_periodically()

        tasks |= {
            "claim": lambda: claim.guard_session(client.start),
            "pod controller": pod_controller.process_queue,
            "kopf": lambda: kopf_runner.run_handlers(memo),
            "unmanaged pod watch": unmanaged.follow_changes,
            "reconciler": reconcile_pods,
            "resource controller": resource_controller.reconcile_resources,
            **{
                f"{kind.manifest_kind} list": functools.partial(
                    tracker.list_periodically, kopf_runner.watch_kind
                )
                for kind, tracker in trackers.items()
            },
            "events": event_recorder.post_queued_events,
            "readiness gates": gates.patch_queued_pods,
            "pod reports": nacos_pods.expire_reports_and_open_gates,
            "Nacos clients": lambda: nacos_pods.report_client_problems(registry_client, interval=interval),
            "silent sidecars": lambda: report_silent_sidecars(
                registry_client, pod_controller.pods, event_recorder, interval=interval
            ),
            "configuration deliveries": lambda: DeliveryEvents(
                pod_controller.pods, event_recorder
            ).poll_registry(registry_client),
            "lease": lambda: elector.renew_leadership(lambda: pod_controller.entry_count),
            "stop": self._stop.wait,
        }
        if chosen.configs:
            publisher = ConfigPublisher(
                registry_client,
                event_recorder,
                metrics,
                fetch_map=functools.partial(fetch_config_map, kube=kube, namespace_rules=rules),
                admin_namespace=namespace,
                interval=interval,
                max_removal_share=chosen.max_removal_share,
                pods=PodKnowledge(reconciler.listed, pod_controller.has_starting_pod),
            )
            client.listen(publisher.handle_session_event)
            tasks["configurations"] = publisher.publish_changes
            tasks["ConfigMap watch"] = ConfigMapWatch(
                kube, publisher, metrics, namespace_rules=rules
            ).follow_changes
        if chosen.endpoint_slices:
            slice_controller = SliceController(
                kube,
                client,
                event_recorder,
                metrics,
                chosen,
                pods_listed=reconciler.listed,
                find_policy=resource_controller.find_policy,
            )
            claim.waiting_listeners.append(lambda _: slice_controller.mark_unreachable())
            pod_controller.on_changes = slice_controller.handle_pod_changes
            tasks["EndpointSlices"] = slice_controller.reconcile_services
        return _LeaderComponents(
            client,
            status_client,
            pod_controller,
            reconciler,
            kopf_runner,
            registry_client,
            claim,
            elector.epoch,
            tasks,
        )

    async def _run_tasks(self, components: _LeaderComponents) -> None:
        """Run all tasks until one of them exits, then cancel the rest."""
        tasks = [asyncio.create_task(start(), name=name) for name, start in components.tasks.items()]
        self.started.set()
        log.info("started", registry=",".join(self._settings.registry), health_port=self.health_port)
        done: set[asyncio.Task[Any]] = set()
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if not self._stop.is_set():
            ended = done.pop()
            error = None if ended.cancelled() else ended.exception()
            if isinstance(error, LeadershipLostError | OperatorSuperseded):
                raise OperatorSuperseded(str(error)) from error
            raise RuntimeError(f"task '{ended.get_name()}' exited unexpectedly") from error

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            # Signal handlers are not available on Windows or outside the main thread.
            with contextlib.suppress(NotImplementedError, RuntimeError, ValueError):
                loop.add_signal_handler(number, self.stop)

    def _register_gauges(self, components: _LeaderComponents) -> None:
        client, pod_controller = components.client, components.pod_controller
        self.metrics.epoch.set(components.epoch)
        self.metrics.pods.set_function(lambda: len(pod_controller.pods))
        self.metrics.entries.set_function(lambda: pod_controller.entry_count)
        self.metrics.queue_length.set_function(lambda: pod_controller.queue_length)
        self.metrics.connected.set_function(lambda: client.connected and client.session.attached)

    def _on_session_event(self, event: events.Event) -> None:
        match event:
            case events.LeaseRefused(problem) if (
                problem.code == "epoch_superseded" or problem.field == "cluster"
            ):
                self._superseded_reason = problem.detail
                self._registry_epoch = problem.limit or 0
                self._stop.set()
            case events.LeaseRefused(problem):
                log.error("session_refused", code=problem.code, detail=problem.detail)
            case events.Rebooted(boot):
                log.info("registry_restarted", boot=boot)


def create_token_reader(path: Path | None) -> Callable[[], str | None]:
    """Return a function that rereads the token file for each connection, so that rotated tokens are used.

    The function returns ``None`` if no file is configured or the file cannot be read.
    """

    def read_token() -> str | None:
        if path is None:
            return None
        try:
            return read_token_file(path)
        except OSError as error:
            log.error("token_unreadable", file=str(path), error=str(error))  # noqa: TRY400  # expected error
            return None

    return read_token

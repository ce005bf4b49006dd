"""The bridge's connections to the remote side, and the batches that it publishes over them."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from rollbook.backoff import compute_backoff
from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.identifiers import DEFAULT_CLUSTER, InstanceKey, ServiceKey, check_ip, format_instance_key
from rollbook.model.limits import MAX_WEIGHT
from rollbook_bridge.services.batch_size import MAX_SHARED_BYTES, BatchSize
from rollbook_bridge.services.copy_rules import Copies
from rollbook_bridge.services.session_limits import SessionLimits, is_rejection
from rollbook_common.nacos.messages import GrpcInstance
from rollbook_common.nacos.split_weights import restore_weight
from rollbook_common.nacos_client.copy_marks import measure_metadata
from rollbook_common.nacos_client.listings import RemoteServer
lazy from rollbook_common.nacos_client.grpc_requests import RemoteConnection, RemoteService

MIN_BACKOFF: Final = 0.05
MAX_BACKOFF: Final = 2.0


class Link:
    """One connection that is kept open, and the services that use it.

    Attributes:
        batch_sizes: The size of the batch that the connection publishes for each service.
        error: Why the connection is down. It is empty until the first attempt has failed.
        down_since: When the connection was lost, or ``None`` if a list has been read since then.
    """

    def __init__(self) -> None:
        self.connection: RemoteConnection | None = None
        self.subscriptions: set[ServiceKey] = set()
        self.batch_sizes: dict[ServiceKey, BatchSize] = {}
        self._total = BatchSize()
        self.error = ""
        self.down_since: float | None = None

    def measure_with(self, key: ServiceKey, batch: BatchSize) -> BatchSize:
        """Return the total size that would result from replacing the batch of a service."""
        total, old = self._total, self.batch_sizes.get(key, BatchSize())
        return BatchSize(total.entries - old.entries + batch.entries, total.size - old.size + batch.size)

    def set_batch_size(self, key: ServiceKey, batch: BatchSize) -> None:
        self._total = self.measure_with(key, batch)
        self.batch_sizes[key] = batch
        if not batch.entries:
            del self.batch_sizes[key]

    async def keep_connected(
        self,
        server: RemoteServer,
        on_service: Callable[[RemoteService], None],
        on_connected: Callable[[Link], None],
    ) -> None:
        retries = 0
        while True:
            try:
                connection = await server.connect("naming", on_service=on_service)
            except Problem as problem:
                self.error = problem.detail
            else:
                since = time.monotonic()
                self.connection, self.error = connection, ""
                try:
                    on_connected(self)
                    self.error = await connection.wait_closed() or "the connection was closed"
                finally:
                    self.connection, self.down_since = None, self.down_since or time.monotonic()
                    await connection.aclose()
                if time.monotonic() - since > MAX_BACKOFF:
                    # Nacos hides a very short gap from its subscribers, so the first attempt is immediate.
                    retries = 0
                    continue
            await asyncio.sleep(compute_backoff(retries, MIN_BACKOFF, MAX_BACKOFF))
            retries += 1


class RemoteSide:
    """Opens as many links as the limits of the remote side require. ``start_link`` must run each one."""

    def __init__(self, start_link: Callable[[Link], None]) -> None:
        self.links: list[Link] = []
        self.limits = SessionLimits()
        self._start_link = start_link

    def add_link(self) -> Link:
        self.links.append(Link())
        self._start_link(self.links[-1])
        return self.links[-1]

    def assign_reader(self, key: ServiceKey) -> Link:
        free = (link for link in self.links if len(link.subscriptions) < self.limits.subscriptions)
        link = next(free, None) or self.add_link()
        link.subscriptions.add(key)
        return link

    def find_writer(self, key: ServiceKey, batch: BatchSize, current: Link | None) -> Link:
        """Return a link with room for a batch, preferring the one that already publishes the service."""
        for link in filter(None, (current, *self.links)):
            total = link.measure_with(key, batch)
            has_room = total.entries <= self.limits.entries and total.size <= MAX_SHARED_BYTES
            if has_room or total == batch or not batch.entries:
                return link
        return self.add_link()


async def send_accepted(
    send: Callable[[Copies], Awaitable[None]], wanted: Copies, listed: Copies
) -> dict[InstanceKey, Problem]:
    """Replace the batch ``listed`` with as much of ``wanted`` as possible, and return the rejections.

    A server rejects a batch as a whole, and its limits are configurable, so the only way to find the culprits
    is to try subsets. Each accepted attempt replaces the batch, so all of them include the instances that are
    already listed and still wanted.
    """
    batch = {key: i for key, i in listed.items() if key in wanted}
    rejected: dict[InstanceKey, Problem] = {}
    changed = [i for key, i in wanted.items() if listed.get(key) != i]
    # Oversized metadata is the usual cause, and sorting keeps such instances together.
    changed.sort(key=measure_metadata)
    untried = [changed] if changed else []
    while untried:
        part = untried.pop()
        attempt = batch | {i.key: i for i in part}
        try:
            await send(attempt)
        except Problem as problem:
            if not is_rejection(problem):
                raise
            if len(part) == 1 or problem.code == "forbidden":
                rejected |= {i.key: problem for i in part}
                # Drop previously accepted versions too, because their health would go stale.
                batch = {key: i for key, i in batch.items() if key not in rejected}
            else:
                untried += part[len(part) // 2 :], part[: len(part) // 2]
        else:
            batch = listed = attempt
    if batch != listed:
        await send(batch)
    return rejected


def encode_instances(instances: Iterable[Instance]) -> list[GrpcInstance]:
    return [
        GrpcInstance(
            ip=i.ip,
            port=i.port,
            weight=i.weight,
            healthy=i.healthy,
            enabled=i.enabled,
            cluster_name=i.cluster,
            metadata=dict(i.metadata),
            instance_id=i.instance_id or None,
        )
        for i in instances
    ]


def decode_instance(instance: GrpcInstance) -> Instance:
    ip, port = instance.ip or "", instance.port or 0
    cluster = sys.intern(instance.cluster_name or DEFAULT_CLUSTER)
    # An invalid address is kept, so that it is reported when Rollbook rejects it.
    with contextlib.suppress(Problem):
        ip = check_ip(ip.removeprefix("[").removesuffix("]"))
    # A remote Rollbook may have a traffic split, whose derived values must not be imported.
    weight, metadata = restore_weight(
        1.0 if instance.weight is None else min(max(instance.weight, 0.0), MAX_WEIGHT),
        {k: v for k, v in (instance.metadata or {}).items() if v is not None},
    )
    return Instance(
        key=format_instance_key(ip=ip, port=port, cluster=cluster),
        ip=ip,
        port=port,
        cluster=cluster,
        weight=weight,
        enabled=instance.enabled is not False,
        healthy=instance.healthy is not False,
        ephemeral=instance.ephemeral is not False,
        instance_id=instance.instance_id or "",
        metadata=metadata,
    )

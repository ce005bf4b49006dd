"""A sample application that is type-checked with ``mypy --strict`` but never run.

``assert_type`` verifies correct usage. Incorrect usage carries an ignore comment, which mypy reports as
unused if it does not detect the error.
"""

import asyncio
import ssl
from typing import assert_type

from rollbook import (
    Balancing,
    Client,
    Entry,
    EntryRef,
    Instance,
    Matching,
    Problem,
    Selection,
    ServiceCount,
    ServiceKey,
    Subscription,
    Update,
    events,
)


class Nearest:
    """A custom strategy."""

    def pick(self, instances: tuple[Instance, ...], _: str) -> Instance | None:
        return min(instances, key=lambda i: i.metadata.get("distance", ""), default=None)


async def token() -> str:
    await asyncio.sleep(0)
    return "secret"


def on_event(event: events.Event) -> None:
    match event:
        case events.ListChanged(service, change, at):
            assert_type(service, ServiceKey)
            assert_type(change.put, list[Instance])
            assert_type(at, float)
        case events.Disconnected(url, reason):
            assert_type((url, reason), tuple[str, str])
        case _:
            pass


async def main() -> None:
    entry = Entry(service="orders", ip="10.0.0.7", port=8080, metadata={"version": "2"})
    assert_type(entry.ref, EntryRef)
    context = ssl.create_default_context()
    async with Client("rollbooks://a", "b:7848", token=token, ssl=context, http_port=8848) as client:
        assert_type(client, Client)
        client.listen(on_event)
        async with client.register(entry) as nothing:
            assert_type(nothing, None)
        orders = await client.subscribe("orders", namespace="public", group="g", strategy=Nearest())
        assert_type(orders, Subscription)
        assert_type(orders.pick(), Instance)
        assert_type(orders.pick().port, int)
        assert_type(orders.instances, tuple[Instance, ...])
        assert_type(await orders.wait_for(lambda instances: len(instances) > 1), tuple[Instance, ...])
        near = orders.where(cluster="zone-a", selector="version=2", healthy=True, strategy="random")
        assert_type(near, Selection)
        assert_type(near.pick(), Instance)
        assert_type(near.pick("user-7", tried={near.pick().key}), Instance)
        quick = orders.where(strategy=Balancing(strategy="response-time", prefer_zone=0.7))
        with quick.request("user-7") as instance:
            assert_type(instance, Instance)
        with orders.request() as instance:
            assert_type(instance, Instance)
        orders.feedback.reported(instance.key, 0.1, failed=True)
        async for instances in orders:
            assert_type(instances, tuple[Instance, ...])
        async for update in orders.changes():
            assert_type(update, Update)
            assert_type(update.removed, list[Instance])
        shops = await client.subscribe_matching("shop-*", group="*")
        assert_type(shops, Matching)
        async for services in shops:
            assert_type(services, dict[ServiceKey, Subscription])
        assert_type(await client.services(), list[ServiceCount])
        assert_type(await client.barrier(orders.service, timeout=1.0), bool)
        await client.confirmed(entry.ref)
        try:
            await client.deregister(entry.ref)
        except Problem as problem:
            assert_type(problem.code, str)
            assert_type(problem.status, int)

        # Errors that mypy finds without running the program.
        Entry(service="orders", ip="10.0.0.7", port="8080")  # type: ignore[arg-type]
        Entry(service="orders", port=8080)  # type: ignore[call-arg]
        client.put(entry.ref)  # type: ignore[arg-type]
        client.drop(entry)  # type: ignore[arg-type]
        client.subscribe("orders").pick()  # type: ignore[attr-defined]
        await client.subscribe(b"orders")  # type: ignore[arg-type]
        orders.where("zone-a")  # type: ignore[call-arg]
        orders.instances.append(near.pick())  # type: ignore[attr-defined]
        near.pick().weight = 1.0  # type: ignore[misc]
        await client.subscribe("orders", strategy=len)  # type: ignore[arg-type]
        Client("a", token=lambda: 3)  # type: ignore[arg-type,return-value]

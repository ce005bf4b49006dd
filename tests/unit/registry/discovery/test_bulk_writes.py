"""Tests that a bulk write provides the same guarantees when it is split into several steps."""

import asyncio

import pytest
from tests.support.nacos.grpc_client import connected
from tests.support.timeouts import TIMEOUT

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.identifiers import make_service_key
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.discovery.bulk_writes import register_in_steps
from rollbook_registry.naming.model.events import LeaseChanged, ServiceChanged
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id

pytestmark = pytest.mark.slow

ORDERS = make_service_key("orders")


def make_entries(count, service="orders", **fields):
    return [Entry(service=service, ip="10.0.0.1", port=n + 1, **fields) for n in range(count)]


def list_ports(registry):
    service = registry.catalog.get_service(ORDERS)
    return {instance.port for instance in service.instances.values()} if service else set()


def begin_registration(registry, entries):
    """Run a registration until its first instances are listed, and return the remaining steps."""
    registry.core.apply(
        lambda c, now: c.registrations.attach_lease("a", kind=LeaseKind.SESSION, term=0, holder=1, now=now)
    )
    steps = register_in_steps(registry.core, "a", entries, check_holder=lambda: None)
    while not list_ports(registry):
        next(steps)
    return steps


def register_others(registry, count):
    for entry in make_entries(count, "other"):
        registry.core.register_http_instance(http_lease_id(entry.ref), entry)


def watch_lease_event(registry, reason):
    happened = asyncio.Event()
    registry.core.listeners[LeaseChanged].append(lambda e: e.reason.value == reason and happened.set())
    return asyncio.wait_for(happened.wait(), TIMEOUT)


async def test_accepted_registration_reserves_its_quota(start):
    registry = await start(max_instances=1202)
    steps = begin_registration(registry, make_entries(1200))
    register_others(registry, 2)
    with pytest.raises(Problem, match="1202 in use"):
        register_others(registry, 3)
    finish_steps(steps)
    assert len(list_ports(registry)) == 1200


async def test_losing_the_lease_frees_the_reserved_quota(start):
    registry = await start(max_instances=1200)
    steps = begin_registration(registry, make_entries(1200))
    registry.core.apply(lambda c, now: c.registrations.release_lease("a", now))
    with pytest.raises(Problem, match="has ended"):
        finish_steps(steps)
    register_others(registry, 1200)
    assert list_ports(registry) == set()


async def test_a_pod_that_ends_between_steps_is_not_registered(start):
    registry = await start()
    late = Entry(service="orders", ip="10.0.0.2", port=9999, owner="pod-1")
    steps = begin_registration(registry, [*make_entries(600, alive=False), late])
    registry.core.apply(lambda c, now: c.pod_removal.mark_pods_terminating(["pod-1"], now))
    finish_steps(steps)
    assert list_ports(registry) == set(range(1, 601))
    assert registry.catalog.get_lease("a").down == frozenset(e.ref for e in make_entries(600))


@pytest.mark.parametrize(
    ("last", "detail"),
    [
        (Entry(service="orders", ip="10.0.0.1", port=70_000), "entries[1200].port"),
        (Entry(service="orders", ip="10.0.0.1", port=9999), "1201 more requested"),
    ],
)
async def test_a_large_registration_that_is_rejected_changes_nothing(start, last, detail):
    registry = await start(max_instances=1200)
    speaker = await registry.open_raw_session()
    await speaker.attach()
    problem = await speaker.refused(protocol.Register(id=1, entries=[*make_entries(1200), last]))
    assert detail in problem.detail
    assert list_ports(registry) == set()


async def test_later_messages_wait_for_a_large_registration(start):
    registry = await start()
    speaker, entries = await registry.open_raw_session(), make_entries(2000)
    await speaker.attach()
    await speaker.say(
        protocol.Register(id=1, entries=entries),
        protocol.Deregister(id=2, entries=[entries[-1].ref]),
        protocol.Deregister(id=3, entries=[entry.ref for entry in entries[:1000]]),
    )
    assert [(await speaker.hear(protocol.Done)).id for _ in range(3)] == [1, 2, 3]
    assert list_ports(registry) == set(range(1001, 2000))
    await speaker.ask(protocol.Release(id=4), protocol.Done)
    assert list_ports(registry) == set()


async def test_a_registration_is_completed_even_if_its_session_ends(start):
    registry = await start()
    speaker = await registry.open_raw_session()
    await speaker.attach()
    detached = watch_lease_event(registry, "detached")
    (connection,) = registry.server.sessions._connections
    registry.core.listeners[ServiceChanged].append(lambda _: connection.abort())
    await speaker.say(protocol.Register(id=1, entries=make_entries(3000)))
    await detached
    assert len(list_ports(registry)) == 3000


async def test_large_pattern_response_precedes_its_lists(start):
    registry = await start()
    names = {f"s{n}" for n in range(1500)}
    for name in names:
        (entry,) = make_entries(1, name)
        registry.core.register_http_instance(http_lease_id(entry.ref), entry)
    speaker = await registry.open_raw_session()
    followed = await speaker.ask(protocol.Follow(id=1, pattern="s*"), protocol.Followed)
    assert {name for _, name in followed.services} == names
    assert {(await speaker.hear(protocol.Snapshot)).service for _ in names} == names


async def test_a_grpc_batch_never_removes_the_instances_that_it_keeps(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    dropped = []
    registry.core.listeners[ServiceChanged].append(lambda change: dropped.extend(change.drop))
    released = watch_lease_event(registry, "released")
    async with connected(registry.server.grpc_port) as client:
        await client.batch(*range(1, 1201))
        await client.batch(*range(601, 1801))
        assert list_ports(registry) == set(range(601, 1801))
        assert {int(key.split(":")[1]) for key in dropped} == set(range(1, 601))
    await released
    assert list_ports(registry) == set()


async def test_a_grpc_write_waits_for_the_batch_before_it(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    started = asyncio.Event()
    registry.core.listeners[ServiceChanged].append(lambda _: started.set())
    async with connected(registry.server.grpc_port) as client:
        batch = asyncio.create_task(client.batch(*range(1, 1102)))
        await started.wait()
        await client.register(9999)
        assert (await batch)[1]["success"]
        assert list_ports(registry) == {9999}

"""Unmodified gRPC libraries balance their calls across the instances that a sidecar serves through xDS."""

import asyncio
import contextlib
import itertools
import sys
import time
from collections import Counter

import grpc
import pytest
import pytest_asyncio
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess
from tests.support.timeouts import TIMEOUT

from rollbook import Client, Entry
from rollbook_common.grpc.xds_bootstrap import make_xds_bootstrap
from sdks import GRPC_BUILDS, until
from sdks.grpc_clients import grpc_client, grpc_servers, scripted_server


def list_libraries(*, excluded=None):
    slow = [name for name in GRPC_BUILDS if name != excluded]
    return ["grpcio", *(pytest.param(name, marks=pytest.mark.thorough) for name in slow)]


@pytest.fixture(scope="module", params=list_libraries())
def library(request):
    return request.param


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def ports():
    """The ports of four gRPC servers."""
    async with grpc_servers(4) as ports:
        yield ports


@contextlib.asynccontextmanager
async def running_sidecar(registry, port, *flags):
    async with LoggedProcess(
        sys.executable, "-c", "from rollbook_sidecar.cli import main; main()", "--registry", registry.address,
        "--lookup-port", "0", "--hooks-port", "0", "--xds-port", str(port), *flags,
    ) as sidecar:  # fmt: skip
        await sidecar.wait_for_log_event("serving")
        yield sidecar
    assert [entry for entry in sidecar.log if entry.get("level") in {"error", "critical"}] == []


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client(library, registry, client_pool, tmp_path_factory):
    """A gRPC client with its own sidecar, which prefers the instances in zone ``a``."""
    client_pool.require(library)
    port = free_port()
    async with (
        running_sidecar(registry, port, "--cluster", "a", "--prefer-zone", "0.1") as sidecar,
        grpc_client(library, make_xds_bootstrap(port), tmp_path_factory.mktemp(library)) as client,
    ):
        yield client
    assert sidecar.find_log_events("xds_update_rejected") == []


def instance(service, port, **fields):
    return Entry(**{"service": service, "ip": "127.0.0.1", "port": port, **fields})


async def publish(session, *entries):
    session.put(*entries)
    await session.confirmed(*(entry.ref for entry in entries))


async def share_of(client, service, port):
    """Measure a port's share of the calls. The standard deviation is at most 0.021."""
    return (await client.call(service, 600))[port] / 600


def versioned(service, port, version, **fields):
    return instance(service, port, metadata={"version": version}, **fields)


async def set_split(registry, service, **percentages):
    split = [{"selector": f"version={name}", "percent": value} for name, value in percentages.items()]
    body = {"balancing": {"split": split}}
    assert (await registry.ask("PUT", f"/services/{service}/settings", body=body))[0] in {200, 201}


async def test_traffic_follows_the_weights_as_they_change(client, session, service, ports):
    a, b, c, d = ports
    await publish(session, instance(service, a), instance(service, b), instance(service, c, weight=6))
    await client.reaches(service, a, b, c)
    assert await share_of(client, service, c) == pytest.approx(0.75, abs=0.12)

    # The new instance shows when the client has applied the update.
    await publish(session, instance(service, c, weight=0.5), instance(service, d, weight=2.5))
    await client.reaches(service, a, b, c, d)
    assert await share_of(client, service, d) == pytest.approx(0.5, abs=0.12)


@pytest.mark.parametrize("change", [{"alive": False}, {"enabled": False}, {"weight": 0}, None], ids=str)
async def test_pushed_changes_move_traffic_without_failing_a_call(client, session, service, ports, change):
    a, b, *_ = ports
    await publish(session, instance(service, a))
    await client.reaches(service, a)
    await publish(session, instance(service, b))
    await client.reaches(service, a, b)
    if change is None:
        await session.deregister(instance(service, a).ref)
    else:
        await publish(session, instance(service, a, **change))
    await client.reaches(service, b)


async def test_replacing_every_instance_at_once_fails_no_call(client, session, service, ports):
    await publish(session, instance(service, ports[0]))
    await client.reaches(service, ports[0])
    # Each replacement has another weight, and arrives while the client is making calls.
    for step, (old, new) in enumerate(itertools.pairwise(ports * 3)):
        entries = instance(service, new, weight=1 + step % 3), instance(service, old, enabled=False)
        await asyncio.gather(client.reaches(service, new), publish(session, *entries))


async def test_calls_stay_in_the_local_zone_while_it_has_instances(client, session, service, ports):
    a, b, *_ = ports
    await publish(session, instance(service, b, cluster="b"))
    await client.reaches(service, b)
    await asyncio.gather(client.reaches(service, a), publish(session, instance(service, a, cluster="a")))
    await asyncio.gather(
        client.reaches(service, b), session.deregister(instance(service, a, cluster="a").ref)
    )


async def test_duplicate_addresses_and_host_names_fail_no_call(client, session, service, ports):
    a, b, c, _ = ports
    await publish(
        session,
        instance(service, a, cluster="b"),
        instance(service, a, cluster="c", weight=2),
        instance(service, free_port(), cluster="b", metadata={"gRPC_port": str(a)}),
        instance(service, free_port(), ip="localhost"),
        instance(service, b),
    )
    await client.reaches(service, a, b)
    await publish(session, instance(service, c))
    await client.reaches(service, a, b, c)


async def test_unreachable_instance_fails_no_call(client, session, service, ports):
    await publish(session, instance(service, ports[0]), instance(service, free_port(), weight=5))
    await client.reaches(service, ports[0])


async def test_metadata_names_the_grpc_port(client, session, service, ports):
    keys = ("grpc-port", "gRPC_port", "gRPC.port")
    entries = [
        instance(service, free_port(), metadata={key: str(port)})
        for key, port in zip(keys, ports[:3], strict=True)
    ]
    await publish(session, *entries)
    await client.reaches(service, *ports[:3])


async def test_only_the_port_named_grpc_is_called(client, session, service, ports):
    a, b, *_ = ports
    named = {"http": a, "grpc": b}
    await publish(session, *(instance(service, n, metadata={"port-name": name}) for name, n in named.items()))
    await client.reaches(service, b)


async def test_host_name_selects_the_group_and_namespace(client, session, service, ports):
    a, b, c, _ = ports
    await publish(
        session,
        instance(service, a),
        instance(service, b, group="shop"),
        instance(service, c, group="shop", namespace="eu"),
    )
    await client.reaches(f"{service}.rollbook", a)
    await client.reaches(f"{service}.shop.group.rollbook", b)
    await client.reaches(f"{service}.shop.group.eu.ns.rollbook", c)
    await client.reaches(service, a)


async def test_unknown_service_fails_only_its_own_calls_until_it_appears(client, session, service, ports):
    a, b, *_ = ports
    unknown = f"{service}-later"
    await publish(session, instance(service, a))
    await client.reaches(service, a)
    for host in (unknown, "orders.bad~group.group.rollbook"):
        (result,) = await client.try_calls(host, 1)
        assert "unavailable" in result.lower()
    await client.reaches(service, a)

    await publish(session, instance(unknown, b))
    await until(lambda: client.try_calls(unknown, 1), lambda results: results == [f"ok 127.0.0.1:{b}"])
    await client.reaches(service, a)


async def test_as_many_calls_can_be_in_flight_as_on_a_direct_connection(client, session, service):
    count = 1200  # gRPC's circuit breaker defaults to 1,024
    everyone = asyncio.Barrier(count)
    async with scripted_server(lambda _: asyncio.wait_for(everyone.wait(), TIMEOUT)) as port:
        await publish(session, instance(service, port))
        for target in (f"127.0.0.1:{port}", f"xds:///{service}"):
            results = await client.try_concurrent_calls(target, count)
            assert Counter(results) == {f"ok 127.0.0.1:{port}": count}


async def test_changing_a_split_fails_no_call(client, registry, session, service, ports):
    a, b, c, _ = ports
    await publish(session, instance(service, a), versioned(service, b, "v2"), versioned(service, c, "v3"))
    await client.reaches(service, a, b, c)
    steps = [
        ({"v2": 0}, (a, c)),
        ({"v2": 50, "v3": 0}, (a, b)),
        ({"v2": 100}, (b,)),
        ({"v3": 40, "v2": 60}, (b, c)),
        ({"v2": 0, "v3": 50}, (a, c)),
        ({}, (a, b, c)),
        ({"v3": 100}, (c,)),
        ({"v2": 30, "v3": 30}, (a, b, c)),
    ]
    for split, expected in steps * 2:
        await asyncio.gather(client.reaches(service, *expected), set_split(registry, service, **split))

    async def change_without_waiting():
        for split, _ in steps * 3:
            await set_split(registry, service, **split)
        await set_split(registry, service, v2=100)

    changing = asyncio.create_task(change_without_waiting())
    while not changing.done():
        await client.call(service, 20)
    await asyncio.gather(client.reaches(service, b), changing)


async def test_fallback_takes_over_from_a_subset_without_instances(client, registry, session, service, ports):
    a, b, c, d = ports
    versions = {a: "v1", b: "v2", c: "v3", d: "v4"}

    async def enable(*enabled):
        entries = (versioned(service, n, name, enabled=n in enabled) for n, name in versions.items())
        # Enable instances first, so that the service always has one.
        await publish(session, *sorted(entries, key=lambda entry: not entry.enabled))

    await set_split(registry, service, v2=20, v3=30, v4=0)
    await enable(a, d)
    await client.reaches(service, a)
    for expected in ((a, b), (b,), (d,), (a, b, c), (a, c), (b, c)):
        await asyncio.gather(client.reaches(service, *expected), enable(*expected, d))
    assert await share_of(client, service, b) == pytest.approx(0.2, abs=0.1)


async def test_fallback_takes_over_from_an_unreachable_subset(client, registry, session, service, ports):
    a, b, *_ = ports
    await set_split(registry, service, v2=70, v3=20)
    await publish(
        session,
        instance(service, a, cluster="b"),
        versioned(service, free_port(), "v2", cluster="a"),
        versioned(service, b, "v3", cluster="a"),
    )
    await client.reaches(service, a, b)
    assert await share_of(client, service, b) == pytest.approx(0.2, abs=0.1)


@pytest.mark.parametrize("percent", [0, 20])
async def test_canary_does_not_take_over_from_an_unreachable_fallback(
    client, registry, session, service, ports, percent
):
    await set_split(registry, service, v2=percent)
    await publish(session, instance(service, free_port()), versioned(service, ports[0], "v2", cluster="a"))
    share = (await client.try_calls(service, 600)).count(f"ok 127.0.0.1:{ports[0]}") / 600
    assert share == pytest.approx(percent / 100, rel=0.5)


@pytest.mark.parametrize("percent", [5, 95])
async def test_first_calls_of_new_channels_follow_a_split(client, registry, session, service, ports, percent):
    *stable, canary = ports
    await set_split(registry, service, v2=percent)
    await publish(session, *(instance(service, port) for port in stable), versioned(service, canary, "v2"))
    # The suffix is not case-sensitive, and the client opens a channel for each spelling.
    spellings = itertools.product(*zip("rollbook", "ROLLBOOK", strict=True))
    served = Counter()
    for letters in itertools.islice(spellings, 50):
        served += await client.call(f"{service}.{''.join(letters)}", 1)
    # A subset at 5% exceeds this bound once in ten million runs.
    assert (served[canary] if percent == 5 else 50 - served[canary]) <= 13


async def test_split_outlasts_a_restart_without_a_cache(library, start_registry, ports, tmp_path):
    a, b, c, _ = ports
    registry, client_pool = await start_registry()
    client_pool.require(library)
    port = free_port()
    async with (
        Client(registry.address) as session,
        grpc_client(library, make_xds_bootstrap(port), tmp_path) as client,
    ):
        await set_split(registry, "orders", v2=50, v3=0)
        await publish(
            session, instance("orders", a), versioned("orders", b, "v2"), versioned("orders", c, "v3")
        )
        async with running_sidecar(registry, port):
            await client.reaches("orders", a, b)
        await set_split(registry, "orders", v2=0, v3=50)
        await client.reaches("orders", a, b)
        async with running_sidecar(registry, port) as sidecar:
            await client.reaches("orders", a, c)
        assert sidecar.find_log_events("xds_update_rejected") == []


# grpc-java receives no ejection settings, because they can make it drop connections.
@pytest.mark.parametrize("library", list_libraries(excluded="grpc-java"), indirect=True)
@pytest.mark.parametrize("weight", [1, 2], ids=["same locality", "own locality"])
async def test_failing_instance_is_ejected_until_it_recovers(
    library, registry, client_pool, session, service, ports, tmp_path, weight
):
    client_pool.require(library)
    port, is_failing = free_port(), True

    async def fail(context):
        if is_failing:
            await context.abort(grpc.StatusCode.INTERNAL, "broken")

    async with (
        scripted_server(fail) as bad,
        running_sidecar(registry, port, "--outlier-time", "0.5"),
        grpc_client(library, make_xds_bootstrap(port), tmp_path) as client,
    ):
        await publish(session, instance(service, ports[0]), instance(service, bad, weight=weight))
        await until(lambda: client.try_calls(service, 30), lambda results: "broken" in str(results))
        await until(lambda: client.try_calls(service, 30), lambda results: "error" not in str(results))
        is_failing = False
        await client.reaches(service, ports[0], bad)


@pytest.mark.thorough
@pytest.mark.parametrize("count", [1, 2, 3])
async def test_last_instance_is_never_ejected(
    library, registry, client_pool, session, service, tmp_path, count
):
    client_pool.require(library)
    port = free_port()
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        for _ in range(count):
            server = scripted_server(lambda context: context.abort(grpc.StatusCode.NOT_FOUND, "no order"))
            await publish(session, instance(service, await enter(server)))
        await enter(running_sidecar(registry, port, "--outlier-time", "0.2", "--outlier-share", "1"))
        client = await enter(grpc_client(library, make_xds_bootstrap(port), tmp_path))
        await client.try_calls(service, 1)
        # Nothing signals that a client has checked for outliers, so keep calling for several intervals.
        deadline = time.monotonic() + 1.5
        while time.monotonic() < deadline:
            assert [
                result for result in await client.try_calls(service, 30) if "no order" not in result
            ] == []


@pytest.mark.thorough
async def test_sixteen_workers_call_33_services(registry, session, service, ports, tmp_path):
    names, port = [f"{service}-{n}" for n in range(33)], free_port()
    await publish(session, *(instance(name, ports[0]) for name in names))
    async with running_sidecar(registry, port) as sidecar, contextlib.AsyncExitStack() as stack:
        for _ in range(16):
            worker = await stack.enter_async_context(
                grpc_client("grpcio", make_xds_bootstrap(port), tmp_path)
            )
            for name in names:
                assert await worker.call(name, 1) == {ports[0]: 1}
    assert (
        sidecar.find_log_events("xds_connection_closed")
        == sidecar.find_log_events("xds_stream_refused")
        == []
    )


async def test_calls_continue_without_the_registry_and_the_sidecar(library, start_registry, ports, tmp_path):
    a, b, c, _ = ports
    registry, client_pool = await start_registry()
    client_pool.require(library)
    port, cache = free_port(), ("--cache-dir", str(tmp_path / "cache"))
    async with (
        Client(registry.address) as session,
        grpc_client(library, make_xds_bootstrap(port), tmp_path) as client,
    ):
        await publish(session, instance("orders", a), instance("orders", b))
        async with running_sidecar(registry, port, *cache):
            await client.reaches("orders", a, b)
            await registry.stop(kill=True)
            await session.wait_disconnected()
            await client.reaches("orders", a, b)
        await client.reaches("orders", a, b)

        async with running_sidecar(registry, port, *cache):
            # A new client depends entirely on the cache that the previous sidecar saved.
            async with grpc_client(library, make_xds_bootstrap(port), tmp_path) as newcomer:
                await newcomer.reaches("orders", a, b)
            await registry.start()
            await publish(session, instance("orders", c))
            await client.reaches("orders", a, b, c)

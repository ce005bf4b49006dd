"""Nacos gRPC clients share compressed lists, and receive no list that they already have."""

import asyncio
import contextlib

import grpc
import pytest
from tests.support.nacos.grpc_client import connected, ports
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.timeouts import until

from rollbook import protocol
from rollbook_common.grpc.compressed_message import CompressedMessage
from rollbook_common.grpc.framing import GrpcFraming
from rollbook_common.program.pausable_computations import BYTES_PER_STEP
from rollbook_registry.api.nacos.grpc import compression
from rollbook_registry.api.nacos.grpc.client_state import GrpcSubscriber

pytestmark = pytest.mark.slow

NO_GZIP = [("grpc.compression_enabled_algorithms_bitset", 1 << grpc.Compression.NoCompression)]
SIZES = {"compressed at once": 200, "compressed in steps": 800, "encoded in steps": 1200}
sizes = pytest.mark.parametrize("size", SIZES.values(), ids=SIZES)


@pytest.fixture
async def registry(start):
    return await start(nacos_grpc=True, grpc_port=0)


@pytest.fixture
async def provider(registry):
    session = await registry.open_raw_session()
    await session.attach()
    return session


@pytest.fixture
async def connect(registry):
    async with contextlib.AsyncExitStack() as stack:
        yield lambda options=(), **fields: stack.enter_async_context(
            connected(registry.server.grpc_port, options=options, **fields)
        )


@pytest.fixture
def sent(monkeypatch):
    """The messages that the registry sends on streams, and its large or compressed responses."""
    messages, send = [], GrpcFraming.send_message

    def record(framing, call, data):
        messages.append(data)
        send(framing, call, data)

    monkeypatch.setattr(GrpcFraming, "send_message", record)
    return messages


async def wait_for_barrier(provider):
    done = await provider.ask(protocol.Barrier(id=7, services=[ORDERS]), protocol.Done)
    assert done.complete


@sizes
async def test_a_list_is_compressed_once_for_the_callers_that_accept_gzip(provider, connect, sent, size):
    expected = list(range(1, size + 1))
    await provider.register(*map(an_entry, expected))
    callers = [await connect(), await connect(), await connect(), await connect(NO_GZIP)]
    sent.clear()
    for caller in callers:
        assert ports((await caller.subscribe())[1]["serviceInfo"]) == expected
        assert ports((await caller.about("ServiceQueryRequest"))[1]["serviceInfo"]) == expected
    await provider.register(an_entry(size + 1))
    for caller in callers:
        assert ports(await caller.pushed()) == [*expected, size + 1]
    compressed = [message for message in sent if isinstance(message, CompressedMessage)]
    plain = [message for message in sent if not isinstance(message, CompressedMessage)]
    # Each caller receives two responses and two pushes.
    assert (len(compressed), len(set(map(id, compressed))), len(plain)) == (3 * 4, 4, 4)
    assert max(map(len, compressed)) * 20 < min(map(len, plain))


async def test_a_response_still_echoes_its_request_id(provider, connect):
    await provider.register(*map(an_entry, range(1, 50)))
    caller = await connect()
    for request_id in ("", "7", "8", ""):
        _, response = await caller.about("ServiceQueryRequest", requestId=request_id)
        assert (response.get("requestId", ""), len(response["serviceInfo"]["hosts"])) == (request_id, 49)


async def test_compressed_responses_count_toward_the_cache_and_leave_with_their_list(
    registry, provider, connect
):
    await provider.register(*map(an_entry, range(1, 50)))
    cache = registry.server.nacos_grpc._context.service_info_cache
    await (await connect(NO_GZIP)).about("ServiceQueryRequest")
    without_variant, caller = cache.cached_bytes, await connect()
    await caller.about("ServiceQueryRequest")
    assert cache.cached_bytes > without_variant
    await provider.ask(protocol.Deregister(id=2, entries=[a_ref(1)]))
    assert ports((await caller.about("ServiceQueryRequest"))[1]["serviceInfo"]) == list(range(2, 50))
    cache._evict_service(ORDERS)
    assert cache.cached_bytes == 0


async def test_the_event_loop_keeps_running_while_a_huge_list_is_compressed(provider, connect, monkeypatch):
    iterations, seen, make_compressor = [0], [], compression.zlib_ng.compressobj

    class Compressor:
        def __init__(self, *arguments, **options):
            self.inner = make_compressor(*arguments, **options)
            self.flush = self.inner.flush

        def compress(self, data):
            assert len(data) <= BYTES_PER_STEP
            seen.append(iterations[0])
            return self.inner.compress(data)

    async def count_iterations():
        while True:
            iterations[0] += 1
            await asyncio.sleep(0)

    await provider.register(*(an_entry(port, metadata={"k": "v" * 8000}) for port in range(1, 50)))
    caller = await connect()
    monkeypatch.setattr("rollbook_common.program.pacing.SLICE_SECONDS", 0)
    monkeypatch.setattr(compression.zlib_ng, "compressobj", Compressor)
    counting = asyncio.create_task(count_iterations())
    await caller.subscribe()
    counting.cancel()
    assert len(set(seen)) == len(seen) > 20


@pytest.mark.parametrize("size", [1, *SIZES.values()])
async def test_a_pod_that_is_not_ready_causes_no_push_and_barriers_complete(provider, connect, size):
    await provider.register(*map(an_entry, range(1, size + 1)))
    caller = await connect()
    await caller.subscribe()
    await provider.register(an_entry(5000, alive=False))
    await wait_for_barrier(provider)
    await provider.ask(protocol.Deregister(id=2, entries=[a_ref(5000)]))
    await wait_for_barrier(provider)
    await provider.register(an_entry(5001))
    assert ports(await caller.pushed()) == [*range(1, size + 1), 5001]


async def test_a_barrier_waits_for_an_equal_list_that_is_still_in_flight(registry, provider, connect):
    await provider.register(an_entry(1), an_entry(2))
    caller, completed = await connect(), []
    await caller.subscribe()
    await provider.register(an_entry(2, alive=False))
    _, push = await caller.hear("NotifySubscriberRequest")
    await provider.ask(protocol.Deregister(id=2, entries=[a_ref(2)]))
    registry.core.subscriptions.add_subscriber_barrier([ORDERS], lambda: completed.append(True))
    await caller.ask("HealthCheckRequest")
    assert not completed
    await caller.acknowledge(push["requestId"])
    await until(lambda: completed)
    await provider.register(an_entry(3))
    assert ports(await caller.pushed()) == [1, 3]


async def test_subscribing_again_pushes_the_same_list_again(provider, connect):
    await provider.register(an_entry(1))
    caller = await connect()
    await caller.subscribe()
    await wait_for_barrier(provider)
    await caller.subscribe(first=False)
    assert ports(await caller.pushed()) == [1]


async def test_a_list_is_pushed_again_if_a_lookup_saw_a_change_that_was_reverted(
    registry, provider, connect, monkeypatch
):
    timers = []
    monkeypatch.setattr(GrpcSubscriber, "push_seconds", 1.0)
    monkeypatch.setattr("rollbook_registry.discovery.subscriptions.push_rounds.PAUSE_FACTOR", 3600)
    monkeypatch.setattr("rollbook_registry.discovery.subscriptions.push_rounds.MAX_PAUSE_SECONDS", 3600)
    registry.core.subscriptions.call_later = lambda _, callback: timers.append(callback)
    caller = await connect()
    await caller.subscribe()
    await provider.register(an_entry(1))
    await caller.pushed()
    await provider.register(an_entry(2))
    _, response = await caller.about("ServiceQueryRequest")
    assert ports(response["serviceInfo"]) == [1, 2]
    await provider.ask(protocol.Deregister(id=2, entries=[a_ref(2)]))
    await until(lambda: timers)
    timers.pop()()
    push = await caller.pushed()
    assert ports(push) == [1]
    assert push["lastRefTime"] > response["serviceInfo"]["lastRefTime"]


@pytest.mark.parametrize("is_changed", [True, False])
async def test_a_java_client_is_pushed_a_change_again_that_its_response_may_have_replaced(
    registry, provider, connect, is_changed
):
    await provider.register(an_entry(1))
    timers, caller = [], await connect(clientVersion="Nacos-Java-Client:v2.5.1")
    registry.core.subscriptions.call_later = lambda _, callback: timers.append(callback)
    await caller.subscribe()
    if is_changed:
        await provider.register(an_entry(2))
        assert ports(await caller.pushed()) == [1, 2]
    await wait_for_barrier(provider)
    # The client's thread processes the response only now, and so it holds the first list.
    timers.pop(0)()
    if is_changed:
        assert ports(await caller.pushed()) == [1, 2]
    registry.core.subscriptions.call_later = asyncio.get_running_loop().call_later
    await provider.register(an_entry(3))
    assert 3 in ports(await caller.pushed())


@pytest.mark.parametrize("agent", ["Nacos-Go-Client:v2.3.5", "Nacos-Python-Client:v3.2.0"])
async def test_a_subscription_renews_an_old_timestamp_without_a_push_to_others(
    registry, provider, connect, agent
):
    now = [2_000_000_000_000]
    registry.server.nacos_grpc._context.service_info_cache._ref_times._clock = lambda: now[0]
    await provider.register(an_entry(1))
    callers, start = [await connect(clientVersion=agent) for _ in range(3)], now[0]
    for caller, age, expected in zip(callers, (0, 1000, 1001), (0, 0, 1001), strict=True):
        now[0] = start + age
        assert (await caller.subscribe())[1]["serviceInfo"]["lastRefTime"] == start + expected
    await provider.register(an_entry(2))
    assert ports(await callers[0].pushed()) == [1, 2]


async def test_the_last_change_of_a_burst_arrives_after_a_real_pause(provider, connect, monkeypatch):
    monkeypatch.setattr(GrpcSubscriber, "push_seconds", 0.02)
    caller = await connect()
    await caller.subscribe()
    for port in range(1, 6):
        await provider.register(an_entry(port))
    while ports(await caller.pushed()) != [1, 2, 3, 4, 5]:
        pass
    await wait_for_barrier(provider)

"""Tests for a service's proxy timeout and number of attempts, and for deadlines that extend the timeout."""

import asyncio

import pytest
from tests.support.sidecar.proxy_peers import GET, OK, Backend, connected, port_of
from tests.support.timeouts import NEVER

from rollbook.model.proxy_settings import ProxySettings

pytestmark = pytest.mark.slow


async def slow(head, reader, writer):
    await asyncio.sleep(0.4)
    return OK


async def hang(head, reader, writer):
    await reader.read()


@pytest.mark.parametrize(
    ("behavior", "settings", "header", "status", "attempts"),
    [
        (hang, ProxySettings(), b"", 504, 3),
        (hang, ProxySettings(attempts=1), b"", 504, 1),
        (hang, ProxySettings(attempts=2), b"", 504, 2),
        (hang, ProxySettings(timeout=60, attempts=1), b"X-Rollbook-Deadline: 300ms\r\n", 504, 1),
        (slow, ProxySettings(), b"X-Rollbook-Deadline: 200s\r\n", 200, 1),
        (slow, ProxySettings(timeout=60), b"", 200, 1),
        (None, ProxySettings(attempts=1), b"", 502, 1),
        (None, ProxySettings(attempts=4), b"", 502, 4),
    ],
)
async def test_proxy_applies_the_configured_timeout_and_attempt_limit(
    proxy, registry, behavior, settings, header, status, attempts
):
    registry.proxy = settings
    # An instance that responds immediately must not time out if the machine stalls.
    answer_timeout = NEVER if behavior is None else 0.1
    a, b, c, d = backends = [Backend(behavior) for _ in range(4)]
    async with (
        a,
        b,
        c,
        d,
        proxy(*backends, proxy_answer_timeout=answer_timeout) as caller,
        connected(port_of(caller)) as client,
    ):
        head, _ = await client.ask(GET.replace(b"Host", header + b"Host"))
    assert (int(head.split()[1]), sum(len(each.heads) for each in backends)) == (status, attempts)


async def test_deadline_that_extends_the_timeout_survives_a_hung_instance(proxy):
    async with (
        Backend(hang) as bad,
        Backend() as good,
        proxy(bad, good, proxy_answer_timeout=0.1) as caller,
        connected(port_of(caller)) as client,
    ):
        while not bad.heads:
            _, body = await client.ask(GET.replace(b"Host", b"X-Rollbook-Deadline: 2s\r\nHost"))
            assert body == b"ok"


async def test_changed_settings_take_effect_without_a_change_of_instances(
    proxy, registry, service, eventually
):
    async with (
        Backend(hang, slow) as backend,
        proxy(backend, proxy_answer_timeout=0.1) as caller,
        connected(port_of(caller)) as client,
    ):
        assert b" 504 " in (await client.ask(GET))[0]
        registry.proxy = ProxySettings(timeout=60)
        await registry.push("orders", backend.instance)
        cache = caller.sidecar.cache
        await eventually(lambda: cache.get_cached_service(service("orders")).snapshot.proxy.timeout)
        assert (await client.ask(GET))[1] == b"ok"
        assert [saved.proxy for saved in cache.export_lists(0.0)] == [registry.proxy]

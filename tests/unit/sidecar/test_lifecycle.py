"""Tests for registration, health checks, and draining, using an in-process sidecar."""

import asyncio
import ipaddress
import ssl

import pytest
from structlog.testing import capture_logs
from tests.support.network.certificates import Authority
from tests.support.timeouts import NEVER, TIMEOUT

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_sidecar.lifecycle import own_address

pytestmark = pytest.mark.slow

KEY = {"X-Rollbook-Drain": "0123abcd"}
ORDERS = {"service": "orders", "ports": "8080", "ip": "10.0.0.7", "drain_secret": "0123abcd"}


async def application(port: int = 0) -> tuple[asyncio.Server, int]:
    async def accept(_, writer):
        writer.close()

    server = await asyncio.start_server(accept, "127.0.0.1", port)
    return server, server.sockets[0].getsockname()[1]


def states(registry) -> list[bool]:
    return [ref not in registry.down for ref in registry.entries]


async def test_nothing_is_registered_without_a_service(registry, run):
    async with run(registry.address) as caller:
        await caller.get("/services/orders")
        assert registry.received(protocol.Attach) == []
        _, health = await caller.get("/healthz")
        assert health["registration"] == "idle"


async def test_sidecar_registers_and_releases_its_lease_on_shutdown(registry, run, eventually):
    async with run(registry.address, **ORDERS, owner="uid-1") as caller:
        await eventually(lambda: caller.sidecar.registrar.state == "registered")
        (entry,) = registry.entries.values()
        assert (entry.ip, entry.port, entry.owner, entry.alive) == ("10.0.0.7", 8080, "uid-1", True)
        assert registry.received(protocol.Release) == []
    assert len(registry.received(protocol.Release)) == 1
    assert registry.entries == {}


async def test_unreadable_interface_addresses_keep_the_registration(registry, run, monkeypatch):
    attempts = asyncio.Queue()

    def refused():
        attempts.put_nowait("once more")
        raise OSError(97, "Address family not supported by protocol")

    monkeypatch.setattr(own_address, "list_interface_addresses", refused)
    async with run(registry.address, service="orders", ports="8080", reread_interval=0.1):
        await registry.until(lambda: registry.entries)
        async with asyncio.timeout(TIMEOUT):
            assert [await attempts.get() for _ in range(2)]
        assert [e.ip for e in registry.entries.values()] == ["127.0.0.1"]


async def test_instance_becomes_unhealthy_when_its_address_is_lost(registry, run, monkeypatch):
    addresses = [ipaddress.ip_address("127.0.0.1")]
    monkeypatch.setattr(own_address, "list_interface_addresses", lambda: addresses)
    settings = {"service": "orders", "ports": "8080", "preferred_networks": ("127.0.0.0/8",)}
    async with run(registry.address, **settings, reread_interval=0.1):
        await registry.until(lambda: states(registry) == [True])
        addresses.clear()
        await registry.until(lambda: states(registry) == [False])


async def test_state_is_registering_without_an_address(registry, run, eventually):
    settings = {"service": "orders", "ports": "8080", "preferred_networks": ("2001:db8::/32",)}
    async with run(registry.address, **settings) as caller:
        await eventually(lambda: caller.sidecar.client.connected)
        _, health = await caller.get("/healthz")
        assert health["registration"] == "registering"
        assert registry.entries == {}


async def test_registered_address_faces_the_registry(registry, run, eventually):
    async with run(registry.address, service="orders", ports="8080"):
        await eventually(lambda: registry.entries)
        assert [e.ip for e in registry.entries.values()] == ["127.0.0.1"]


async def test_healthy_after_the_first_successful_check(registry, run, eventually, free_port):
    port = free_port()
    settings = {**ORDERS, "ip": "127.0.0.1", "ports": str(port), "health_check": "tcp", "check_interval": 0.1}
    async with run(registry.address, **settings):
        await eventually(lambda: registry.entries)
        assert states(registry) == [False]
        server, _ = await application(port)
        async with server:
            await eventually(lambda: states(registry) == [True])
        # Each health change triggers an immediate heartbeat.
        await eventually(lambda: states(registry) == [False])
        server, _ = await application(port)
        async with server:
            await eventually(lambda: states(registry) == [True])


async def test_each_port_has_its_own_health(registry, run, eventually, free_port):
    server, port = await application()
    other = free_port()
    settings = {**ORDERS, "ip": "127.0.0.1", "ports": f"a={port},b={other}", "health_check": "tcp"}
    async with server, run(registry.address, **settings):
        await eventually(lambda: sorted(states(registry)) == [False, True])
        alive = {ref.port: ref not in registry.down for ref in registry.entries}
        assert alive == {port: True, other: False}


async def test_new_registration_has_the_current_health(registry, run, eventually):
    server, port = await application()
    settings = {**ORDERS, "ip": "127.0.0.1", "ports": str(port), "health_check": "tcp"}
    async with server, run(registry.address, **settings):
        await eventually(lambda: states(registry) == [True])
        await registry.stop()
        registry.frames.clear()
        registry.entries.clear()
        await registry.start()
        await eventually(lambda: registry.entries)
        assert [e.alive for e in registry.received(protocol.Register)[0].entries] == [True]


async def test_short_timings_send_frequent_heartbeats(registry, run, eventually):
    registry.heartbeat_interval = NEVER
    async with run(registry.address, **ORDERS, heartbeat_interval=0.3):
        await eventually(lambda: registry.received(protocol.Beat))


async def test_sidecar_stops_registering_after_410_but_serves_lookups(registry, run, eventually):
    registry.refusals[protocol.Register] = Problem("pod_terminating", "the pod is terminating")
    async with run(registry.address, **ORDERS) as caller:
        await eventually(lambda: caller.sidecar.registrar.state == "dismissed")
        registry.refusals.clear()
        await registry.stop()
        registry.frames.clear()
        await registry.start()
        response, _ = await caller.get("/services/orders")
        assert response.status == 200
        await registry.until(lambda: registry.received(protocol.Subscribe))
        assert registry.received(protocol.Register) == []


async def test_heartbeat_rejected_with_410_ends_the_registration(registry, run, eventually):
    async with run(registry.address, **ORDERS, heartbeat_interval=0.3) as caller:
        await eventually(lambda: caller.sidecar.registrar.state == "registered")
        registry.refusals[protocol.Beat] = Problem("pod_gone", "the pod is gone")
        await eventually(lambda: caller.sidecar.registrar.state == "dismissed")


async def test_forbidden_registration_is_retried(registry, run, eventually):
    registry.refusals[protocol.Register] = Problem("forbidden", "not yours")
    async with run(registry.address, **ORDERS) as caller:
        await eventually(lambda: caller.sidecar.registrar.state == "refused")
        registry.refusals.clear()
        await eventually(lambda: caller.sidecar.registrar.state == "registered")
        assert len(registry.entries) == 1


async def test_token_is_read_at_each_connection(registry, run, tmp_path, eventually, monkeypatch):
    token = tmp_path / "token"
    token.write_text("first\n")
    shown = []
    session = registry._session

    async def listen(request):
        shown.append(request.headers.get("Authorization"))
        return await session(request)

    monkeypatch.setattr(registry, "_session", listen)
    await registry.stop()
    await registry.start()
    async with run(registry.address, token_file=token):
        await eventually(lambda: shown == ["Bearer first"])
        token.write_text("second")
        await registry.stop()
        await registry.start()
        await eventually(lambda: shown[-1] == "Bearer second")


async def test_unreadable_token_does_not_stop_lookups(registry, run, tmp_path, eventually):
    token = tmp_path / "token"
    async with run(registry.address, token_file=token, first_lookup_timeout=0.05) as caller:
        response, _ = await caller.get("/services/orders")
        assert response.status == 503
        token.write_bytes(b"\xff not\na token")
        await asyncio.sleep(0.3)
        assert not caller.sidecar.client.connected
        token.write_text("here-now")
        await eventually(lambda: caller.sidecar.client.connected)


async def test_outage_is_logged_once(absent_registry, run, eventually, monkeypatch):
    monkeypatch.setattr("rollbook_sidecar.app.OUTAGE_WARNING_DELAY", 0.02)
    with capture_logs() as logs:
        async with run(absent_registry):
            await eventually(lambda: [line for line in logs if "Connect call" in line.get("reason", "")])
            await asyncio.sleep(0.1)
    reasons = [line["reason"] for line in logs if line["event"] == "registry_unreachable"]
    assert len([reason for reason in reasons if reason != "no response yet"]) == 1


async def test_outage_is_logged_again_when_its_cause_changes(
    free_port, run, eventually, monkeypatch, tmp_path, caplog
):
    monkeypatch.setattr("rollbook_sidecar.app.OUTAGE_WARNING_DELAY", 0.02)
    port, untrusted = free_port(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    untrusted.load_cert_chain(*Authority(tmp_path).issue())
    with capture_logs() as logs:

        def latest_reason():
            return ["", *(line["reason"] for line in logs if line["event"] == "registry_unreachable")][-1]

        async with run(
            f"rollbooks://127.0.0.1:{port}", registry_ca=Authority(tmp_path, "ours").pem
        ) as caller:
            await eventually(lambda: "Connect call failed" in latest_reason())
            async with await asyncio.start_server(print, "127.0.0.1", port, ssl=untrusted):
                await eventually(lambda: "certificate verify failed" in latest_reason())
                _, health = await caller.get("/healthz")
    assert "certificate verify failed" in health["connection_error"]
    # The SDK logs the new cause too, because the operator, the bridge, and applications rely on its log.
    warnings = [record.getMessage() for record in caplog.records if record.name == "rollbook.client"]
    assert ["certificate verify failed" in warning for warning in warnings] == [False, True]


async def test_outage_log_has_a_reason_before_any_failure(run, eventually, monkeypatch):
    async def say_nothing(reader, writer):
        await reader.read()
        writer.close()

    monkeypatch.setattr("rollbook_sidecar.app.OUTAGE_WARNING_DELAY", 0.02)
    silent = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    with capture_logs() as logs:
        async with silent, run(f"127.0.0.1:{silent.sockets[0].getsockname()[1]}"):
            await eventually(lambda: [line for line in logs if line["event"] == "registry_unreachable"])
    (entry,) = [line for line in logs if line["event"] == "registry_unreachable"]
    assert entry["reason"]


async def test_terminating_pod_deregisters_and_waits_for_its_subscribers(registry, run, eventually):
    registry.barrier_opens.clear()
    async with run(registry.address, **ORDERS, hooks_host="127.0.0.1") as caller:
        await eventually(lambda: caller.sidecar.registrar.state == "registered")
        await caller.get("/drain/self", hooks=True, headers=KEY)
        waits = [asyncio.create_task(caller.get("/drain/wait", hooks=True, headers=KEY)) for _ in range(2)]
        await registry.until(lambda: registry.received(protocol.Barrier))
        kinds = [type(f) for f in registry.frames]
        assert kinds.index(protocol.Deregister) < kinds.index(protocol.Barrier)
        assert registry.received(protocol.Barrier)[0].services == [("public", "DEFAULT_GROUP", "orders")]
        assert not any(w.done() for w in waits)
        registry.barrier_opens.set()
        for response, drained in await asyncio.gather(*waits):
            assert (response.status, drained["outcome"]) == (200, "acknowledged")
        assert len(registry.received(protocol.Barrier)) == 1
        assert registry.entries == {}

        await registry.stop()
        registry.frames.clear()
        await registry.start()
        await eventually(lambda: caller.sidecar.client.connected)
        response, _ = await caller.get("/services/orders")
        assert response.status == 200
        assert registry.received(protocol.Register) == []


async def test_restarted_container_is_unhealthy_until_it_works_again(registry, run, free_port, eventually):
    port = free_port()
    settings = {**ORDERS, "ip": "127.0.0.1", "ports": str(port), "health_check": "tcp"}
    server, _ = await application(port)
    async with run(registry.address, **settings, check_interval=0.1, hooks_host="127.0.0.1") as caller:
        await registry.until(lambda: states(registry) == [True])
        _, drained = await caller.get("/drain/wait", hooks=True, headers=KEY)
        assert drained["outcome"] == "acknowledged"
        assert states(registry) == [False]
        frames = [f for f in registry.frames if isinstance(f, (protocol.Beat, protocol.Barrier))]
        assert frames[-2].down
        assert isinstance(frames[-1], protocol.Barrier)
        with capture_logs() as logs:
            server.close()
            await eventually(lambda: [line for line in logs if line["event"] == "application_ended"])
        again, _ = await application(port)
        async with again:
            await registry.until(lambda: states(registry) == [True])
    assert registry.received(protocol.Deregister) == []


async def test_sidecar_hook_deregisters(registry, run, eventually):
    async with run(registry.address, **ORDERS, hooks_host="127.0.0.1") as caller:
        await eventually(lambda: registry.entries)
        response, _ = await caller.get("/drain/self", hooks=True, headers=KEY)
        assert response.status == 200
        await registry.until(lambda: not registry.entries)


async def test_drain_needs_the_secret(registry, run, eventually):
    async with run(registry.address, **ORDERS, hooks_host="127.0.0.1") as caller:
        await eventually(lambda: registry.entries)
        response, _ = await caller.get("/drain/wait", hooks=True)
        assert response.status == 403
        _, health = await caller.get("/healthz")
        assert health["registration"] == "registered"
        assert registry.received(protocol.Deregister) == []


async def test_drain_during_an_outage_ends_in_time(registry, run, eventually):
    async with run(registry.address, **ORDERS, hooks_host="127.0.0.1", drain_timeout=0.1) as caller:
        await eventually(lambda: caller.sidecar.registrar.state == "registered")
        await registry.stop()
        await eventually(lambda: not caller.sidecar.client.connected)
        await caller.get("/drain/self", hooks=True, headers=KEY)
        _, drained = await caller.get("/drain/wait", hooks=True, headers=KEY)
        assert drained["outcome"] == "unreachable"
        registry.frames.clear()
        await registry.start()
        await registry.until(lambda: registry.received(protocol.Deregister))
        assert registry.received(protocol.Register) == []


async def test_port_in_use_is_reported_with_its_flag(registry, run, free_port):
    server, port = await application()
    async with server:
        with pytest.raises(Exception, match="--lookup-port"):
            async with run(registry.address, lookup_port=port):
                pass
        with pytest.raises(Exception, match="--hooks-port"):
            async with run(registry.address, hooks_port=port):
                pass

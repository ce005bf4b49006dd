"""Tests for the health checks that the registry runs on pods while the operator is unavailable."""

import asyncio

import msgspec
import pytest
from tests.support.registry.catalog import SimulatedCatalog
from tests.support.timeouts import TIMEOUT, until

from rollbook.client import Client
from rollbook.model import Entry
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.checks import checker as module
from rollbook_registry.discovery.checks.checker import UnverifiedInstanceChecker
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeResult


@pytest.fixture
def fast_refresh(monkeypatch):
    monkeypatch.setattr(module, "REFRESH_INTERVAL", 0.05)


def entry(port, **more):
    return Entry(service="orders", ip="127.0.0.1", port=port, owner=f"uid-{port}", ready=True, **more)


@pytest.mark.slow
async def test_an_unreachable_instance_is_unhealthy_until_an_operator_returns(start, fast_refresh):
    server = await start(
        heartbeat_interval=0.2, unhealthy_after=0.5, check_interval=0.5, check_timeout=0.5, check_failures=1
    )
    requested = asyncio.Event()

    def answer(_, writer):
        requested.set()
        writer.close()

    listening = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    ending = await asyncio.start_server(answer, "127.0.0.1", 0)
    port, late = (one.sockets[0].getsockname()[1] for one in (listening, ending))
    async with Client(server.address) as reader, listening:
        seen = await reader.subscribe("orders")
        operator = Client(server.address, kind="operator", epoch=1)
        operator.start()
        # Nothing listens on port 9, which simulates a pod that a NetworkPolicy blocks.
        operator.put(entry(port), entry(late), entry(9), entry(10, beats_required=True))
        await until(lambda: {i.port: i.healthy for i in seen.instances} == {port: True, late: True, 9: True})
        await operator.aclose(release=False)
        await asyncio.wait_for(requested.wait(), TIMEOUT)
        ending.close()
        await until(lambda: {i.port: i.healthy for i in seen.instances} == {port: True, late: False, 9: True})
        assert all(i.unconfirmed for i in seen.instances)
        async with Client(server.address, kind="operator", epoch=2) as successor:
            successor.put(entry(port), entry(late))
            successor.synced()
            await until(lambda: [i.healthy for i in seen.instances] == [True, True])
            assert not any(i.unconfirmed for i in seen.instances)


async def test_no_instance_is_removed_during_a_ten_minute_operator_outage():
    state = SimulatedCatalog()
    steady, _dying, unreachable = pods = [entry(port) for port in (1, 2, 3)]
    state.enter("operator", *pods, operator=True, epoch=1)
    state.synced("operator")
    state.detach("operator")
    died = 200.0

    async def fake_probe(target, *, timeout):
        reachable = target.port == 1 or (target.port == 2 and state.now < died)
        return ProbeResult(ProbeOutcome.PASSED if reachable else ProbeOutcome.TIMED_OUT)

    check = msgspec.structs.replace(RegistrySettings().default_check, type="tcp")
    unconfirmed = UnverifiedInstanceChecker(
        state.catalog.operators.unverified_entries,
        check=check,
        probe=fake_probe,
        report=lambda answers: state.do(lambda c, now: c.operators.apply_reachability(answers, now)),
        metrics=NullMetrics(),
        clock=lambda: state.now,
        rng=lambda: 0.5,
    )
    noticed = died + check.interval * (check.failures + 1)
    for second in range(1, 600):
        state.wait(1.0)
        if second % module.REFRESH_INTERVAL == 0:
            unconfirmed.refresh_unverified_instances()
        unconfirmed._checker.start_due_checks()
        while unconfirmed._checker.in_flight:
            await asyncio.sleep(0)
        healthy = {i.port: i.healthy for i in state.shown().values()}
        assert healthy.keys() == {1, 2, 3}
        assert healthy[1]
        assert healthy[3], "an instance that was never reachable must stay healthy"
        assert healthy[2] or second > died
        assert not healthy[2] or second <= noticed
    assert all(i.unconfirmed for i in state.shown().values())

    state.enter("successor", steady, unreachable, operator=True, epoch=2)
    state.synced("successor")
    assert {i.port: (i.healthy, i.unconfirmed) for i in state.shown().values()} == {
        1: (True, False),
        3: (True, False),
    }


class NullMetrics:
    def record_check_start(self, late):
        pass

    def record_check_result(self, kind, finding, seconds):
        pass

    def record_missed_checks(self, turns):
        pass


@pytest.mark.parametrize(
    ("findings", "expected"),
    [
        ([ProbeOutcome.TIMED_OUT] * 9, []),
        ([ProbeOutcome.REFUSED] * 9, []),
        ([ProbeOutcome.PASSED, *[ProbeOutcome.TIMED_OUT] * 9], [True, False]),
        ([ProbeOutcome.PASSED, *[ProbeOutcome.REFUSED] * 9], [True, False]),
    ],
)
async def test_instances_that_were_never_reached_stay_healthy(fast_refresh, findings, expected):
    """A NetworkPolicy between the registry and all pods must not make them unhealthy."""
    one = entry(8080)
    wanted, verdicts, left = {one.ref: one}, [], list(findings)
    enough = asyncio.Event()

    async def fake_probe(target, *, timeout):
        if len(left) == 1:
            enough.set()
        return ProbeResult(left.pop(0) if len(left) > 1 else left[0])

    check = RegistrySettings(check_interval=1.0, check_timeout=0.5).default_check
    unconfirmed = UnverifiedInstanceChecker(
        lambda: wanted,
        check=type(check)(**{f: getattr(check, f) for f in check.__struct_fields__} | {"interval": 0.01}),
        probe=fake_probe,
        report=lambda answers: verdicts.extend(answers.values()),
        metrics=NullMetrics(),
        clock=asyncio.get_running_loop().time,
        rng=lambda: 0.5,
    )
    task = asyncio.create_task(unconfirmed.run_unverified_checks())
    await until(enough.is_set)
    await until(lambda: verdicts == expected)
    wanted.clear()
    await until(lambda: not unconfirmed._checker.checked_instances)
    task.cancel()

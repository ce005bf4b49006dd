"""Tests for Lease-based leader election and leader epochs."""

import asyncio
import datetime as dt
import time
import types

import pytest

from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator import retry
from rollbook_operator.kube_clients import leader_election
from rollbook_operator.kube_clients.leader_election import LeaderElector, LeadershipLostError

pytestmark = pytest.mark.slow

NOW = dt.datetime(2026, 1, 2, 3, 4, 5, 678, tzinfo=dt.UTC)
PATH = "/apis/coordination.k8s.io/v1/namespaces/ns/leases/rollbook-operator"


@pytest.fixture(autouse=True)
def fast_retries(monkeypatch):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)


def make_elector(kube, holder="me", *, duration=15.0, clock=None):
    return LeaderElector(
        kube,
        namespace="ns",
        name="rollbook-operator",
        holder=holder,
        duration=duration,
        now=lambda: NOW,
        clock=clock or time.monotonic,
    )


async def test_epoch_starts_at_one_and_grows_with_each_leader(kube, kube_server):
    first, second = make_elector(kube, "a"), make_elector(kube, "b")
    assert await first.acquire_leadership() == 1
    spec = kube_server.objects[PATH]["spec"]
    assert (spec["holderIdentity"], spec["leaseTransitions"], spec["leaseDurationSeconds"]) == ("a", 1, 15)
    assert spec["acquireTime"] == "2026-01-02T03:04:05.000678Z"
    await first.release_leadership(7)
    assert await second.acquire_leadership() == 2
    assert (first.previous_entries, second.previous_entries) == (0, 7)


async def test_restarted_holder_reacquires_its_lease_immediately_with_a_new_epoch(kube, kube_server):
    assert await make_elector(kube).acquire_leadership() == 1
    kube_server.objects[PATH]["metadata"]["labels"] = {"x": "y"}
    assert await make_elector(kube).acquire_leadership() == 2
    assert kube_server.objects[PATH]["metadata"]["labels"] == {"x": "y"}


async def test_standby_takes_over_when_the_lease_expires(kube, monkeypatch):
    monkeypatch.setattr(leader_election, "LEASE_POLL_INTERVAL", 0.001)
    times = types.SimpleNamespace(now=0.0)
    first, second = make_elector(kube, "a"), make_elector(kube, "b", clock=lambda: times.now)
    await first.acquire_leadership()
    waiting = asyncio.create_task(second.acquire_leadership())
    for _ in range(3):
        times.now += 14.0
        assert await first._renew_once("a", 1)
        await asyncio.sleep(0.05)
        assert not waiting.done()
    times.now += 15.0
    assert await waiting == 2
    with pytest.raises(LeadershipLostError, match="the Lease is now held by b"):
        await first._renew_once("a", 1)
    await first.release_leadership(1)
    assert await make_elector(kube, "b").acquire_leadership() == 3, (
        "releasing another holder's lease changes nothing"
    )


async def test_takeover_takes_20_s_after_a_kill_and_2_s_after_a_release(kube, monkeypatch):
    times, real_sleep = types.SimpleNamespace(now=0.0), asyncio.sleep

    async def sleep(seconds):
        times.now += seconds
        await real_sleep(0)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    first, second, third = (make_elector(kube, name, clock=lambda: times.now) for name in "abc")
    await first.acquire_leadership()
    assert await second.acquire_leadership() == 2
    assert 15 <= times.now <= 20

    waiting = asyncio.create_task(third.acquire_leadership())
    seen = times.now
    while times.now < seen + 3:
        await real_sleep(0)
    await second.release_leadership(1)
    released = times.now
    assert await waiting == 3
    assert times.now <= released + 2


async def test_one_of_several_candidates_becomes_leader(kube, kube_server, monkeypatch):
    monkeypatch.setattr(leader_election, "LEASE_POLL_INTERVAL", 0.001)
    waiting = [asyncio.create_task(make_elector(kube, f"h{n}").acquire_leadership()) for n in range(5)]
    done, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    before = kube_server.count("GET", PATH)
    await kube_server.until(lambda: kube_server.count("GET", PATH) > before + 20)
    assert [task.result() for task in done] == [1]
    assert not any(task.done() for task in others)
    for task in others:
        task.cancel()


async def test_lease_edited_or_deleted_by_hand_stays_with_its_holder(kube, kube_server):
    holder = make_elector(kube)
    await holder.acquire_leadership()
    kube_server._store(PATH, {**kube_server.objects[PATH], "x": "y"}, 200)
    assert not await holder._renew_once("me", 1)
    assert await holder._renew_once("me", 1)
    del kube_server.objects[PATH]
    assert not await holder._renew_once("me", 1)
    assert await holder._renew_once("me", 1)
    assert kube_server.objects[PATH]["spec"]["leaseTransitions"] == 1


async def test_leader_continues_when_it_cannot_renew(kube, kube_server):
    holder = make_elector(kube, duration=0.05)
    await holder.acquire_leadership()
    kube_server.failures["PUT", PATH] = [500] * 3
    before = kube_server.objects[PATH]["metadata"]["resourceVersion"]
    renewing = asyncio.create_task(holder.renew_leadership(lambda: 5))
    await kube_server.until(lambda: kube_server.objects[PATH]["metadata"]["resourceVersion"] != before)
    assert not renewing.done()
    renewing.cancel()


async def test_errors_are_retried_but_403_is_raised(kube, kube_server):
    kube_server.failures["GET", PATH] = [500, 429]
    assert await make_elector(kube).acquire_leadership() == 1
    kube_server.failures["GET", PATH] = [403]
    with pytest.raises(KubeError, match="403"):
        await make_elector(kube).acquire_leadership()

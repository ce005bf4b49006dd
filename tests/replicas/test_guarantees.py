"""Checks the guarantees in ``docs/concepts/failures.md`` while replicas restart and lose etcd.

The seed determines the order of the faults, the affected replicas, and each client's choices, but not the
timing. ``make test-guarantees`` sets a fixed seed.
"""

import asyncio
import collections
import os
import random
import time

import pytest
from tests.support.storage.etcd_cluster import Etcd

from fleet import Fleet, until
from guarantees.clients import CONTENDED, MARKER, PASSWORD, REVOCATIONS, Clients, Credential, Watcher
from guarantees.history import PROPAGATION, VALID, Period

STEP_OUT_LIMIT = 15.0
"""How many seconds a replica may keep serving after the first write that it misses."""

HOLD = PROPAGATION + 2
"""How many seconds a fault continues after it has taken effect, which gives a wrong reaction time to show."""

WITH_PASSWORD = ("deleted-user", "deleted-role", "changed-password")
"""The revocations after which the original password no longer gives access."""

now = time.monotonic


class Faults:
    """Injects faults, and notes in the history what each replica may and must do during them."""

    def __init__(self, fleet: Fleet, etcd: Etcd, clients: Clients, rng: random.Random) -> None:
        self.fleet = fleet
        self.etcd = etcd
        self.clients = clients
        self.history = clients.history
        self.rng = rng
        self.unmet: list[str] = []
        """Expectations that were not met. They do not stop the run, so that the history is still checked."""

    async def one_replica_loses_etcd(self, victim: int, *others: int) -> None:
        credentials = await asyncio.gather(*map(self.clients.grant, REVOCATIONS))
        async with self.clients.watch(victim, *others) as watcher:
            out_since = await self._cut_off(victim, others[0], credentials)
            await self._sample(credentials, victim, *others)
            await asyncio.sleep(HOLD)
            marker = await self.clients.publish(others[1])
            if not await self._wait_for_marker(watcher, marker.value):
                self.unmet.append(f"a watcher stayed on replica {victim} and missed a publish")
        # A restart must not make the replica trust its local copy again.
        await self.fleet[victim].kill()
        await self.fleet[victim].start()

        async def responds() -> int:
            return (await self.clients.ready(victim)).status

        await until(responds)
        await self._sample(credentials, victim)
        self.history.out.append(Period(victim, out_since, now()))
        self.fleet.network.heal()
        await self.clients.wait_until_recovered(victim)
        await self._sample(credentials, victim)

    async def etcd_stalls_after_one_replica_lost_it(self, victim: int, *others: int) -> None:
        credentials = [await self.clients.grant(self.rng.choice(WITH_PASSWORD))]
        kept = await self.clients.grant("deleted-user")
        out_since = await self._cut_off(victim, others[0], credentials)
        began = now()
        self.etcd.members[0].freeze()
        await asyncio.sleep(HOLD)
        await self._sample([kept, *credentials], victim, *others)
        self.history.out.append(Period(victim, out_since, now()))
        self.history.serving += [Period(replica, began, now()) for replica in others]
        self.etcd.members[0].thaw()
        self.fleet.network.heal()
        await self._end_outage(began, *others)
        await self.clients.wait_until_recovered(victim)

    async def etcd_dies_with_replicas_at_different_revisions(
        self, behind: int, ahead: int, third: int
    ) -> None:
        kept = await self.clients.grant("deleted-user")
        async with self.clients.watch(ahead, behind) as watcher:
            cut_at = now()
            self.fleet.network.cut(self.fleet[behind].name, "etcd")
            marker = await self.clients.publish(ahead)
            assert await self._wait_for_marker(watcher, marker.value)
            await self.etcd.members[0].kill()
            began = now()
            print(f"  etcd died {began - cut_at:.2f} s after replica {behind} lost it")
            await asyncio.sleep(HOLD)
            await self._sample([kept], behind, ahead, third)
            assert (await self.clients.read(ahead, MARKER)).value == marker.value
            assert (await self.clients.read(behind, MARKER)).value != marker.value
            self.history.serving.append(Period(ahead, began, now()))

            # Force the watcher onto the replica that has only older content than it has delivered.
            await self.fleet[ahead].kill()
            if not await _eventually(lambda: watcher.replicas[-1] == behind):
                self.unmet.append(f"replica {behind} did not accept a session while etcd was down")
            await self.fleet.start(self.fleet[ahead])
            restarted = now()
            await self._sample([kept], behind, ahead, third)
            self.history.serving.append(Period(ahead, restarted, now()))
            self.history.serving += [Period(replica, began, now()) for replica in (behind, third)]

            self.fleet.network.heal()
            await self.etcd.start()
            await self._end_outage(cut_at, behind, ahead, third)
            assert await self._wait_for_marker(watcher, (await self.clients.publish(third)).value)

    async def replicas_restart(self, killed: int, terminated: int, third: int) -> None:
        for ordinal, stop in (killed, self.fleet[killed].kill), (terminated, self.fleet[terminated].end):
            credential = await self.clients.grant(self.rng.choice(WITH_PASSWORD))
            await stop()
            await self.clients.publish(third)
            await self.clients.revoke(third, credential)
            await self.fleet.start(self.fleet[ordinal])
            await self._sample([credential], ordinal)
            await self.clients.wait_until_recovered(ordinal)

    async def _cut_off(self, victim: int, other: int, credentials: list[Credential]) -> float:
        """Cut a replica off from etcd, revoke credentials, and return the time from which it must be out."""
        began = now()
        self.fleet.network.cut(self.fleet[victim].name, "etcd")
        missed = await self.clients.publish(other)
        deadline = missed.returned + STEP_OUT_LIMIT

        async def step_out() -> float:
            while now() < deadline:
                if (await self.clients.ready(victim)).status == 503:
                    print(f"  replica {victim} stepped out {now() - began:.1f} s after it lost etcd")
                    return min(now(), deadline)
                await asyncio.sleep(0.1)
            return deadline

        out_since, *_ = await asyncio.gather(
            step_out(), *(self.clients.revoke(other, c) for c in credentials)
        )
        self.history.stale.append(Period(victim, began, out_since))
        return out_since

    async def _end_outage(self, began: float, *replicas: int) -> None:
        async def recover(replica: int) -> None:
            await self.clients.wait_until_recovered(replica)
            self.history.stale.append(Period(replica, began, now()))

        await asyncio.gather(*map(recover, replicas))

    async def _sample(self, credentials: list[Credential], *replicas: int) -> None:
        """Send every kind of read to the replicas, so that the coverage does not depend on chance."""
        requests = []
        for replica in replicas:
            requests += [self.clients.ready(replica), self.clients.read(replica, MARKER)]
            requests += [self.clients.use_token(replica, c) for c in credentials]
            requests += [
                self.clients.log_in(replica, c) for c in credentials if c.revocation in WITH_PASSWORD
            ]
        await asyncio.gather(*requests)

    async def _wait_for_marker(self, watcher: Watcher, value: str) -> bool:
        return await _eventually(lambda: value in watcher.markers)


async def _eventually(condition) -> bool:
    async def holds() -> bool:
        return condition()

    try:
        return await until(holds)
    except AssertionError:
        return False


@pytest.mark.timeout(900)
async def test_the_history_under_faults_meets_the_guarantees(
    network, etcd_program, history_checker, tmp_path
):
    seed = int(os.environ.get("ROLLBOOK_REPLICAS_SEED") or random.SystemRandom().randrange(2**32))
    print(f"\nROLLBOOK_REPLICAS_SEED={seed}")
    rng = random.Random(seed)
    (tmp_path / "password").write_text(PASSWORD)
    async with Etcd(tmp_path / "etcd", hosts=[network.host("etcd")]) as etcd:
        flags = (
            "--etcd-endpoints", etcd.urls[0], "--etcd-start-wait", "3s", "--auth", "users",
            "--nacos-admin-password-file", str(tmp_path / "password"), "--nacos-login-failures", "10000",
        )  # fmt: skip
        async with Fleet(network, tmp_path, *flags) as fleet:
            await fleet.start()
            clients = Clients(fleet)
            faults = Faults(fleet, etcd, clients, rng)
            plan = [
                faults.one_replica_loses_etcd,
                faults.etcd_stalls_after_one_replica_lost_it,
                faults.etcd_dies_with_replicas_at_different_revisions,
                faults.replicas_restart,
            ]
            rng.shuffle(plan)
            async with clients.running(seed):
                for fault in plan:
                    print(fault.__name__.replace("_", " "))
                    await fault(*rng.sample(range(3), 3))
                await asyncio.sleep(HOLD)

    history = clients.history
    counts = collections.Counter((op.kind, op.outcome) for op in history.operations)
    print(", ".join(f"{count} {kind} {outcome}" for (kind, outcome), count in sorted(counts.items())))
    violations = history.violations(tmp_path) + faults.unmet
    assert not violations, "\n".join([f"the history and the logs are in {tmp_path}", *violations])

    # The checks above prove nothing unless the history contains the operations that they are about.
    for kind, outcome in ("write", "ok"), ("swap", "ok"), ("swap", "mismatch"), ("read", "ok"):
        assert counts[kind, outcome] >= 10, (kind, outcome)
    assert counts["write", "failed"]
    for period in history.out + history.serving:
        assert {op.kind for op in history.during(period) if op.status} >= {"ready", "read", "login", "token"}
    answers = {
        (op.kind, op.key.rpartition("-")[0], op.replica, op.value)
        for op in history.operations
        if op.kind in {"login", "token"} and op.outcome == "ok"
    }
    for replica in range(3):
        assert answers >= {("token", how, replica, value) for how in REVOCATIONS for value in (VALID, "")}
        assert answers >= {("login", how, replica, "") for how in WITH_PASSWORD}
        assert ("login", "deleted-user", replica, VALID) in answers
    assert all(len(values) > 1 for name, values in history.deliveries.items() if name.endswith(CONTENDED))

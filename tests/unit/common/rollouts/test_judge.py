"""The judge of a rollout, fed with the client lists of a simulated fleet whose real history is known."""

import dataclasses
import math
import random
from collections import Counter

import pytest

from rollbook.model.config_responses import ConfigClients, ListeningClient
from rollbook_common.rollouts.judge import TERMINATION_GRACE, Progress, RolloutError, RolloutJudge
from rollbook_common.rollouts.settings import RolloutOptions

PAUSE, TIMEOUT = 20.0, 30.0
KINDS = ("instance", "pod", "sdk in a pod", "nacos with an instance", "nacos")
STEPS = (25, 50, 100)


@dataclasses.dataclass
class App:
    """An application whose ``crashes`` and deletion are timed from the moment it receives the content.

    Each crash consists of its start and its duration.
    """

    kind: str
    number: int
    ip: str
    crashes: tuple[tuple[float, float], ...] = ()
    deleted_after: float = math.inf
    selected_at: float = math.inf

    @property
    def id(self):
        return "" if "nacos" in self.kind else f"pod:{self.number}"

    @property
    def deleted_at(self):
        return self.selected_at + self.deleted_after

    def list_crashes(self, now):
        """Return the start and the end of each crash so far."""
        crashes = [(self.selected_at + at, self.selected_at + at + length) for at, length in self.crashes]
        return [(start, end) for start, end in crashes if start <= min(now, self.deleted_at)]

    def describe(self, now, *, has_operator):
        crashes = self.list_crashes(now)
        is_down = any(now < end for _, end in crashes)
        if now > self.deleted_at + 2 or (is_down and self.kind not in {"instance", "pod"}):
            return None
        client = ListeningClient(
            name=f"app-{self.number}",
            id=self.id,
            ip=self.ip,
            protocol="session" if self.id else "grpc",
            replica=0,
            gray="formal",
            md5="new" if now >= self.selected_at else "old",
            since=0,
            current=True,
            state="delivered",
        )
        if "instance" in self.kind or ("pod" in self.kind and has_operator):
            client.evidence = "health" if self.id else "address"
            client.health = "unhealthy" if is_down else "healthy"
            client.failed_ago = now - max(start for start, _ in crashes) if crashes else None
            if "pod" in self.kind:
                client.restarts = sum(end <= now for _, end in crashes)
            else:
                client.healthy_instances = int(not is_down)
            if now >= self.deleted_at:
                client.health, client.healthy_instances = "terminating", 0
        return client


def make_list(apps, now, *, has_operator=True, is_silent=False):
    clients = [client for app in apps if (client := app.describe(now, has_operator=has_operator))]
    disconnects = {}
    for app in apps:
        if app.kind not in {"instance", "pod"}:
            disconnects.setdefault(app.id or app.ip, []).extend(start for start, _ in app.list_crashes(now))
    return ConfigClients(
        delivered=0,
        version=1,
        md5="old",
        total=len(clients),
        current=0,
        versions=[],
        silent_replicas=[1] if is_silent else [],
        clients=clients[::2] if is_silent else clients,
        terminated_ago={app.id or app.ip: now - app.deleted_at for app in apps if now >= app.deleted_at},
        disconnects=disconnects,
    )


def roll_out(apps, observe):
    """Yield the start and the end of each step that passes. ``observe`` returns the next time and list."""
    judge, now = RolloutJudge("new", RolloutOptions(pause=PAUSE, timeout=TIMEOUT)), 0.0
    found = make_list(apps, now)
    for percent in STEPS:
        progress = Progress.EMPTY
        while progress is not Progress.PASSED:
            if progress is Progress.EMPTY:
                began, targets = now, judge.select(found, percent, judge.targets)
                judge.begin_step(found, targets, percent, now)
                for app in apps:
                    if app.id in targets or app.ip in targets:
                        app.selected_at = min(app.selected_at, now + 0.01)
            now, found = observe(now)
            assert now < 3600, "the rollout neither passes nor fails"
            progress = judge.check(found, now)
        yield began, now


def roll_out_steadily(apps):
    return list(roll_out(apps, lambda now: (now + 0.5, make_list(apps, now + 0.5))))


def make_random_app(rng, number):
    kind = rng.choice(KINDS)
    # Sidecars can share one address, and so can the Nacos clients that have no instances.
    ip = {"nacos": rng.choice(["nat", f"ip-{number}"]), "pod": "mesh"}.get(kind, f"ip-{number}")
    app = App(kind, number, ip)
    if rng.random() < 0.25:
        lengths = [0.01, 0.3, 2, 10, math.inf]
        app.crashes = tuple((rng.uniform(0, 70), rng.choice(lengths)) for _ in range(rng.randint(1, 3)))
    if kind != "nacos" and rng.random() < 0.15:
        app.deleted_after = rng.uniform(0, 70)
    return app


def check_random_history(seed):
    rng = random.Random(seed)
    apps = [make_random_app(rng, number) for number in range(rng.randint(1, 8))]
    trouble_at, trouble = rng.uniform(0, 120), rng.choice(["operator", "replica", "registry"])
    trouble_ends = trouble_at + rng.choice([0, 2, 10, 50])
    complete_lists = []

    def observe(now):
        now += rng.uniform(0.1, 1)
        active = trouble if trouble_at <= now < trouble_ends else ""
        if active == "registry":
            now, active = trouble_ends, ""
        if active != "replica":
            complete_lists.append(now)
        return now, make_list(apps, now, has_operator=active != "operator", is_silent=active == "replica")

    for began, ended in roll_out(apps, observe):
        selected = [app for app in apps if app.selected_at <= ended]
        assert any(app.deleted_at > ended for app in selected)
        assert ended - began >= PAUSE
        for app in selected:
            for start, end in app.list_crashes(ended):
                if app.deleted_at <= ended:
                    # A failure just before a deletion cannot be told apart from a drain.
                    blind = (
                        trouble_ends - trouble_at
                        if trouble_at < app.deleted_at and start < trouble_ends
                        else 0
                    )
                    is_noticed_later = app.kind not in {"instance", "pod"} and end < app.deleted_at
                    assert is_noticed_later or app.deleted_at - start <= TERMINATION_GRACE + 1 + blind
                elif app.describe(app.selected_at - 0.01, has_operator=True).evidence == "connection" or (
                    "pod" in app.kind
                    and trouble == "operator"
                    and trouble_at < app.selected_at < trouble_ends
                ):
                    # Nothing but a connection was available, and losing it once only restarts the pause.
                    if app.kind != "pod":
                        assert start + PAUSE <= ended
                else:
                    pytest.fail(f"seed {seed}: the step passed although {app} crashed at {start}")


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [75, pytest.param(750, marks=pytest.mark.thorough)])
def test_no_step_passes_in_which_a_selected_application_failed(seeds):
    outcomes = Counter()
    for seed in range(seeds):
        try:
            check_random_history(seed)
        except RolloutError:
            outcomes["stopped"] += 1
        else:
            outcomes["promoted"] += 1
    assert min(outcomes["stopped"], outcomes["promoted"]) > seeds * 4 // 15


@pytest.mark.parametrize("kind", KINDS)
def test_a_healthy_fleet_takes_one_pause_per_step(kind):
    steps = roll_out_steadily([App(kind, number, f"ip-{number}") for number in range(4)])
    assert [ended - began for began, ended in steps] == [PAUSE + 0.5] * len(STEPS)


def test_a_disconnect_restarts_the_pause():
    (_, ended), *_ = roll_out_steadily([App("nacos", 0, "ip", crashes=((10, 0.01),))])
    assert ended >= 10 + PAUSE


@pytest.mark.parametrize("fails_again", [False, True])
def test_a_slow_response_does_not_turn_an_earlier_failure_into_a_new_one(fails_again):
    app = App("instance", 0, "ip", crashes=((-0.2, 0.1),) + ((0.1, 0.1),) * fails_again, selected_at=0)
    judge, found = RolloutJudge("new", RolloutOptions(pause=PAUSE, timeout=TIMEOUT)), make_list([app], 0)
    judge.check(found, 0)
    judge.begin_step(found, [app.id], 100, 0)
    judge.check(make_list([app], 0.5), 2, delay=0.5)
    assert (judge.watched[app.id].failure is not None) == fails_again


def test_healthy_stretches_are_not_added_up():
    with pytest.raises(RolloutError, match="disconnected 2 times"):
        roll_out_steadily([App("nacos", 0, "ip", crashes=tuple((11 * n + 10, 1) for n in range(6)))])


@pytest.mark.parametrize("change", ["gap", "silent replica", "restart"])
def test_time_without_observations_restarts_the_pause(change):
    apps = [App("nacos", 0, "ip")]

    def observe(now):
        now += 8 if change == "gap" and now == 10 else 0.5
        found = make_list(apps, now, is_silent=change == "silent replica" and now == 10)
        found.recorded_since = float(change == "restart" and now >= 10)
        return now, found

    assert next(roll_out(apps, observe))[1] >= 10 + PAUSE


@pytest.mark.parametrize(("field", "ends_at"), [("silent_for", 50.0), ("check_time", 120.5)])
def test_a_frozen_process_or_a_slow_health_check_delays_the_end_of_the_pause(field, ends_at):
    apps = [App("instance", 0, "ip")]
    judge = RolloutJudge("new", RolloutOptions(pause=PAUSE, timeout=TIMEOUT))

    def observe(now):
        found = make_list(apps, now)
        silence = now - 1 if 1 < now < 50 else 0
        setattr(found.clients[0], field, silence if field == "silent_for" else 120)
        return found

    judge.begin_step(observe(0), ["pod:0"], 100, 0)
    apps[0].selected_at = 0
    times = (tick / 2 for tick in range(1, 300))
    assert next(now for now in times if judge.check(observe(now), now) is Progress.PASSED) == ends_at


def test_a_brief_absence_between_long_polls_does_not_restart_the_pause():
    apps = [App("nacos", 0, "ip")]
    steps = roll_out(apps, lambda now: (now + 0.5, make_list([] if now == 10 else apps, now + 0.5)))
    assert next(steps)[1] == PAUSE + 0.5


def test_a_rolling_restart_of_the_replicas_only_delays_a_step():
    """Each replica disconnects the client when it stops, and is then silent for 25 seconds."""
    apps = [App("nacos", 0, "ip")]

    def observe(now):
        now += 0.5
        found = make_list(apps, now, is_silent=now < 120 and now % 40 > 15)
        found.recorded_since = min(now // 40, 3)
        found.disconnects = {"ip": [now // 40] if now < 120 and now % 40 >= 15 else []}
        return now, found

    assert next(roll_out(apps, observe))[1] >= 120 + PAUSE


def test_a_stream_of_new_pods_cannot_prolong_a_step_forever():
    judge = RolloutJudge("new", RolloutOptions(pause=PAUSE))
    apps = [App("pod", number, "mesh", selected_at=number * 5) for number in range(100)]

    def check(now):
        found = make_list([app for app in apps if app.selected_at <= now], now)
        for client in found.clients:
            client.gray = "beta"
        return judge.check(found, now)

    judge.begin_step(make_list(apps[:1], 0), ["pod:new", "pod:0"], 5, 0)
    assert next(now for now in range(400) if check(now) is Progress.PASSED) == 15 + PAUSE

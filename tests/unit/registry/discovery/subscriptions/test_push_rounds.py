"""A burst of changes to an expensive service is merged, while other changes are pushed immediately."""

import random

import msgspec
import pytest
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, a_ref, an_entry, key_of
from tests.support.registry.subscriptions import SubscriptionsHarness

from rollbook import protocol
from rollbook.model.records import Override, ServiceSettings
from rollbook_common.kubernetes.pod_report_format import RELAY_KEY, ReportedState, make_pod_report
from rollbook_registry.discovery.subscriptions.push_rounds import MAX_EXTENDED_SECONDS, MAX_PAUSE_SECONDS
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber
from rollbook_registry.naming.model.record_kinds import OverrideChange, ServiceSettingsChange

CODEC = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class Caller(Subscriber):
    """Records the time of each push, and acknowledges it when the scene next runs."""

    receives_deltas = False

    def __init__(self, scene, push_seconds):
        super().__init__(CODEC)
        self.scene, self.push_seconds, self.call_later = scene, push_seconds, scene.call_later
        self.times, self.ports, self.unacknowledged, self.is_slow = [], [], None, False

    def send_frame(self, data):
        self.unacknowledged = CODEC.decode_registry_frame(data)
        self.ports = [instance.port for instance in self.unacknowledged.instances]
        self.serving = {i.port for i in self.unacknowledged.instances if i.healthy and i.enabled}
        self.times.append(self.scene.now)


class Scene(SubscriptionsHarness):
    """Subscriptions in virtual time."""

    def __init__(self, ordinal=0):
        super().__init__(SimulatedCatalog(ordinal=ordinal))
        self.timers, self.callers, self.is_pending = [], [], False
        self.subscriptions.on_pending = lambda: setattr(self, "is_pending", True)
        self.subscriptions.call_later = self.call_later
        if not ordinal:
            self.change(1)

    def add_callers(self, round_seconds, key=ORDERS):
        """Add ten callers, for which one round has the given cost."""
        callers = [Caller(self, round_seconds / 10) for _ in range(10)]
        self.callers += callers
        for caller in callers:
            self.subscriptions.subscribe_service(caller, key, revision="", digest="")
        self.run()
        for caller in callers:
            caller.times.clear()
        return callers

    def change(self, port, service="orders"):
        self.state.enter("a", an_entry(port, service=service))
        self.deliver_events()
        self.run()

    def call_later(self, delay, callback):
        self.timers.append((self.now + delay, callback))

    def run(self):
        while self.is_pending or any(c.unacknowledged and not c.is_slow for c in self.callers):
            self.is_pending = False
            self.subscriptions.send_pending(3)  # A round takes several steps.
            for caller in self.callers:
                if not caller.is_slow and (frame := caller.unacknowledged):
                    caller.unacknowledged = None
                    self.subscriptions.acknowledge_revision(caller, key_of(frame.service), frame.revision)

    def advance(self, seconds):
        end = self.now + seconds
        while self.timers and (timer := min(self.timers, key=lambda timer: timer[0]))[0] <= end:
            self.timers.remove(timer)
            self.now = timer[0]
            timer[1]()
            self.run()
        self.now = end


@pytest.mark.parametrize(("round_seconds", "pause"), [(0.03, 0.3), (0.04, 0.4), (3.0, MAX_PAUSE_SECONDS)])
def test_the_first_change_is_immediate_and_later_rounds_wait_in_proportion_to_their_cost(
    round_seconds, pause
):
    scene = Scene()
    callers = scene.add_callers(round_seconds)
    for port in range(2, 107):
        scene.change(port)
        scene.advance(pause / 20)
    scene.advance(3 * pause)
    for caller in callers:
        assert caller.times == pytest.approx([0, pause, 3.5 * pause, 6 * pause], abs=0.01)
        assert caller.ports == list(range(1, 107))
    assert not scene.timers


def test_a_change_after_a_quiet_period_is_immediate():
    scene = Scene()
    caller = scene.add_callers(3.0)[0]
    scene.change(2)
    scene.advance(MAX_PAUSE_SECONDS)
    scene.change(3)
    assert caller.times == [0, MAX_PAUSE_SECONDS]


def test_a_small_service_never_waits_even_while_another_service_does():
    scene = Scene()
    expensive, small = scene.add_callers(3.0)[0], scene.add_callers(0.019, key_of("carts"))[0]
    for port in range(2, 12):
        scene.change(port)
        scene.change(port, "carts")
    assert (expensive.times, small.times) == ([0], [0] * 10)


def test_large_lists_make_a_round_expensive():
    scene = Scene()
    scene.state.enter("a", *(an_entry(port, metadata={"k": "v" * 4000}) for port in range(100, 400)))
    scene.deliver_events()
    caller = scene.add_callers(0.0)[0]
    scene.change(2)
    scene.change(3)
    assert len(caller.times) == len(scene.timers) == 1


def test_a_change_while_a_large_list_is_being_built_waits_for_the_pause(monkeypatch):
    monkeypatch.setattr("rollbook_common.program.pacing.SLICE_SECONDS", 0)
    scene = Scene()
    scene.state.enter("a", *(an_entry(port) for port in range(100, 1200)))
    scene.deliver_events()
    callers, small = scene.add_callers(3.0), scene.add_callers(0.0, key_of("carts"))[0]
    for port in (2, 3):
        scene.state.enter("a", an_entry(port), an_entry(port, service="carts"))
        scene.deliver_events()
        scene.subscriptions.send_pending(100)
    assert small.times == [0]  # Another service does not wait for the large list.
    assert not any(caller.times for caller in callers)
    scene.run()
    scene.advance(10)
    assert all(caller.times == [0, MAX_PAUSE_SECONDS] and 3 in caller.ports for caller in callers)


def test_a_new_subscriber_does_not_wait_for_a_pause():
    scene = Scene()
    scene.add_callers(3.0)
    scene.change(2)
    scene.change(3)
    assert scene.add_callers(3.0)[0].ports == [1, 2, 3]


def test_a_barrier_completes_with_the_merged_round():
    scene, completed = Scene(), []
    scene.add_callers(3.0)
    scene.change(2)
    scene.change(3)
    scene.subscriptions.add_subscriber_barrier([ORDERS], lambda: completed.append(scene.now))
    scene.advance(10)
    assert completed == [MAX_PAUSE_SECONDS]


def test_a_late_acknowledgment_neither_bypasses_nor_extends_a_pause():
    scene = Scene()
    slow, prompt, *_ = scene.add_callers(3.0)
    slow.is_slow = True
    scene.change(2)
    scene.change(3)
    scene.advance(0.25)
    slow.is_slow = False
    scene.run()
    scene.advance(10)
    assert slow.times == prompt.times == [0, MAX_PAUSE_SECONDS]


def test_a_subscriber_that_missed_the_last_round_catches_up_when_it_acknowledges():
    scene = Scene()
    slow = scene.add_callers(3.0)[0]
    slow.is_slow = True
    scene.change(2)
    scene.change(3)
    scene.advance(0.75)
    slow.is_slow = False
    scene.run()
    assert (slow.times, slow.ports) == ([0, 0.75], [1, 2, 3])


def test_a_pause_outlives_no_subscription():
    scene = Scene()
    callers = scene.add_callers(3.0)
    scene.change(2)
    scene.state.deregister("a", a_ref(2))
    scene.deliver_events()
    scene.run()
    for caller in callers:
        scene.subscriptions.remove_subscriber(caller)
    assert not scene.subscriptions._delivery._rounds._paused
    scene.advance(10)
    assert callers[0].times == [0]


# --- rolling updates ---------------------------------------------------------------------------------------


class Wave:
    """A rolling update on the first of two replicas. Its second round has just been sent, at time 0.5.

    Pod N has the address 10.0.1.N and the port N. The first caller of each replica is in ``callers``.
    """

    def __init__(self):
        self.scenes = Scene(), Scene(ordinal=1)
        self.state = self.scenes[0].state
        self.state.release("a")
        for number in range(10, 14):
            self.add(number)
        self.callers = [scene.add_callers(3.0)[0] for scene in self.scenes]
        self.add(14)
        self.add(15)
        self.advance(MAX_PAUSE_SECONDS)
        for caller in self.callers:
            assert caller.times == [0, MAX_PAUSE_SECONDS]
            caller.times.clear()

    def settle(self):
        writes, self.state.writes = self.state.writes, []
        for write in writes:
            self.scenes[1].state.apply_write(write, origin=0)
        for scene in self.scenes:
            scene.deliver_events()
            scene.run()

    def advance(self, seconds):
        for scene in self.scenes:
            scene.advance(seconds)

    def report(self, number, state, relay="up"):
        report = make_pod_report(f"pod-{number}", f"10.0.1.{number}", state)
        metadata = report.metadata | ({RELAY_KEY: relay} if relay else {})
        self.state.enter(
            "operator", msgspec.structs.replace(report, metadata=metadata), operator=True, epoch=1
        )
        self.settle()

    def register(self, number, **fields):
        self.state.enter(f"app-{number}", an_entry(number, ip=f"10.0.1.{number}", **fields))
        self.settle()

    def add(self, number):
        self.report(number, ReportedState.STARTING)
        self.register(number)
        self.report(number, ReportedState.READY)

    def drain(self, number, relay="up"):
        self.report(number, ReportedState.DRAINING, relay)

    def stop(self, number):
        self.state.release(f"app-{number}")
        self.settle()

    def apply_record(self, change):
        for scene in self.scenes:
            scene.state.apply_records(change)
        self.settle()

    def list_push_times(self):
        self.advance(10)
        first, second = (caller.times for caller in self.callers)
        assert first == second
        return first


EXTENDED_END = MAX_PAUSE_SECONDS + MAX_EXTENDED_SECONDS
URGENT_CHANGES = {
    "a pod crashes": lambda wave: wave.stop(11),
    "a pod that no round has announced crashes": lambda wave: wave.stop(16),
    "a drained pod stops without waiting": lambda wave: wave.stop(10),
    "a pod becomes unready": lambda wave: wave.report(11, ReportedState.UNREADY),
    "a pod has stopped": lambda wave: wave.report(11, ReportedState.STOPPED),
    "a pod without a sidecar terminates": lambda wave: wave.drain(11, relay=""),
    "a pod whose sidecar is down terminates": lambda wave: wave.drain(11, relay="down"),
    "a health check fails": lambda wave: wave.register(11, alive=False),
    "an application disables itself": lambda wave: wave.register(11, enabled=False),
    "a weight changes": lambda wave: wave.register(11, weight=0),
    "an instance is taken offline": lambda wave: wave.apply_record(
        OverrideChange(a_ref(11, ip="10.0.1.11"), Override(enabled=False))
    ),
    "a setting changes": lambda wave: wave.apply_record(
        ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=0.5))
    ),
}


def test_new_pods_and_waiting_drains_are_merged_for_longer_on_every_replica():
    wave, completed = Wave(), []
    wave.add(16)
    wave.drain(10)
    for scene in wave.scenes:
        scene.subscriptions.add_subscriber_barrier([ORDERS], lambda s=scene: completed.append(s.now), 9.5)
    wave.advance(MAX_EXTENDED_SECONDS)
    assert completed == [EXTENDED_END] * 2
    assert all(caller.serving == set(range(11, 17)) for caller in wave.callers)
    # The callers no longer use the pod, so the push for its exit can also be delayed.
    wave.stop(10)
    assert wave.list_push_times() == [EXTENDED_END, EXTENDED_END + MAX_EXTENDED_SECONDS]


@pytest.mark.parametrize(("delay", "expected"), [(0.0, 1.0), (0.25, 1.0), (0.75, 1.25)])
@pytest.mark.parametrize("change", URGENT_CHANGES.values(), ids=URGENT_CHANGES)
def test_any_other_change_waits_only_for_the_normal_pause(change, delay, expected):
    wave, completed = Wave(), []
    wave.add(16)
    wave.drain(10)
    for scene in wave.scenes:
        scene.subscriptions.add_subscriber_barrier([ORDERS], lambda s=scene: completed.append(s.now), 9.5)
    wave.advance(delay)
    change(wave)
    assert wave.list_push_times() == [expected]
    assert completed == [expected] * 2


def test_the_timer_of_a_canceled_extension_does_not_end_the_next_pause():
    wave = Wave()
    wave.add(16)
    wave.stop(11)
    wave.advance(MAX_PAUSE_SECONDS)
    wave.add(17)
    assert wave.list_push_times() == [1.0, 1.0 + MAX_EXTENDED_SECONDS]


def test_the_first_pod_of_a_service_that_cannot_serve_is_not_delayed():
    wave = Wave()
    for number in range(10, 16):
        wave.stop(number)
    wave.advance(MAX_PAUSE_SECONDS)
    wave.add(16)
    assert wave.list_push_times() == [1.0, 1.5]


@pytest.mark.parametrize(("feeds_proxies", "time_left"), [(True, 9.5), (False, 1.0)])
def test_a_drain_that_ends_on_a_timer_prevents_the_extension(feeds_proxies, time_left):
    wave = Wave()
    wave.drain(10)
    for scene, caller in zip(wave.scenes, wave.callers, strict=True):
        caller.feeds_proxies = feeds_proxies
        scene.subscriptions.add_subscriber_barrier([ORDERS], lambda: None, time_left)
    assert wave.list_push_times() == [1.0]


def test_a_slow_subscriber_that_missed_a_loss_does_not_wait_for_an_extension():
    wave = Wave()
    slow = wave.callers[0]
    slow.is_slow = True
    for number in (10, 11):
        wave.stop(number)
        wave.advance(MAX_PAUSE_SECONDS)
    wave.add(16)
    slow.is_slow = False
    wave.settle()
    wave.advance(MAX_PAUSE_SECONDS)
    assert slow.serving == set(range(12, 17))


@pytest.mark.parametrize("seed", range(5))
def test_no_caller_keeps_a_stopped_pod_for_longer_than_the_normal_pause(seed):
    rng, wave = random.Random(seed), Wave()
    running, stopped_at = list(range(10, 16)), {}
    for number in range(16, 100):
        action = rng.choice(["add", "add", "drain", "drain", "stop"])
        if action == "add" or not running:
            wave.add(number)
            running.append(number)
        elif action == "drain":
            wave.drain(rng.choice(running))
        else:
            stopped = running.pop(rng.randrange(len(running)))
            wave.stop(stopped)
            stopped_at[stopped] = wave.scenes[0].now
        wave.advance(rng.choice([0.0625, 0.125, 0.5]))
        overdue = {n for n, at in stopped_at.items() if at + MAX_PAUSE_SECONDS <= wave.scenes[0].now}
        assert all(overdue.isdisjoint(caller.serving) for caller in wave.callers)


@pytest.mark.parametrize(("relay", "rounds"), [("up", 8), ("down", 20)])
def test_a_wave_of_ten_seconds_needs_fewer_rounds_if_its_drains_wait(relay, rounds):
    wave = Wave()
    for number in range(16, 56):
        wave.add(number)
        wave.drain(number - 6, relay)
        if number >= 24:  # Each pod stops two seconds after its drain began.
            wave.stop(number - 14)
        wave.advance(0.25)
    assert len(wave.list_push_times()) == rounds

"""A burst of changes to an expensive service is merged, while other changes are pushed immediately."""

import pytest
from tests.support.registry.catalog import ORDERS, SimulatedCatalog, a_ref, an_entry, key_of
from tests.support.registry.subscriptions import SubscriptionsHarness

from rollbook import protocol
from rollbook_registry.discovery.subscriptions.push_rounds import MAX_PAUSE_SECONDS
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber

CODEC = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class Caller(Subscriber):
    """Records the time of each push, and acknowledges it when the scene next runs."""

    receives_deltas = False

    def __init__(self, scene, push_seconds):
        super().__init__(CODEC)
        self.scene, self.push_seconds = scene, push_seconds
        self.times, self.ports, self.unacknowledged, self.is_slow = [], [], None, False

    def send_frame(self, data):
        self.unacknowledged = CODEC.decode_registry_frame(data)
        self.ports = [instance.port for instance in self.unacknowledged.instances]
        self.times.append(self.scene.now)


class Scene(SubscriptionsHarness):
    """Subscriptions in virtual time."""

    def __init__(self):
        super().__init__(SimulatedCatalog())
        self.timers, self.callers, self.is_pending = [], [], False
        self.subscriptions.on_pending = lambda: setattr(self, "is_pending", True)
        self.subscriptions.call_later = lambda delay, callback: self.timers.append(
            (self.now + delay, callback)
        )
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
    for port in range(2, 57):
        scene.change(port)
        scene.advance(pause / 20)
    scene.advance(pause)
    for caller in callers:
        assert caller.times == pytest.approx([0, pause, 2 * pause, 3 * pause], abs=0.01)
        assert caller.ports == list(range(1, 57))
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

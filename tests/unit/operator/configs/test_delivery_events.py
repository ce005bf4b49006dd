"""Events on pods whose applications have not received their configurations."""

import pytest

from rollbook.model.config_responses import DeliveryProblem, PodDeliveries
from rollbook_common.api.config_delivery import UNDELIVERED_STATES
from rollbook_operator.configs import delivery_events
from rollbook_operator.configs.delivery_events import DeliveryEvents
from rollbook_operator.core.desired_state import PodState
from rollbook_operator.pods.controller import TrackedPod

DELIVERED = PodDeliveries(delivered=["a"])


def failing(*pods, state="reload_failed", reason="status 500"):
    problems = [DeliveryProblem(pod=pod, config="app.yaml", state=state, reason=reason) for pod in pods]
    return PodDeliveries(problems=problems)


class DeliveryEventsHarness:
    """Passes delivery reports to ``DeliveryEvents`` and collects the Events that it records."""

    def __init__(self):
        self.pods = {"a": TrackedPod("shop", "orders")}
        self.events = []
        self._reporter = DeliveryEvents(self.pods, self)

    def record_event(self, regarding, *, reason, note, is_warning):
        self.events.append((regarding.name, reason, note, is_warning))

    def poll(self, report, now):
        """Handle a response from the registry, and return the reasons of the new Events."""
        before = len(self.events)
        self._reporter.record_events(report, now)
        return [event[1] for event in self.events[before:]]


@pytest.fixture
def operator():
    return DeliveryEventsHarness()


def test_a_problem_is_reported_once_and_so_is_the_recovery(operator):
    for now, report in enumerate([DELIVERED, failing("a"), failing("a"), DELIVERED, DELIVERED]):
        operator.poll(report, now)
    note = "cannot reload the application after a change to app.yaml: status 500"
    assert operator.events[0] == ("orders", "ConfigReloadFailed", note, True)
    assert [(event[1], event[3]) for event in operator.events[1:]] == [("ConfigDelivered", False)]


@pytest.mark.parametrize("state", [*UNDELIVERED_STATES, "from_a_newer_registry"])
def test_each_state_has_a_warning_with_the_reason(operator, state):
    operator.poll(failing("a", state=state, reason="{because}"), 0)
    ((_, _, note, is_warning),) = operator.events
    assert (is_warning, "app.yaml" in note, note.endswith(": {because}")) == (True, True, True)


def test_a_reconnecting_or_pending_pod_has_not_recovered(operator):
    operator.poll(failing("a"), 0)
    for now, report in enumerate([PodDeliveries(), PodDeliveries(pending=["a"]), failing("a")], 1):
        assert operator.poll(report, now) == []


def test_persistent_problem_is_reported_again_before_its_event_expires(operator):
    assert sum(len(operator.poll(failing("a"), now)) for now in range(0, 3600, 5)) == 2


def test_changing_reasons_do_not_flood_a_pod(operator):
    for now in range(0, 600, 5):
        operator.poll(failing("a", reason=str(now)) if now % 10 else DELIVERED, now)
    assert len(operator.events) == 2 * delivery_events.MAX_WARNINGS
    assert operator.poll(failing("a"), 610) == ["ConfigReloadFailed"]


def test_events_for_many_pods_are_spread_over_several_polls(operator):
    operator.pods.update({str(n): TrackedPod("shop", str(n)) for n in range(120)})
    report = failing(*map(str, range(120)))
    assert [len(operator.poll(report, now)) for now in range(4)] == [50, 50, 20, 0]


def test_a_disconnected_sidecar_is_reported_only_if_all_replicas_respond(operator):
    operator.poll(DELIVERED, 0)
    assert operator.poll(PodDeliveries(silent_replicas=[1]), 100) == []
    assert operator.poll(PodDeliveries(), 159) == []
    assert operator.poll(PodDeliveries(), 160) == ["ConfigSidecarDisconnected"]
    assert operator.poll(DELIVERED, 165) == ["ConfigDelivered"]


def test_unknown_and_terminating_pods_receive_no_events(operator):
    operator.poll(DELIVERED, 0)
    operator.pods["a"].state = PodState.TERMINATING
    assert operator.poll(failing("a", "unknown"), 5) + operator.poll(PodDeliveries(), 500) == []

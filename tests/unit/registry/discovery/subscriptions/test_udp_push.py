"""Tests for sending, retrying and coalescing UDP pushes, without real sockets."""

import collections

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from tests.support.registry.catalog import key_of, result_or_error_code

from rollbook_registry.discovery.subscriptions.udp_push import (
    MAX_CACHED_BYTES,
    MAX_DATAGRAM_BYTES,
    MAX_REMEMBERED_TOKENS,
    Datagram,
    UdpPushLimits,
    UdpPushOutcome,
    UdpSubscriptions,
)

ORDERS, CARTS = key_of("orders"), key_of("carts")
A, B = ("10.0.0.1", 30001), ("10.0.0.2", 30002)
FIRST_TOKEN = 1_700_000_000_000_000


class UdpPushHarness:
    """UDP subscriptions with a fake clock. A version number stands in for each instance list."""

    def __init__(self, **limits) -> None:
        self.now = 100.0
        self.lists: collections.Counter = collections.Counter()
        self.digests: dict = {}
        self.size = 0
        self.encoded: list = []
        self.oversized: list = []
        self.counts: collections.Counter = collections.Counter()
        self.seconds: list[float] = []
        self.woken = 0
        self.subscriptions = UdpSubscriptions(
            self.encode,
            digest_list=lambda service, _: self.digests.get(service),
            clock=lambda: self.now,
            schedule_send=self.wake,
            meter=self,
            on_oversized=self.oversized.append,
            limits=UdpPushLimits(**limits),
            first_token=FIRST_TOKEN,
        )

    def encode(self, service, clusters, token):
        self.encoded.append((service, clusters, token))
        return f"{token} {service.name} {clusters or '-'} {self.lists[service]}".encode().ljust(self.size)

    def wake(self):
        self.woken += 1

    def observe_push_time(self, seconds):
        self.seconds.append(seconds)

    def count_push_outcome(self, outcome):
        self.counts[UdpPushOutcome(outcome)] += 1

    def change(self, service=ORDERS):
        self.lists[service] += 1
        self.subscriptions.schedule_service_pushes(service)

    def take(self):
        """Return the due datagrams as (recipient, token, list) tuples."""
        return [self.read(datagram) for datagram in self.subscriptions.take_due_datagrams()]

    @staticmethod
    def read(datagram: Datagram):
        token, service, _, number = datagram.data.decode().split()
        return (datagram.address, datagram.port), int(token), f"{service} {number}"

    def ack(self, recipient, token):
        self.subscriptions.handle_udp_ack(*recipient, token)


def test_change_is_pushed_to_the_services_subscribers_only():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.subscriptions.add_udp_subscription(CARTS, *B)
    assert harness.take() == []  # The response to the query already contained the list.
    harness.change()
    assert harness.take() == [(A, FIRST_TOKEN, "orders 1")]
    assert harness.take() == []


def test_push_is_encoded_once_for_all_subscribers():
    harness = UdpPushHarness()
    for n in range(50):
        harness.subscriptions.add_udp_subscription(ORDERS, f"10.0.1.{n}", 30000)
    harness.subscriptions.add_udp_subscription(ORDERS, *A, query="a,b")
    harness.change()
    sent = list(harness.subscriptions.take_due_datagrams())
    assert len(sent) == 51
    assert len({id(d.data) for d in sent}) == 2
    assert [(s, c) for s, c, _ in harness.encoded] == [(ORDERS, ""), (ORDERS, "a,b")]


def test_cached_datagrams_are_limited_in_size_and_encoded_again_for_a_retry():
    harness = UdpPushHarness()
    harness.size = MAX_DATAGRAM_BYTES
    for n in range(400):
        harness.subscriptions.add_udp_subscription(ORDERS, *A, query=f"c{n}")
    harness.change()
    sent = harness.take()
    kept = sum(len(subscription.feed.data or b"") for subscription in harness.subscriptions)
    assert kept <= MAX_CACHED_BYTES + MAX_DATAGRAM_BYTES
    harness.now += 1
    assert harness.take() == sent


def test_a_stale_acknowledgment_causes_a_resend_even_if_the_newest_one_follows():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    for _ in range(2):
        harness.now += 1
        harness.change()
        harness.take()
    harness.ack(A, FIRST_TOKEN)
    harness.ack(A, FIRST_TOKEN + 1)
    for _ in range(2):  # The resend is retried like any other push.
        assert harness.take() == [(A, FIRST_TOKEN + 1, "orders 2")]
        harness.now += 1


@pytest.mark.parametrize("is_in_flight", [True, False])
@pytest.mark.parametrize("polled_list", ["pushed", "reverted"])
def test_a_list_is_pushed_again_only_if_a_poll_saw_a_change_that_was_reverted(is_in_flight, polled_list):
    harness = UdpPushHarness()

    def change_to(name):
        harness.digests[ORDERS] = hash(name)
        harness.change()

    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    change_to("pushed")
    harness.take()
    if not is_in_flight:
        harness.ack(A, FIRST_TOKEN)
    if polled_list == "reverted":
        change_to("reverted")
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    change_to("pushed")
    harness.ack(A, FIRST_TOKEN)
    assert harness.take() == ([(A, FIRST_TOKEN, "orders 3")] if polled_list == "reverted" else [])


def test_changes_during_a_push_are_coalesced():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.change()
    [(_, token, _)] = harness.take()
    harness.now += 0.1
    for _ in range(5):
        harness.change()
        assert harness.take() == []
    harness.now += 0.2
    harness.ack(A, token)
    assert harness.take() == [(A, FIRST_TOKEN + 1, "orders 6")]
    harness.now += 0.4
    harness.ack(A, FIRST_TOKEN + 1)
    assert harness.take() == []
    assert harness.seconds == [pytest.approx(0.3), pytest.approx(0.6)]
    assert harness.counts[UdpPushOutcome.COALESCED] == 5
    assert harness.counts[UdpPushOutcome.ACKNOWLEDGED] == 2


def test_retry_sends_the_latest_list():
    harness = UdpPushHarness(retry_interval=1.0, max_attempts=3)
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.change()
    assert harness.take() == [(A, FIRST_TOKEN, "orders 1")]
    harness.now += 0.5
    harness.change()
    assert harness.take() == []
    harness.now += 0.5
    assert harness.take() == [(A, FIRST_TOKEN + 1, "orders 2")]
    harness.now += 1.0
    assert harness.take() == [
        (A, FIRST_TOKEN + 1, "orders 2")
    ]  # The list is unchanged, so the token is reused.
    harness.ack(A, FIRST_TOKEN + 1)
    assert harness.seconds == [pytest.approx(2.0)]  # Measured from the first, lost change.
    harness.now += 10
    assert harness.take() == []


def test_subscription_without_acknowledgements_ends_after_max_attempts():
    harness = UdpPushHarness(retry_interval=1.0, max_attempts=3)
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.change()
    sent = 0
    for _ in range(50):
        sent += len(harness.take())
        harness.change()
        harness.now += 0.25
    assert sent == 3
    assert len(harness.subscriptions) == 0
    assert harness.counts[UdpPushOutcome.FORGOTTEN] == 1
    assert harness.subscriptions.next_send_at() is None
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.change()
    assert [recipient for recipient, _, _ in harness.take()] == [A]


def test_late_acknowledgement_keeps_the_subscription():
    harness = UdpPushHarness(retry_interval=1.0, max_attempts=2, time_to_live=1000.0)
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    late = []
    for _ in range(20):
        harness.change()
        late += [token for _, token, _ in harness.take()]
        harness.now += 1.0
        if len(late) > 1:  # Each acknowledgment arrives after the next push is sent.
            harness.ack(A, late.pop(0))
    assert len(harness.subscriptions) == 1
    assert harness.counts[UdpPushOutcome.FORGOTTEN] == 0


def test_acknowledgement_of_an_older_push_repeats_the_newest_once():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.change()
    [(_, old, _)] = harness.take()
    harness.now += 1.0
    harness.change()
    [(_, new, newest)] = harness.take()
    harness.ack(A, new)
    assert harness.take() == []
    harness.ack(A, old)  # The client received the old list after the new list.
    assert harness.take() == [(A, new, newest)]
    harness.ack(A, new)
    harness.ack(A, old)  # This triggers no second resend, because datagrams can be spoofed.
    assert harness.take() == []
    assert harness.counts[UdpPushOutcome.STALE] == 1


def test_ack_is_accepted_only_from_the_subscriber_address():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.subscriptions.add_udp_subscription(CARTS, *B)
    harness.change(ORDERS)
    harness.change(CARTS)
    [(_, a, _), (_, b, _)] = harness.take()
    for recipient, token in ((B, a), (A, b), ((A[0], A[1] + 1), a), (A, a + 100), (A, 0), (A, -1)):
        harness.ack(recipient, token)
    assert harness.counts == {UdpPushOutcome.SENT: 2, UdpPushOutcome.UNKNOWN: 6}
    harness.now += 1.0
    assert len(harness.take()) == 2


def test_subscription_expires_unless_renewed():
    harness = UdpPushHarness(time_to_live=30.0)
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.subscriptions.add_udp_subscription(ORDERS, *B)
    harness.now += 20
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    assert harness.subscriptions.next_send_at() == 130.0
    harness.now += 10
    harness.change()
    assert [recipient for recipient, _, _ in harness.take()] == [A]
    assert len(harness.subscriptions) == 1
    harness.ack(A, FIRST_TOKEN)
    harness.now += 20
    assert harness.take() == []
    assert len(harness.subscriptions) == 0
    assert harness.subscriptions.next_send_at() is None


def test_renewal_does_not_repeat_a_push():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.change()
    assert len(harness.take()) == 1
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    assert harness.take() == []
    assert len(harness.subscriptions) == 1


def test_oversized_list_is_reported_once_and_pushed_when_it_fits_again():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.subscriptions.add_udp_subscription(ORDERS, *B)
    harness.size = MAX_DATAGRAM_BYTES + 1
    for _ in range(3):
        harness.change()
        assert harness.take() == []
    assert harness.oversized == [ORDERS]
    assert harness.counts[UdpPushOutcome.TOO_LARGE] == 6
    assert len(harness.encoded) == 3
    harness.size = MAX_DATAGRAM_BYTES
    harness.change()
    sent = list(harness.subscriptions.take_due_datagrams())
    assert [len(d.data) for d in sent] == [MAX_DATAGRAM_BYTES, MAX_DATAGRAM_BYTES]
    for datagram in sent:
        harness.ack((datagram.address, datagram.port), harness.read(datagram)[1])
    harness.size = MAX_DATAGRAM_BYTES + 1
    harness.change()
    assert harness.take() == []
    assert len(harness.oversized) == 2


def test_encoded_bytes_are_sent_unchanged():
    made = bytes(range(256)) * 8
    harness = UdpPushHarness()
    harness.encode = lambda *_: made
    harness.subscriptions._encode = harness.encode
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.change()
    [datagram] = harness.subscriptions.take_due_datagrams()
    assert datagram.data is made


@pytest.mark.parametrize(
    "address",
    [
        "224.0.0.1",
        "255.255.255.255",
        "0.0.0.0",
        "127.0.0.1",
        "127.9.9.9",
        "orders",
        "",
        "10.0.0.1/32",
        "::1",
        "fd00::1",
    ],
)
def test_invalid_ipv4_push_addresses_are_rejected(address):
    harness = UdpPushHarness()
    _, code = result_or_error_code(lambda: harness.subscriptions.add_udp_subscription(ORDERS, address, 30000))
    assert code == "bad_value"
    assert len(harness.subscriptions) == 0
    assert not harness.subscriptions._feeds


@pytest.mark.parametrize("address", ["ff02::1", "::", "::1", "10.0.0.1", "::ffff:10.0.0.1"])
def test_invalid_ipv6_push_addresses_are_rejected(address):
    harness = UdpPushHarness(ip_version=6)
    assert (
        result_or_error_code(lambda: harness.subscriptions.add_udp_subscription(ORDERS, address, 30000))[1]
        == "bad_value"
    )


def test_push_address_is_normalized():
    harness = UdpPushHarness(ip_version=6)
    harness.subscriptions.add_udp_subscription(ORDERS, "fd00:0:0::0A", 30000)
    harness.change()
    [(recipient, token, _)] = harness.take()
    harness.ack(("fd00::a", 30000), token)
    assert recipient == ("fd00::a", 30000)
    assert harness.counts[UdpPushOutcome.ACKNOWLEDGED] == 1


@pytest.mark.parametrize("port", [-1, 0, 53, 123, 1023, 65536])
def test_privileged_and_invalid_ports_are_rejected(port):
    harness = UdpPushHarness()
    assert (
        result_or_error_code(lambda: harness.subscriptions.add_udp_subscription(ORDERS, A[0], port))[1]
        == "bad_value"
    )


def test_loopback_may_subscribe_if_allowed():
    harness = UdpPushHarness(allows_loopback=True)
    harness.subscriptions.add_udp_subscription(ORDERS, "127.0.0.1", 30000)
    assert len(harness.subscriptions) == 1


def test_subscriptions_are_limited_in_total_and_per_address():
    harness = UdpPushHarness(max_subscriptions=3, max_per_address=2)
    for service in (ORDERS, CARTS):
        harness.subscriptions.add_udp_subscription(service, *A)
    third = key_of("third")
    assert (
        result_or_error_code(lambda: harness.subscriptions.add_udp_subscription(third, *A))[1]
        == "limit_reached"
    )
    harness.subscriptions.add_udp_subscription(third, *B)
    assert (
        result_or_error_code(lambda: harness.subscriptions.add_udp_subscription(ORDERS, *B))[1]
        == "limit_reached"
    )
    for service in (ORDERS, CARTS):  # renewing is always possible
        harness.subscriptions.add_udp_subscription(service, *A)
    harness.now += 30.0
    assert harness.take() == []  # all have expired
    harness.subscriptions.add_udp_subscription(ORDERS, *B)
    assert len(harness.subscriptions) == 1


def test_removed_subscriptions_free_all_their_state():
    harness = UdpPushHarness(max_attempts=1)
    for n in range(20):
        harness.subscriptions.add_udp_subscription(
            key_of(f"s{n % 4}"), f"10.0.0.{n}", 30000, query=str(n % 3)
        )
    for _ in range(3):
        for n in range(4):
            harness.change(key_of(f"s{n}"))
        harness.take()
        harness.now += 1
    harness.take()
    subscriptions = harness.subscriptions
    assert len(subscriptions) == 0
    assert not any(
        (
            subscriptions._feeds,
            subscriptions._by_address,
            subscriptions._by_token,
            subscriptions._ready,
            subscriptions._in_flight_since,
        )
    )


def test_interrupted_sending_continues_with_newer_lists():
    harness = UdpPushHarness()
    harness.subscriptions.add_udp_subscription(ORDERS, *A)
    harness.subscriptions.add_udp_subscription(ORDERS, *B)
    harness.change()
    first = harness.read(next(harness.subscriptions.take_due_datagrams()))
    assert first == (A, FIRST_TOKEN, "orders 1")
    assert harness.subscriptions.next_send_at() == harness.now
    harness.change()
    assert harness.take() == [(B, FIRST_TOKEN + 1, "orders 2")]


class Network(RuleBasedStateMachine):
    """Simulate a network that drops, duplicates, reorders and delays datagrams.

    Some clients ignore lists older than their current list. Others, like the Nacos client for Node.js, accept
    every list. Any client that acknowledges must converge on the latest list, and the cost per subscriber
    must stay bounded.

    The network never produces the two cases that only the client's next poll can repair. In the first, an
    older list replaces a newer one and its acknowledgment is lost. In the second, an older list arrives again
    after the one resend that its token allows.
    """

    CLIENTS = (("10.0.0.1", 30001, True), ("10.0.0.2", 30002, False), ("10.0.0.2", 30003, False))
    SERVICES = (ORDERS, CARTS)

    @initialize(tries=st.integers(1, 4))
    def begin(self, tries):
        self.harness = UdpPushHarness(retry_interval=1.0, max_attempts=tries, time_to_live=30.0)
        self.tries = tries
        self.held = {(a, p, s): (0, 0) for a, p, _ in self.CLIENTS for s in self.SERVICES}
        self.datagrams: list = []
        self.acks: list = []
        self.reordered: set = set()
        """The recipients and tokens of the datagrams that replaced a newer list."""
        self.silent: collections.Counter = collections.Counter()
        """The number of datagrams sent to each subscription since its last acknowledgment or renewal."""
        self.subscribe_all()

    def subscribe_all(self):
        for address, port, _ in self.CLIENTS:
            for service in self.SERVICES:
                # The response to the query contains the current list.
                if self.harness.lists[service] >= self.held[address, port, service][1]:
                    self.held[address, port, service] = (0, self.harness.lists[service])
                self.harness.subscriptions.add_udp_subscription(service, address, port)

    def flush(self):
        for datagram in self.harness.subscriptions.take_due_datagrams():
            recipient, token, text = self.harness.read(datagram)
            name, number = text.split()
            assert int(number) == self.harness.lists[key_of(name)]  # always the newest
            self.silent[recipient, name] += 1
            assert self.silent[recipient, name] <= self.tries
            self.datagrams.append((recipient, token, key_of(name), int(number)))
            # Assume that the network never delays a datagram beyond the next few pushes.
            mine = [d for d in self.datagrams if d[0] == recipient and d[2] == key_of(name)]
            if len({d[1] for d in mine}) >= MAX_REMEMBERED_TOKENS:
                self.datagrams.remove(mine[0])

    @rule(service=st.sampled_from(SERVICES))
    def change(self, service):
        self.harness.change(service)
        self.flush()

    @rule(seconds=st.sampled_from([0.1, 0.5, 1.0, 2.0]))
    def wait(self, seconds):
        self.harness.now += seconds
        self.flush()

    @rule()
    def resubscribe(self):
        forgotten = {
            (recipient[:2], s.name)
            for recipient in self.CLIENTS
            for s in self.SERVICES
            if recipient[:2]
            not in self.harness.subscriptions._feeds.get(s, {}).get("", _NoFeed).subscriptions
        }
        for one in forgotten:
            self.silent[one] = 0
        # Also assume that no datagram outlives the subscription that it was sent to.
        self.datagrams = [d for d in self.datagrams if (d[0], d[2].name) not in forgotten]
        self.subscribe_all()

    @precondition(lambda self: self.datagrams)
    @rule(data=st.data(), twice=st.booleans())
    def deliver(self, data, twice):
        index = data.draw(st.integers(0, len(self.datagrams) - 1))
        datagram = self.datagrams[index] if twice else self.datagrams.pop(index)
        self.arrive(*datagram)

    def arrive(self, recipient, token, service, number):
        ignores_stale = dict((c[:2], c[2]) for c in self.CLIENTS)[recipient]  # noqa: C402  # the keys are tuples
        held = self.held[*recipient, service]
        if not ignores_stale or number >= held[1]:
            self.held[*recipient, service] = (token, number)
            if number < held[1]:
                self.reordered.add((recipient, token))
        self.acks.append((recipient, token, service))

    @precondition(lambda self: self.datagrams)
    @rule(data=st.data())
    def lose(self, data):
        self.datagrams.pop(data.draw(st.integers(0, len(self.datagrams) - 1)))

    @precondition(lambda self: self.acks)
    @rule(data=st.data(), twice=st.booleans())
    def acknowledge(self, data, twice):
        index = data.draw(st.integers(0, len(self.acks) - 1))
        self.receive_ack(*(self.acks[index] if twice else self.acks.pop(index)))

    def receive_ack(self, recipient, token, service):
        before = self.harness.counts.copy()
        self.harness.ack(recipient, token)
        outcomes = self.harness.counts - before
        if UdpPushOutcome.UNKNOWN not in outcomes:
            self.silent[recipient, service.name] = 0
        if UdpPushOutcome.STALE in outcomes:
            self.datagrams = [d for d in self.datagrams if d[:2] != (recipient, token)]
        self.flush()

    @precondition(lambda self: self.acks)
    @rule(data=st.data())
    def lose_ack(self, data):
        index = data.draw(st.integers(0, len(self.acks) - 1))
        if self.acks[index][:2] not in self.reordered:
            self.acks.pop(index)

    @invariant()
    def bounded(self):
        subscriptions = self.harness.subscriptions
        assert len(subscriptions) <= len(self.CLIENTS) * len(self.SERVICES)
        assert len(subscriptions._by_token) <= MAX_REMEMBERED_TOKENS * len(subscriptions)
        assert not subscriptions._ready  # Every pending push has been sent.
        assert set(subscriptions._in_flight_since) <= set(subscriptions._last_requested_at)

    def teardown(self):
        """Deliver everything in flight and assert that each remaining subscriber has the latest list."""
        if not hasattr(self, "harness"):
            return
        for _ in range(100):
            if not (self.datagrams or self.acks or self.harness.subscriptions._in_flight_since):
                break
            self.flush()
            while self.datagrams:
                self.arrive(*self.datagrams.pop(0))
            while self.acks:
                self.receive_ack(*self.acks.pop(0))
            self.harness.now += 1.0
            self.flush()
        assert not self.harness.subscriptions._in_flight_since
        for service, feeds in self.harness.subscriptions._feeds.items():
            for recipient in feeds[""].subscriptions:
                assert self.held[*recipient, service][1] == self.harness.lists[service], (recipient, service)


class _NoFeed:
    subscriptions: dict = {}  # noqa: RUF012  # never written to


TestNetwork = Network.TestCase

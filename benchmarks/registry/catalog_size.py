"""The cost of catalog operations with 1,000, 10,000, and 100,000 instances.

This covers commands, merging, digests, change logs, and replication records, but no network I/O. The sizes
are interleaved, and each is compared with the smallest size in the same round. Rates are per CPU second.
"""

import gc
import random
import time
import tracemalloc
from collections.abc import Callable
from typing import Final

import msgspec

from benchmarks.harness import sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread, once
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.containers.timer_wheel import TimerWheel
from rollbook_registry.naming.expiry import LeaseExpiry
from rollbook_registry.naming.model.events import InstanceRegistered, LeaseChanged, LeaseDeadline
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id
from rollbook_registry.naming.quotas import Quotas
from rollbook_registry.naming.self_preservation import SelfPreservation, SelfPreservationLimits

SIZES: Final = (1_000, 10_000, 100_000)
SMALLEST: Final = SIZES[0]
TICK: Final = 0.25
DUE: Final = 100
"""The number of leases that are due in each tick, regardless of the catalog's size."""

OPERATOR: Final = LeaseId("operator")

_decode = msgspec.json.Decoder(Entry).decode
_encode = msgspec.json.Encoder().encode


class MeasuredCatalog:
    """A catalog of ``size`` instances, with one session per instance and ten instances per service.

    An operator lease holds another ``size // 2`` instances, to measure the cost of a large lease.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.now = 0.0
        self.catalog = Catalog(ExpiryTimings(), Quotas(max_instances=10 * size))
        self.timer_wheel: TimerWheel[LeaseId] = TimerWheel(0.0, tick=TICK)
        self.expiry = _make_expiry(self.catalog, self.timer_wheel)
        self.fresh = 2 * size
        for number in range(size):
            self.register(number)
        self.catalog.registrations.attach_lease(
            OPERATOR, kind=LeaseKind.OPERATOR, term=0, holder=self, now=0.0
        )
        self.operator_entries = [self.pod(number) for number in range(size // 2)]
        self.catalog.registrations.register_entries(OPERATOR, self.operator_entries, 0.0)
        self.drain()
        self.bare = {_lease(number): _BaselineLease() for number in range(size)}

    def drain(self) -> None:
        _drain(self.catalog, self.expiry)

    def register(self, number: int) -> None:
        """Attach a session and register its instance."""
        lease = _lease(number)
        self.catalog.registrations.attach_lease(
            lease, kind=LeaseKind.SESSION, term=0, holder=self, now=self.now
        )
        # Round-trip through JSON so that entries share no objects.
        entry = _decode(
            _encode(sample_instances.entry(number, f"orders-{number // sample_instances.PER_SERVICE}"))
        )
        self.catalog.registrations.register_entries(lease, [entry], self.now)
        self.drain()

    def release(self, number: int) -> None:
        self.catalog.registrations.release_lease(_lease(number), self.now)
        self.drain()

    def pod(self, number: int, weight: float = 1.0) -> Entry:
        return Entry(
            service=f"pods-{number // sample_instances.PER_SERVICE}",
            ip=sample_instances.address(number),
            port=sample_instances.PORT,
            owner=f"uid-{number}",
            weight=weight,
            ready=True,
        )


def _make_expiry(catalog: Catalog, timer_wheel: TimerWheel[LeaseId]) -> LeaseExpiry:
    no_self_preservation = SelfPreservation(SelfPreservationLimits(share=1.0), random.Random(1))
    return LeaseExpiry(catalog.expiry, timer_wheel, no_self_preservation)


def _drain(catalog: Catalog, expiry: LeaseExpiry) -> None:
    """Process the catalog's events as the registry does."""
    for event in catalog.take_combined_events():
        if isinstance(event, LeaseDeadline | InstanceRegistered):
            expiry.schedule_lease_check(event)
        elif isinstance(event, LeaseChanged):
            expiry.cancel_lease_check(event)


def _lease(number: int) -> LeaseId:
    return LeaseId(f"lease-{number}")


def _register(measured: MeasuredCatalog, count: int) -> float:
    first, measured.fresh = measured.fresh, measured.fresh + count
    began = time.process_time()
    for number in range(first, first + count):
        measured.register(number)
    took = time.process_time() - began
    for number in range(first, first + count):
        measured.release(number)
    return took


def _deregister(measured: MeasuredCatalog, count: int) -> float:
    first, measured.fresh = measured.fresh, measured.fresh + count
    for number in range(first, first + count):
        measured.register(number)
    began = time.process_time()
    for number in range(first, first + count):
        measured.release(number)
    return time.process_time() - began


def _renew(measured: MeasuredCatalog, count: int) -> float:
    # Real heartbeats arrive in random order.
    leases = [_lease(n) for n in random.Random(1).choices(range(measured.size), k=count)]
    nothing: frozenset[EntryRef] = frozenset()
    began = time.process_time()
    for lease in leases:
        measured.catalog.registrations.renew_lease(lease, term=1, down=nothing, now=measured.now)
        measured.drain()
    return time.process_time() - began


class _BaselineLease:
    """A minimal stand-in for a lease in the heartbeat baseline."""

    __slots__ = ("seen",)

    def __init__(self) -> None:
        self.seen = 0.0


def _renew_bare(measured: MeasuredCatalog, count: int) -> float:
    """Time the heartbeat baseline, which looks up the same keys in a dict and sets one attribute."""
    leases = [_lease(n) for n in random.Random(1).choices(range(measured.size), k=count)]
    began = time.process_time()
    for lease in leases:
        measured.bare[lease].seen = measured.now
    return time.process_time() - began


def _change_operator_entries(measured: MeasuredCatalog, count: int) -> float:
    numbers = [
        n * (len(measured.operator_entries) // count or 1) % len(measured.operator_entries)
        for n in range(count)
    ]
    changed = [measured.pod(number, weight=measured.now + 2.0 + n) for n, number in enumerate(numbers)]
    began = time.process_time()
    for entry in changed:
        measured.catalog.registrations.register_entries(OPERATOR, [entry], measured.now)
        measured.drain()
    return time.process_time() - began


def _check_renewed_leases(measured: MeasuredCatalog, count: int) -> float:
    """Time the deadline checks for leases that have been renewed since the check was scheduled."""
    timer_wheel: TimerWheel[LeaseId] = TimerWheel(0.0, tick=TICK)
    for number in range(measured.size):
        # Fill the timer wheel with deadlines that are not reached during the measurement.
        timer_wheel.schedule_key(_lease(number), 1000.0 + number % 240 * TICK)
    expiry = _make_expiry(measured.catalog, timer_wheel)
    took = 0.0
    for turn in range(1, count // DUE + 1):
        for number in range(DUE):
            timer_wheel.schedule_key(_lease(number), turn * TICK)
        began = time.process_time()
        list(expiry.expiry_steps(turn * TICK))
        took += time.process_time() - began
        measured.catalog.take_combined_events()
    return took


def _expire(measured: MeasuredCatalog, count: int) -> float:
    """Time the expiration of ``count`` leases while all other leases keep sending heartbeats."""
    first, measured.fresh = measured.fresh, measured.fresh + count
    for number in range(first, first + count):
        measured.register(number)
    nothing: frozenset[EntryRef] = frozenset()
    took = 0.0
    for _ in range(2):
        measured.now += 15.0
        for number in range(measured.size):
            measured.catalog.registrations.renew_lease(_lease(number), term=1, down=nothing, now=measured.now)
        measured.catalog.registrations.renew_lease(OPERATOR, term=1, down=nothing, now=measured.now)
        measured.drain()
        # Exclude the timers of the live leases from the measurement.
        due = measured.timer_wheel.pop_due_keys(measured.now)
        mine = [_lease(number) for number in range(first, first + count)]
        rest = set(due) - set(mine)
        began = time.process_time()
        for start in range(0, count, ITEMS_PER_STEP):
            measured.catalog.expiry.expire_leases(mine[start : start + ITEMS_PER_STEP], measured.now)
        took += time.process_time() - began
        measured.drain()
        measured.catalog.expiry.find_overdue_leases(rest, measured.now)
        measured.drain()
    if measured.catalog.get_lease(_lease(first)) is not None:
        raise AssertionError("a lease without heartbeats did not expire")
    return took


OPERATIONS: Final[dict[str, tuple[Callable[[MeasuredCatalog, int], float], int]]] = {
    "attach and register": (_register, 2_000),
    "goodbye": (_deregister, 2_000),
    "beat": (_renew, 20_000),
    "operator's word about one pod": (_change_operator_entries, 2_000),
    f"deadlines looked at, {DUE} a tick": (_check_renewed_leases, 10_000),
    "silences: not alive, then out": (_expire, 1_000),
}
"""The function that times each operation, and the number of operations per round."""


def _bytes_per_instance(kind: str, size: int, *, left: bool = False) -> float:
    """Return the bytes allocated per instance. If ``left`` is set, deregister the instances first."""
    numbers = range(size)
    bodies = [
        _encode(sample_instances.entry(n, f"orders-{n // sample_instances.PER_SERVICE}")) for n in numbers
    ]
    gc.collect()
    tracemalloc.start()
    try:
        catalog = Catalog(ExpiryTimings())
        expiry = _make_expiry(catalog, TimerWheel(0.0, tick=TICK))
        for number in numbers:
            entry = _decode(bodies[number])
            if kind == "http":
                lease = http_lease_id(entry.ref)
                catalog.http_instances.register_http_instance(lease, entry, term=0, now=0.0)
            else:
                lease = LeaseId(f"lease-{number // 100:032x}")
                if number % 100 == 0:
                    catalog.registrations.attach_lease(
                        lease, kind=LeaseKind.SESSION, term=0, holder=catalog, now=0.0
                    )
                catalog.registrations.register_entries(lease, [entry], 0.0)
            _drain(catalog, expiry)
        for number in numbers if left else ():
            ref = _decode(bodies[number]).ref
            catalog.registrations.deregister_entries(http_lease_id(ref), [ref], 0.0)
            _drain(catalog, expiry)
        gc.collect()
        return tracemalloc.get_traced_memory()[0] / size
    finally:
        tracemalloc.stop()


async def run(options: Options) -> Result:
    measured_catalogs = [MeasuredCatalog(size) for size in SIZES]
    gc.collect()
    gc.freeze()
    try:
        rows = [row for name in OPERATIONS for row in _rows(name, measured_catalogs, options)]
    finally:
        gc.unfreeze()
    del measured_catalogs
    memory = [
        once("an instance of a plain HTTP client", "bytes", _bytes_per_instance("http", 20_000)),
        once("the same after it has left", "bytes", _bytes_per_instance("http", 20_000, left=True)),
        once("an instance of a session of a hundred", "bytes", _bytes_per_instance("session", 20_000)),
    ]
    return Result(
        rows=rows + memory,
        limit=(
            f"the same operation with {SMALLEST:,} instances in the same round; for "
            "heartbeats, a lookup and an attribute assignment in a dict of the same size"
        ),
        notes=[
            "one process without network I/O; rates are per CPU second",
            "one session per instance and ten instances per service; an operator registers another 50%",
            "bytes per instance are Python allocations averaged over 20,000 instances with metadata",
        ],
    )


def _rows(name: str, measured_catalogs: list[MeasuredCatalog], options: Options) -> list[Row]:
    operation, count = OPERATIONS[name]
    found: dict[int, list[float]] = {measured.size: [] for measured in measured_catalogs}
    bare: dict[int, list[float]] = {measured.size: [] for measured in measured_catalogs}
    for turn in range(options.rounds + 1):
        for measured in measured_catalogs:
            took = operation(measured, count)
            if turn:  # the first round warms up
                found[measured.size].append(count / took)
                if operation is _renew:
                    bare[measured.size].append(count / _renew_bare(measured, count))

    def _limit(size: int) -> list[float]:
        return bare[size] or (found[SMALLEST] if size != SMALLEST else [])

    return [
        Row(
            name=f"{name}, {size:,}",
            unit="/s",
            ours=Spread(tuple(rates)),
            limit=Spread(tuple(limit)) if (limit := _limit(size)) else None,
        )
        for size, rates in found.items()
    ]

"""The CPU time of registrations, heartbeats, and deregistrations, excluding network I/O.

The commands are called as the HTTP API calls them, in a complete registry with all of its listeners (history,
metrics, journal, and sessions). The baseline uses plain dicts.
"""

import cProfile
import gc
import itertools
import json
import pstats
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.harness import process, sample_instances
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread
from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.identifiers import ServiceKey, parse_instance_key
from rollbook_common.api.responses import RegistrationResult
from rollbook_common.program.logs import configure_logging
from rollbook_registry.api.http.services.instances import InstanceBody
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.naming.model.leases import http_lease_id

BASE_INSTANCES: Final = 10_000
"""The number of instances that stay registered and send heartbeats."""

COUNT: Final = 4_000
"""The number of commands of each kind per round."""

_decode = msgspec.json.Decoder(InstanceBody).decode
_encode = msgspec.json.Encoder().encode


def _body(number: int) -> bytes:
    name = f"orders-{number // sample_instances.PER_SERVICE}"
    body = {
        "ip": sample_instances.address(number),
        "port": sample_instances.PORT,
        "instance_id": f"{name}-{number}",
        "metadata": sample_instances.METADATA,
    }
    return json.dumps(body).encode()


def _service(number: int) -> ServiceKey:
    # Create a new object each time, as parsing a URL would.
    return ServiceKey("public", "DEFAULT_GROUP", f"orders-{number // sample_instances.PER_SERVICE}")


class RegistryCommands:
    def __init__(self, server: RegistryServer) -> None:
        self.registry = server.registry
        self._heartbeat_counts = server.api.metrics.heartbeats.counts

    def post(self, key: ServiceKey, body: bytes) -> bytes:
        entry = _decode(body).build_validated_entry(key)
        permissions.check_can_register_entries(UNRESTRICTED_CLIENT, [entry], operator=False)
        lease = http_lease_id(entry.ref)
        term = self.registry.apply(
            lambda c, now: c.http_instances.register_http_instance(lease, entry, term=0, now=now)
        )
        shown = self.registry.catalog.find_instance(entry.ref, lease)
        if shown is None:
            raise AssertionError("the registered instance is not listed")
        return _encode(RegistrationResult(instance=shown, term=term))

    def register(self, entry: Entry) -> None:
        """Register an entry without JSON decoding or permission checks."""
        lease = http_lease_id(entry.ref)
        self.registry.apply(
            lambda c, now: c.http_instances.register_http_instance(lease, entry, term=0, now=now)
        )

    def put(self, key: ServiceKey, name: str) -> None:
        """Handle a heartbeat request, starting from its path parameters."""
        ip, port, cluster, owner = parse_instance_key(name)
        namespace, group, service = key
        ref = EntryRef(
            service=service, namespace=namespace, group=group, ip=ip, port=port, cluster=cluster, owner=owner
        )
        permissions.check_can_act_for_owner(UNRESTRICTED_CLIENT, ref.owner)
        self.heartbeat(ref)
        self._heartbeat_counts["http", "heard"] += 1

    def heartbeat(self, ref: EntryRef) -> None:
        lease = http_lease_id(ref)
        self.registry.apply(lambda c, now: c.http_instances.renew_http_instance(lease, ref, term=1, now=now))

    def deregister(self, ref: EntryRef) -> None:
        if not self.registry.apply(
            lambda c, now: c.registrations.deregister_from_all(ref, include_operators=True, now=now)
        ):
            raise AssertionError("the registered instance was not found")


class _Seen:
    __slots__ = ("at", "instance")

    def __init__(self, instance: Instance | None, at: float) -> None:
        self.instance = instance
        self.at = at


class PlainDicts:
    """The baseline, which stores instances in dicts and uses msgspec for JSON."""

    def __init__(self) -> None:
        self._services: dict[ServiceKey, dict[str, _Seen]] = {}
        self._clock = time.monotonic

    def post(self, key: ServiceKey, body: bytes) -> bytes:
        parameters = _decode(body)
        service = self._services.setdefault(key, {})
        service[f"{parameters.ip}:{parameters.port}:{parameters.cluster}"] = _Seen(None, self._clock())
        return _encode(parameters)

    def register(self, entry: Entry) -> None:
        service = self._services.setdefault(entry.service_key, {})
        service[f"{entry.ip}:{entry.port}:{entry.cluster}"] = _Seen(None, self._clock())

    def put(self, key: ServiceKey, name: str) -> None:
        self._services[key][name].at = self._clock()

    def heartbeat(self, ref: EntryRef) -> None:
        self._services[ref.service_key][ref.key].at = self._clock()

    def deregister(self, ref: EntryRef) -> None:
        del self._services[ref.service_key][ref.key]


class Work:
    """Chooses the instances for each round."""

    def __init__(self, seed: int) -> None:
        self._fresh = itertools.count(BASE_INSTANCES)
        self._rng = random.Random(seed)

    def fresh(self) -> list[int]:
        """Return the numbers of instances that have not been registered yet."""
        return list(itertools.islice(self._fresh, COUNT))

    def registered(self) -> list[int]:
        """Return the numbers of randomly chosen registered instances."""
        return self._rng.choices(range(BASE_INSTANCES), k=COUNT)


def _entry(number: int) -> Entry:
    entry: Entry = _decode(_body(number)).build_validated_entry(_service(number))
    return entry


def _ref(number: int) -> EntryRef:
    # Like a reference parsed from a request, this one has no cached hash.
    return _entry(number).ref


def _measure_registration_requests(side: RegistryCommands | PlainDicts, numbers: list[int]) -> float:
    inputs = [(_service(n), _body(n)) for n in numbers]
    began = time.process_time()
    for key, body in inputs:
        side.post(key, body)
    return time.process_time() - began


def _measure_registrations(side: RegistryCommands | PlainDicts, numbers: list[int]) -> float:
    inputs = [_entry(n) for n in numbers]
    began = time.process_time()
    for entry in inputs:
        side.register(entry)
    return time.process_time() - began


def _measure_heartbeat_requests(side: RegistryCommands | PlainDicts, numbers: list[int]) -> float:
    inputs = [
        (_service(n), f"{sample_instances.address(n)}:{sample_instances.PORT}:DEFAULT") for n in numbers
    ]
    began = time.process_time()
    for key, name in inputs:
        side.put(key, name)
    return time.process_time() - began


def _measure_heartbeats(side: RegistryCommands | PlainDicts, numbers: list[int]) -> float:
    inputs = [_ref(n) for n in numbers]
    began = time.process_time()
    for ref in inputs:
        side.heartbeat(ref)
    return time.process_time() - began


def _measure_deregistrations(side: RegistryCommands | PlainDicts, numbers: list[int]) -> float:
    inputs = [_ref(n) for n in numbers]
    began = time.process_time()
    for ref in inputs:
        side.deregister(ref)
    return time.process_time() - began


def _round(side: RegistryCommands | PlainDicts, work: Work, took: dict[str, list[float]]) -> None:
    """Measure each kind of command, and leave the set of registered instances unchanged."""
    posted, registered = work.fresh(), work.fresh()
    found = {
        "registration, new: from the body to the answer": _measure_registration_requests(side, posted),
        "registration, new: from the entry to its events": _measure_registrations(side, registered),
        "registration, repeated: from the entry to its events": _measure_registrations(side, registered),
        "beat: from the URL's parts to being heard": _measure_heartbeat_requests(side, work.registered()),
        "beat: from the instance's name to being heard": _measure_heartbeats(side, work.registered()),
        "deregistration: from the instance's name to its events": _measure_deregistrations(
            side, posted + registered
        )
        / 2,
    }
    for name, seconds in found.items():
        took.setdefault(name, []).append(seconds / COUNT * 1e6)


async def run(options: Options) -> Result:
    # Configure logging as the registry's CLI does.
    configure_logging("warning", "json")
    with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as directory:
        settings = RegistrySettings(
            auth="none",
            host="127.0.0.1",
            http_port=0,
            session_port=0,
            nacos_grpc=False,
            data_dir=Path(directory),
            unhealthy_after=3600.0,
            remove_after=3600.0,
        )
        async with RegistryServer(settings) as server:
            rows = _measure(RegistryCommands(server), PlainDicts(), options)
    return Result(
        rows=rows,
        limit=(
            "nested dicts that store timestamps under the same keys, plus msgspec decoding "
            "and encoding for commands with a body"
        ),
        notes=[
            "one process without network I/O; results are CPU microseconds per command",
            f"{BASE_INSTANCES:,} instances registered by HTTP clients, ten per service",
            "there are no subscribers; the journal is written, and the debug log is off",
        ],
    )


def _measure(ours: RegistryCommands, bare: PlainDicts, options: Options) -> list[Row]:
    took: dict[RegistryCommands | PlainDicts, dict[str, list[float]]] = {ours: {}, bare: {}}
    works = {side: Work(seed) for seed, side in enumerate(took)}
    for side in took:
        _measure_registration_requests(side, list(range(BASE_INSTANCES)))
    gc.collect()
    gc.freeze()
    try:
        for turn in range(options.rounds + 1):
            for side, found in took.items():
                _round(side, works[side], found if turn else {})  # the first round warms up
        if process.profile_directory is not None:
            _profile(ours, works[ours], process.profile_directory)
    finally:
        gc.unfreeze()
    return [
        Row(name=name, unit="us", ours=Spread(tuple(values)), limit=Spread(tuple(took[bare][name])))
        for name, values in took[ours].items()
    ]


def _profile(ours: RegistryCommands, work: Work, directory: Path) -> None:
    """Profile a separate round, because cProfile inflates the cost of function calls."""
    profile = cProfile.Profile()
    profile.runcall(_round, ours, work, {})
    directory.mkdir(parents=True, exist_ok=True)
    profile.dump_stats(directory / "commands.pstats")
    pstats.Stats(profile, stream=sys.stdout).sort_stats("tottime").print_stats(45)

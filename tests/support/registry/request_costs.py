"""Measures what one request costs a registry that has been filled to a fraction of its default limits.

The stall is the longest CPU time between two event loop iterations, so other processes on the machine do not
affect it. The client shares the registry's event loop and heap, which adds a little to both results.
"""

import asyncio
import contextlib
import ctypes
import dataclasses
import gc
import random
import re
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import aiohttp
from tests.support.registry.logins import CHEAP, SECRET
from yarl import URL

from rollbook.model import Entry, check_entry
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook.model.identifiers import make_service_key
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.core.role_records import MAX_GRANTS, MAX_ROLES, Grant, RoleChange, RoleRecord
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.configs.core.records import (
    ConfigChange,
    ConfigRecord,
    ConfigTextChange,
    VersionKey,
    pack_content,
)
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.runtime.garbage_collection import YOUNG_OBJECTS

MIB = 1024 * 1024

LARGE_SERVICE_INSTANCES = 5000
"""The size of the service ``large`` in a full registry."""


class Cost(NamedTuple):
    stall_ms: float
    added_mib: float


async def measure_stall(action: Callable[[], Awaitable[object]]) -> float:
    """Run an action, and return the longest event loop iteration in milliseconds of CPU time."""
    loop = asyncio.get_running_loop()
    longest, last = 0.0, time.thread_time()

    def tick():
        nonlocal longest, last, timer
        now = time.thread_time()
        longest, last = max(longest, now - last), now
        timer = loop.call_later(0.001, tick)

    timer = loop.call_soon(tick)
    try:
        await action()
        last_iteration = time.thread_time() - last
    finally:
        timer.cancel()
    return max(longest, last_iteration) * 1000


async def measure_with_tracing(action: Callable[[], Awaitable[object]]) -> Cost:
    """Run an action twice, because tracing its allocations makes it several times slower."""
    stall_ms = await measure_stall(action)
    tracemalloc.start()
    try:
        await action()
        return Cost(stall_ms, tracemalloc.get_traced_memory()[1] / MIB)
    finally:
        tracemalloc.stop()


async def measure_with_peak_rss(action: Callable[[], Awaitable[object]]) -> Cost:
    """Run an action once, and measure the growth of this process. This requires Linux with glibc."""
    ctypes.CDLL(None).malloc_trim(0)  # otherwise, the action could reuse memory that is already resident
    before = _reset_peak_rss()
    stall_ms = await measure_stall(action)
    return Cost(stall_ms, _read_peak_rss() - before)


def _reset_peak_rss() -> float:
    Path("/proc/self/clear_refs").write_text("5")
    return _read_peak_rss()


def _read_peak_rss() -> float:
    return int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


class FilledRegistry:
    """A registry that requires logins, with the administrator ``root`` and the users ``ann`` and ``bob``.

    ``ann`` has no role, and ``bob`` has one role with the maximum number of grants. Every fifth name is close
    to the maximum length and consists of the letter ``a``, which is the worst case for wildcard matching.
    """

    def __init__(self, registry, http, scale):
        self.registry = registry
        self.server = registry.server
        self.tokens = {}
        self._http = http
        self._scale = scale

    def count(self, at_full_size):
        return max(1, round(at_full_size * self._scale))

    async def fill(self):
        logins = self.server.logins
        logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
        for name in ("root", "ann", "bob"):
            await logins.users.create_user(name, SECRET, by=UNRESTRICTED_CLIENT, admin=name == "root")
            self.tokens[name] = (await logins.log_in(name, SECRET, peer="127.0.0.1")).access_token
        self._add_configs()
        self._add_roles()
        self._add_instances()
        self.registry.core.complete_initial_sync()

    def _apply_records(self, changes):
        """Apply records as if the store had committed them, which would take minutes at this size."""
        for listener in self.server.record_service.listeners:
            listener(changes)

    def _add_configs(self):
        # Control characters and a wide character are the worst case for decoding and for JSON encoding.
        large = ("\N{GRINNING FACE}" + "\x01" * (MAX_CONFIG_BYTES - 4)).encode()
        small = b"a" * 12_000
        texts = {content: (pack_content(content), compute_md5(content)) for content in (large, small)}
        changes = []
        for n in range(self.count(19_800)):
            is_large = n < max(16, self.count(200))
            content = large if is_large else small
            name = f"large-{n}" if is_large else make_name(n, 250)
            key = VersionKey(ConfigKey("public", "DEFAULT_GROUP" if is_large else f"group-{n % 2000}", name))
            text, md5 = texts[content]
            schema = "s" * 32_768 if n < self.count(1000) else ""
            record = ConfigRecord(version=1, md5=md5, size=len(content), schema=schema)
            changes += [ConfigTextChange(key, text), ConfigChange(key, record)]
        self._apply_records(changes)

    def _add_roles(self):
        grants = tuple(Grant(access="read", group=f"group-{n}", data_id="*a*1") for n in range(MAX_GRANTS))
        crowd = RoleRecord(users=tuple(f"user-{n}" for n in range(1000)), grants=grants)
        changes = [RoleChange(f"role-{n}", crowd) for n in range(self.count(MAX_ROLES - 10))]
        changes.append(RoleChange("bob", RoleRecord(users=("bob",), grants=grants)))
        self._apply_records(changes)

    def _add_instances(self):
        names = [make_name(n, 500) for n in range(self.count(49_800))]
        random.Random(1).shuffle(names)
        services = ["large"] * self.count(LARGE_SERVICE_INSTANCES) + names * 3 + names[: self.count(24_000)]
        metadata = {"version": "1.2.3", "zone": "eu-1"}
        for n, service in enumerate(services):
            ip = f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}"
            entry = check_entry(Entry(service=service, ip=ip, port=80, metadata=metadata))
            self.registry.core.register_http_instance(http_lease_id(entry.ref), entry)

    def add_huge_service(self):
        """Add the service ``huge`` with 100,000 instances, raising the instance limit to make room."""
        catalog = self.registry.catalog
        if catalog.get_service(make_service_key("huge")) is not None:
            return
        catalog.quotas.limits = dataclasses.replace(catalog.quotas.limits, max_instances=400_000)
        for n in range(self.count(100_000)):
            entry = Entry(service="huge", ip=f"11.{n >> 16}.{n >> 8 & 255}.{n & 255}", port=80)
            self.registry.core.register_http_instance(http_lease_id(entry.ref), entry)
        gc.collect(1)

    async def send(self, method, target, *, user="root", body=None, headers=None):
        """Send a request and discard most of the response. Return its status and its first bytes."""
        headers = {"Authorization": f"Bearer {self.tokens[user]}", **(headers or {})}
        url = URL(self.registry.url + target, encoded=True)
        async with self._http.request(
            method, url, data=body, headers=headers, allow_redirects=False
        ) as reply:
            start = b""
            async for chunk in reply.content.iter_any():
                start += chunk[: 2000 - len(start)]
            return f"{reply.status} {start.decode(errors='replace')}"


def make_name(number, long_length):
    return f"{number:a>{long_length}}" if number % 5 == 0 else f"name-{number}"


@contextlib.asynccontextmanager
async def filled_registry(start, scale):
    """Yield a `FilledRegistry`. A scale of 1 leaves just enough room below the limits for the test writes."""
    registry = await start(
        auth="users",
        service_roles=False,
        nacos_grpc=True,
        grpc_port=0,
        check_type="none",
        unhealthy_after=7200.0,
        remove_after=7300.0,
        snapshot_interval=3600.0,
    )
    thresholds = gc.get_threshold()
    async with aiohttp.ClientSession() as http:
        filled = FilledRegistry(registry, http, scale)
        # Schedule garbage collections as the registry's own process does.
        gc.set_threshold(YOUNG_OBJECTS, thresholds[1], 2**31 - 1)
        try:
            await filled.fill()
            gc.collect(1)
            yield filled
        finally:
            gc.set_threshold(*thresholds)

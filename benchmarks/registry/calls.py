"""The number of Python function calls that the most frequent operations make.

Call counts do not depend on the machine, and they predict the CPU time of these operations well. To compare
them with an earlier commit, use ``benchmarks.against``. To list the calls by function, pass ``--profile``.

A call is counted if either the caller or the called function is part of Rollbook, so the internals of a
library do not affect the result. Calls in the threads that write to disk are included.
"""

import collections
import contextlib
import io
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import FrameType
from typing import Any, Final

from tests.support.nacos.grpc_client import connected
from tests.support.registry.catalog import a_ref, an_entry
from tests.support.registry.servers import starter

from benchmarks.harness import process
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, once
from rollbook import protocol
from rollbook_common.program.logs import configure_logging

type Operation = Callable[[int], Awaitable[object]]
"""Sends one request. The argument is the number of the repetition."""

REPETITIONS: Final = 32
"""Only the cheapest repetition is reported, because others can include a cache miss or a periodic task."""


class CallCounter:
    """A profile function that counts the registry's calls by function."""

    def __init__(self) -> None:
        self.calls: collections.Counter[str] = collections.Counter()

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call" or _get_module_name(frame) == __name__:
            return
        entry = frame if _is_rollbook(frame) else frame.f_back
        if not _is_rollbook(entry):
            return
        # The benchmark's clients also call Rollbook's functions. To exclude those calls, find the nearest
        # caller outside Rollbook.
        while entry is not None and _is_rollbook(entry):
            entry = entry.f_back
        if not _get_module_name(entry).startswith((__name__, "tests.")):
            self.calls[f"{_get_module_name(frame)}.{frame.f_code.co_qualname}"] += 1

    async def count(self, operation: Operation) -> collections.Counter[str]:
        """Return the number of calls to each function in the cheapest repetition of an operation."""
        repetitions = []
        for number in range(1, REPETITIONS + 1):
            self.calls.clear()
            sys.setprofile(self)
            try:
                await operation(number)
            finally:
                sys.setprofile(None)
            repetitions.append(self.calls.copy())
        return min(repetitions, key=collections.Counter.total)


def _get_module_name(frame: FrameType | None) -> str:
    return "" if frame is None else str(frame.f_globals.get("__name__", ""))


def _is_rollbook(frame: FrameType | None) -> bool:
    return _get_module_name(frame).startswith("rollbook")


async def _send(
    registry: Any, method: str, path: str, data: bytes | None = None, content_type: str = "application/json"
) -> None:
    headers = {"Content-Type": content_type} if data else {}
    status, body, _ = await registry.exchange(method, path, data=data, headers=headers)
    if status >= 300:
        raise AssertionError(f"{method} {path} failed: {body!r}")


@contextlib.asynccontextmanager
async def _use_http(registry: Any) -> AsyncIterator[dict[str, Operation]]:
    path = "/services/orders/instances"
    yield {
        "registration": lambda n: _send(registry, "POST", path, b'{"ip": "10.0.0.1", "port": %d}' % n),
        "heartbeat": lambda _: _send(registry, "PUT", f"{path}/10.0.0.1:1:DEFAULT/beat?term=1"),
        "lookup": lambda _: _send(registry, "GET", "/services/orders"),
        "deregistration": lambda n: _send(registry, "DELETE", f"{path}/10.0.0.1:{n}:DEFAULT"),
        "publish": lambda n: _send(registry, "PUT", "/configs/app", b"change: %d" % n, "text/plain"),
    }


@contextlib.asynccontextmanager
async def _use_nacos_http(registry: Any) -> AsyncIterator[dict[str, Operation]]:
    path, query = "/nacos/v1/ns/instance", "serviceName=orders&ip=10.0.0.1&port="
    form = b"dataId=app&group=DEFAULT_GROUP&content=change%%3A+%d"
    yield {
        "registration": lambda n: _send(registry, "POST", f"{path}?{query}{n}"),
        "heartbeat": lambda _: _send(registry, "PUT", f"{path}/beat?{query}1"),
        "lookup": lambda _: _send(registry, "GET", f"{path}/list?serviceName=orders"),
        "deregistration": lambda n: _send(registry, "DELETE", f"{path}?{query}{n}"),
        "publish": lambda n: _send(
            registry, "POST", "/nacos/v1/cs/configs", form % n, "application/x-www-form-urlencoded"
        ),
    }


@contextlib.asynccontextmanager
async def _use_nacos_grpc(registry: Any) -> AsyncIterator[dict[str, Operation]]:
    async def check(request: Awaitable[tuple[str, dict[str, Any]]]) -> None:
        _, body = await request
        if body["resultCode"] != 200:
            raise AssertionError(f"a gRPC request failed: {body}")

    # By default, grpcio estimates the bandwidth with pings. If requests are far apart, as they are on a busy
    # machine, a ping follows almost every response, and the calls that handle it would be counted.
    async with connected(registry.server.grpc_port, options=[("grpc.http2.bdp_probe", 0)]) as client:

        async def register_and_receive_push(port: int) -> None:
            if port == 1:
                await client.subscribe()
            await check(client.register(port))
            await client.pushed()
            await check(client.ask("HealthCheckRequest"))  # waits until the acknowledgment is handled

        # A connection has at most one instance in each service.
        yield {
            "registration": lambda n: check(client.register(8080, service=f"orders-{n}")),
            "heartbeat": lambda _: check(client.ask("HealthCheckRequest")),
            "lookup": lambda _: check(client.about("ServiceQueryRequest", "orders-1")),
            "deregistration": lambda n: check(client.deregister(8080, service=f"orders-{n}")),
            "publish": lambda n: check(
                client.ask("ConfigPublishRequest", dataId="app", group="G", content=f"change: {n}")
            ),
            "push": register_and_receive_push,
        }


@contextlib.asynccontextmanager
async def _use_session(registry: Any) -> AsyncIterator[dict[str, Operation]]:
    client = await registry.open_raw_session()
    attached = await client.attach()

    async def send_heartbeat(_: int) -> None:
        # A heartbeat has no response, so wait for the response to a ping.
        await client.say(protocol.Beat(term=attached.term))
        await client.ask(protocol.Ping(), protocol.Pong)

    yield {
        "registration": lambda n: client.register(an_entry(n)),
        "heartbeat": send_heartbeat,
        "deregistration": lambda n: client.ask(protocol.Deregister(id=1, entries=[a_ref(n)]), protocol.Done),
    }


APIS: Final = {
    "HTTP": _use_http,
    "Nacos HTTP": _use_nacos_http,
    "Nacos gRPC": _use_nacos_grpc,
    "session": _use_session,
}


async def _count_calls() -> dict[str, collections.Counter[str]]:
    counter, counts = CallCounter(), {}
    threading.setprofile(counter)
    try:
        for api, use_api in APIS.items():
            with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as directory:
                async with starter(Path(directory)) as start:
                    registry = await start(host="127.0.0.1", nacos_grpc=True, grpc_port=0)
                    async with use_api(registry) as operations:
                        for name, operation in operations.items():
                            counts[f"{api} {name}"] = await counter.count(operation)
    finally:
        threading.setprofile(None)
    return counts


async def run(_: Options) -> Result:
    with contextlib.redirect_stderr(io.StringIO()):
        configure_logging("info", "json")
        counts = await _count_calls()
    if process.profile_directory is not None:
        for name, calls in counts.items():
            print(name, *(f"{count:8}  {function}" for function, count in calls.most_common()), sep="\n")
    return Result(
        rows=[once(name, "calls", calls.total()) for name, calls in counts.items()],
        limit="none; compare with another checkout",
        notes=[f"the cheapest of {REPETITIONS} repetitions, at the default log level"],
        steady=True,
    )

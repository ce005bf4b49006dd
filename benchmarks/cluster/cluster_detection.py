"""The time from a pod becoming ready, or being deleted, until another pod's sidecar reports the change.

A caller pod long-polls its sidecar and logs each instance list, while this process watches the pods through
the API server. Their timestamps are compared, so this machine must be the cluster's only node. To set up such
a cluster with Rollbook installed, run ``make cluster`` and then ``eval "$(python -m clusters env)"``.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import aiohttp

from benchmarks.cluster.installed_chart import (
    Json,
    find_installed_image,
    make_container,
    random_namespace,
    run_kubectl,
)
from benchmarks.harness.comparison import Options
from benchmarks.harness.report import Result, Row, Spread

SERVICE: Final = "bench-orders"
REPLICAS: Final = 4
BATCH_SIZE: Final = 2
"""The number of pods to delete in each round."""

ROUNDS: Final = 6
WRITES: Final = 10
TIMEOUT: Final = 90.0
LOGGER_SCRIPT: Final = Path(__file__).with_name("list_logger.py")


def _caller(image: str) -> Json:
    annotations = {"rollbook.io/inject": "true", "rollbook.io/subscribe": SERVICE}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "caller", "annotations": annotations},
        "spec": {
            "enableServiceLinks": False,
            "containers": [make_container(image, "python", "-c", LOGGER_SCRIPT.read_text(), SERVICE)],
        },
    }


def _deployment(image: str) -> Json:
    labels = {"app": SERVICE}
    container = make_container(image, "python", "-m", "http.server", "8080", "--directory", "/tmp")
    container["ports"] = [{"containerPort": 8080}]
    container["readinessProbe"] = {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": SERVICE},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {
                    "labels": labels,
                    "annotations": {
                        "rollbook.io/register": "true",
                        "rollbook.io/service": SERVICE,
                        "rollbook.io/port": "8080",
                    },
                },
                "spec": {"enableServiceLinks": False, "containers": [container]},
            },
        },
    }


class PodTimestamps:
    """The Unix time at which each state change of a pod was first observed, keyed by UID."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.ready: dict[str, float] = {}
        self.terminating: dict[str, float] = {}
        self.written: dict[str, float] = {}
        self.listed: dict[str, float] = {}
        self.unlisted: dict[str, float] = {}
        self._changed = asyncio.Event()

    def record_pod_event(self, pod: Json, now: float) -> None:
        uid = pod["metadata"]["uid"]
        self.names[uid] = pod["metadata"]["name"]
        conditions = pod.get("status", {}).get("conditions", [])
        if any(c["type"] == "Ready" and c["status"] == "True" for c in conditions):
            self.ready.setdefault(uid, now)
        if "deletionTimestamp" in pod["metadata"]:
            self.terminating.setdefault(uid, now)
        mark = pod["metadata"].get("annotations", {}).get("bench/write")
        if mark:
            self.written.setdefault(mark, now)
        self._changed.set()

    def record_instance_list(self, line: bytes) -> None:
        """Record an instance list from the caller pod's log."""
        came, instances = json.loads(line)
        for uid, healthy in instances.items():
            if healthy:
                self.listed.setdefault(uid, came)
        for uid in self.listed:
            if uid not in instances:
                self.unlisted.setdefault(uid, came)
        self._changed.set()

    @property
    def present(self) -> list[str]:
        """Return the UIDs of the listed pods that are not terminating."""
        return [u for u in self.listed if u not in self.unlisted and u not in self.terminating]

    def are_unlisted(self, uids: list[str]) -> bool:
        """Return whether all of these pods have been removed from the instance list."""
        return all(uid in self.unlisted for uid in uids)

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        """Wait until a condition is true, or raise `RuntimeError` on timeout."""
        try:
            async with asyncio.timeout(TIMEOUT):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise RuntimeError(f"timed out after {TIMEOUT:g} s waiting for the {what}") from None


@contextlib.asynccontextmanager
async def _stream_kubectl(*arguments: str) -> AsyncIterator[asyncio.StreamReader]:
    """Run kubectl for the duration of the block, and yield its output stream."""
    process = await asyncio.create_subprocess_exec(
        "kubectl", *arguments, stdout=asyncio.subprocess.PIPE, limit=2**22
    )
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


@contextlib.asynccontextmanager
async def _in_background(work: Any) -> AsyncIterator[None]:
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def _watch(http: aiohttp.ClientSession, pods: str, times: PodTimestamps) -> None:
    no_limit = aiohttp.ClientTimeout(total=None)
    async with http.get(f"{pods}?watch=true", timeout=no_limit) as answer:
        async for line in answer.content:
            now = time.time()
            times.record_pod_event(json.loads(line)["object"], now)
    raise RuntimeError("the watch ended")


async def _read_caller_log(lines: asyncio.StreamReader, times: PodTimestamps) -> None:
    while line := await lines.readline():
        times.record_instance_list(line)
    raise RuntimeError("the caller ended")


async def run(options: Options) -> Result:
    del options  # the number of rounds is fixed
    image = await find_installed_image()
    times = PodTimestamps()
    deleted: dict[str, float] = {}
    written: dict[str, float] = {}
    async with contextlib.AsyncExitStack() as stack:
        namespace = await stack.enter_async_context(random_namespace())
        await run_kubectl("apply", "-n", namespace, "-f", "-", stdin=json.dumps(_caller(image)))
        await run_kubectl("wait", "-n", namespace, "pod/caller", "--for=condition=Ready", "--timeout=90s")
        proxy = await stack.enter_async_context(_stream_kubectl("proxy", "--port=0"))
        port = int((await proxy.readline()).rsplit(b":", 1)[1])
        http = await stack.enter_async_context(aiohttp.ClientSession(read_bufsize=2**22))
        pods = f"http://127.0.0.1:{port}/api/v1/namespaces/{namespace}/pods"
        log = await stack.enter_async_context(
            _stream_kubectl("logs", "-n", namespace, "-f", "caller", "-c", "main")
        )
        await stack.enter_async_context(_in_background(_watch(http, pods, times)))
        await stack.enter_async_context(_in_background(_read_caller_log(log, times)))
        await run_kubectl("apply", "-n", namespace, "-f", "-", stdin=json.dumps(_deployment(image)))
        await times.until(lambda: len(times.present) >= REPLICAS, f"list of {REPLICAS} pods")
        for n in range(WRITES):
            mark = str(n)
            written[mark] = time.time()
            change = {"metadata": {"annotations": {"bench/write": mark}}}
            await http.patch(
                f"{pods}/caller",
                data=json.dumps(change),
                headers={"Content-Type": "application/merge-patch+json"},
                raise_for_status=True,
            )
            await times.until(partial(times.written.__contains__, mark), "watch event for a write")
        for _ in range(ROUNDS):
            chosen = times.present[:BATCH_SIZE]
            for uid in chosen:
                deleted[uid] = time.time()
                await http.delete(f"{pods}/{times.names[uid]}", raise_for_status=True)
            await times.until(partial(times.are_unlisted, chosen), "list without a deleted pod")
            await times.until(lambda: len(times.present) >= REPLICAS, "list with a new pod")
    return _result(times, deleted, written)


def _result(times: PodTimestamps, deleted: dict[str, float], written: dict[str, float]) -> Result:
    def between(first: dict[str, float], then: dict[str, float]) -> Spread:
        return Spread(tuple((then[key] - first[key]) * 1000 for key in first if key in then))

    writes = between(written, times.written)
    return Result(
        rows=[
            Row(
                name="Ready (seen by a raw watch) -> listed elsewhere as healthy",
                unit="ms",
                ours=between(times.ready, times.listed),
                limit=writes,
            ),
            Row(
                name="deletion sent -> unlisted elsewhere",
                unit="ms",
                ours=between(deleted, times.unlisted),
                limit=between(deleted, times.terminating),
            ),
        ],
        limit=(
            "the time from sending a write until a Kubernetes watch reports it; the first row"
            " writes an annotation"
        ),
        notes=[f"{len(times.listed)} pods became Ready, {len(deleted)} were deleted, {BATCH_SIZE} at a time"],
    )

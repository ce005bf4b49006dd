"""Checks that the memory of the registry, a sidecar, and the operator levels off while names keep changing.

The test simulates a Kubernetes cluster whose 500 pods are all replaced every day, or 26,000 in total. Each
pod has a session and two relayed Nacos connections, and every third pod ends abruptly. For each pod, the test
adds a new service, two clients outside Kubernetes, and four short-lived instances. For every tenth pod, it
also publishes a configuration (see ``workloads.py``). A single sidecar looks up all these names, far more
than a real application would use.

A simulated day ends when its operations are complete, however long they take. The last of the registry's
bounded histories is full after 40 days, so the test runs for 12 days beyond that and compares the memory
usage of the last six days with that of the previous six. The retention periods of terminated pods and deleted
configurations are measured in simulated days (see ``aging.py``). All other periods elapse in real time, so
the programs retain more of that data than they would in a real cluster. Each pod renews its token once, which
fills the cache of verified tokens after 20 days.

Apart from a few timeouts, the programs use the chart's flags. They also use the same memory allocators as
their images. The registry runs as a single replica on SQLite, and its clients use TLS and service account
tokens. Only the readiness probes and the requests for metrics are in plaintext. The registry's scheduled
garbage collections are disabled, so that they cannot hide a leak. The registry and the operator use fake API
servers. A run with a small ``--scale`` never fills the caches, so its memory keeps growing and the test
fails.
"""

import asyncio
import contextlib
import dataclasses
import json
import operator
import os
import signal
import statistics
import sys
import time
import traceback
from pathlib import Path
from typing import Final

import aiohttp
from aiohttp.test_utils import TestServer
from tests.support.kubernetes.fake_api_server import FakeKube
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.network.certificates import Authority

from benchmarks.capacity.clients import read_metric, run_for_each
from benchmarks.capacity.processes import measure_directory, scratch_directory
from benchmarks.fleet.installation import make_tls_settings
from benchmarks.fleet.registry_program import URL_VARIABLE
from benchmarks.harness import machine
from benchmarks.harness.chart import MIB, Chart
from benchmarks.harness.process import Process, Registry, Sidecar, free_port
from benchmarks.harness.report import Findings, Result, once
from benchmarks.soak import aging, workloads
from benchmarks.soak.aging import DAY
from benchmarks.soak.workloads import Installation, Workload
from rollbook_common.program.system_resources import raise_descriptor_limit
from rollbook_registry.configs.core.history_retention import DELETED_KEPT

CONFIG_DAYS: Final = round(DELETED_KEPT / DAY)
FILLING_DAYS: Final = 40
"""`ServiceUsage` takes this long to fill, because each pod adds about one of its 20,000 relations."""
WINDOW_DAYS: Final = 6
MAX_GROWTH_BYTES: Final = 512
"""The allowed memory growth between windows, per replaced pod. At full scale, the total is 1.5 MiB."""

MAX_FRAGMENTATION_BYTES: Final = 1024
"""The additional growth that is allowed in the registry's resident size, but not in its allocated memory.

TLS connections that come and go leave partly empty pages among the long-lived entries of the caches.
"""
ALLOCATED_FILE: Final = "allocated"

TIMEOUT: Final = 120.0

ADMINISTRATOR_ACCOUNT: Final = "rollbook/administrator"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """The size of the test. Day 0 creates the pods, and each later day replaces them."""

    pods: int = 500
    days: int = FILLING_DAYS + 2 * WINDOW_DAYS


class Churn:
    def __init__(self, plan: Plan, installation: Installation, programs: list[Process], cache: Path) -> None:
        self._plan = plan
        self._installation = installation
        self._programs = programs
        self._cache = cache
        self._live: dict[int, Workload] = {}
        self._cache_peak = 0.0
        self._config_bytes: list[float] = []
        self.failures: list[str] = []
        self.memory: dict[str, list[float]] = {program.name: [] for program in programs}

    async def run(self) -> dict[str, bool]:
        """Simulate all days, then check the registry's metrics and return the outcome of each check."""
        pods, kube = self._plan.pods, self._installation.kube
        for day in range(self._plan.days + 1):
            for program in self._programs:
                if program.name != "sidecar":
                    os.kill(program.pid, signal.SIGUSR1)
            numbers = range(day * pods, (day + 1) * pods)
            await workloads.run_tasks(numbers, self._installation)
            await run_for_each(self._replace, numbers)
            await self._sample(day)
            # The fake API server records everything. Keep only enough for a watch to resume.
            del kube.history[:-5000], kube.requests[:], kube.events[:]
        return await self._check_metrics()

    async def _replace(self, number: int) -> None:
        async with asyncio.timeout(TIMEOUT):
            if old := self._live.pop(number - self._plan.pods, None):
                await old.stop()
            if number % workloads.CRASH_EVERY == 0:
                # Use separate addresses, because removing a pod also removes the instances at its address.
                await Workload(number + workloads.MAX_WORKLOADS // 2, self._installation).crash()
            self._live[number] = Workload(number, self._installation)
            await self._live[number].start()

    async def _sample(self, day: int) -> None:
        for program in self._programs:
            self.memory[program.name].append(machine.resident_mib(program.pid))
        # In a pod, the sidecar's cache directory is on a tmpfs, so it counts as memory.
        files = measure_directory(self._cache)
        self.memory["sidecar"][-1] += files
        self._cache_peak = max(self._cache_peak, files)
        self._config_bytes.append(await read_metric(self._installation.http_port, "rollbook_config_bytes"))
        sizes = ", ".join(f"{name} {samples[-1]:.1f} MiB" for name, samples in self.memory.items())
        print(f"day {day} of {self._plan.days}: {sizes}", flush=True)

    def read_peak(self, program: Process) -> float:
        files = self._cache_peak if program.name == "sidecar" else 0.0
        return machine.resident_mib(program.pid, peak=True) + files

    async def _check_metrics(self) -> dict[str, bool]:
        pods, port = self._plan.pods, self._installation.http_port
        replaced = pods * self._plan.days
        crashes = len(range(0, replaced + pods, workloads.CRASH_EVERY))
        published = len(range(0, replaced + pods, workloads.CONFIG_EVERY))
        deleted = len(range(0, replaced, workloads.CONFIG_EVERY))
        expected = {
            "rollbook_instances": pods * workloads.INSTANCES,
            "rollbook_nacos_connections": pods,
            "rollbook_fenced_total": replaced,
            'rollbook_expirations_total{stage="removed"}': crashes * workloads.EXPIRATIONS_PER_CRASH,
            'rollbook_config_changes_total{change="published"}': published,
            'rollbook_config_changes_total{change="deleted"}': deleted,
        }
        # The registry must forget all terminated pods and retain at most a month of deleted configurations.
        ceilings = {"rollbook_pods_fenced": 0, "rollbook_config_bytes": self._config_bytes[CONFIG_DAYS]}
        deadline = time.monotonic() + TIMEOUT
        checks = {}
        for relation, holds, values in (("is", operator.eq, expected), ("falls to", operator.le, ceilings)):
            for name, value in values.items():
                actual = await read_metric(port, name)
                while not holds(actual, value) and time.monotonic() < deadline:
                    await asyncio.sleep(0.5)
                    actual = await read_metric(port, name)
                checks[f"{name} {relation} {value:,.0f}"] = holds(actual, value)
                if not holds(actual, value):
                    self.failures.append(f"{name} is {actual:,.0f}")
        return checks


async def _start_programs(
    stack: contextlib.AsyncExitStack, chart: Chart, directory: Path
) -> tuple[Installation, list[Process]]:
    kube = FakeKube()
    server = await stack.enter_async_context(TestServer(kube.app(), host="127.0.0.1"))
    stack.callback(kube.end_watches)
    kubeconfig = {
        "current-context": "fake",
        "contexts": [{"name": "fake", "context": {"cluster": "fake", "user": "fake"}}],
        "clusters": [{"name": "fake", "cluster": {"server": f"http://127.0.0.1:{server.port}"}}],
        "users": [{"name": "fake", "user": {"token": "unused"}}],
    }
    (directory / "kubeconfig").write_text(json.dumps(kubeconfig))
    grpc_port, health_port = free_port(), free_port()
    # The harness passes its own ports as environment variables, which these flags would override.
    flags = [
        f for f in chart.workloads["registry"].args if not f.startswith(("--http-port", "--session-port"))
    ]
    flags += ["--host=127.0.0.1", f"--grpc-port={grpc_port}", "--udp-port=0", "--tls-required=false"]
    flags += [f"--administrator-accounts={ADMINISTRATOR_ACCOUNT}", "--collect-interval=0"]
    # Raise the idle timeouts, because the connections are silent for a simulated day. Remove empty services
    # sooner, because the default of one minute would span several simulated days.
    flags += ["--idle-timeout=1h", "--keepalive-timeout=1h", "--empty-service-after=1s"]
    authority, key = Authority(directory), Key("churn")
    token_api = ApiServer(key)
    await stack.enter_async_context(token_api.server)

    def write_token(name: str, account: str) -> Path:
        path = directory / f"{name}.token"
        path.write_text(key.token(uid=name, pod=name, account=account, expires=workloads.TOKEN_SECONDS))
        return path

    runner = (sys.executable, "-m", "benchmarks.harness.lean_program", aging.__name__)
    environment = make_tls_settings(authority) | {URL_VARIABLE: token_api.url}
    environment[aging.ALLOCATED_VARIABLE] = str(directory / ALLOCATED_FILE)
    registry = Registry(environment, command=(*runner, aging.REGISTRY, *flags))
    address = f"rollbooks://127.0.0.1:{registry.session_port}"
    sidecar = Sidecar(
        registry.session_port,
        {
            "ROLLBOOK_REGISTRY": address,
            "ROLLBOOK_REGISTRY_CA": str(authority.file),
            "ROLLBOOK_TOKEN_FILE": str(write_token("sidecar", workloads.POD_ACCOUNT)),
            "ROLLBOOK_CACHE_DIR": str(directory / "cache"),
        },
    )
    operator_account = dict(flag.split("=", 1) for flag in flags)["--operator-account"]
    flags = [flag for flag in chart.workloads["operator"].args if not flag.startswith("--token-file")]
    flags += [f"--registry={address}", f"--registry-http-port={registry.port}"]
    flags += [f"--registry-ca={authority.file}", f"--token-file={write_token('operator', operator_account)}"]
    flags += [
        f"--kubeconfig={directory / 'kubeconfig'}",
        "--pod-namespace=rollbook",
        f"--health-port={health_port}",
    ]
    flags.append("--reconcile-interval=10s")  # each reconciliation also forgets old terminated pods
    command = (*runner, aging.OPERATOR, *flags)
    programs = [registry, sidecar, Process(*command, name="operator", port=health_port, ready="/readyz")]
    for process in programs:
        # Nothing is timed, so the programs share all cores with the load.
        process.start(on_load_core=True)
        stack.push_async_callback(asyncio.to_thread, process.stop)
        # Wait in a thread, because the operator needs the API server that runs in this event loop.
        await asyncio.to_thread(process.wait_ready, 0.1)
    installation = Installation(
        http=await stack.enter_async_context(aiohttp.ClientSession()),
        kube=kube,
        key=key,
        token_api=token_api,
        token=write_token("administrator", ADMINISTRATOR_ACCOUNT).read_text(),
        tls=authority.trusted(),
        http_port=registry.port,
        session_port=registry.session_port,
        grpc_port=grpc_port,
        sidecar_port=sidecar.port,
    )
    return installation, programs


async def run(plan: Plan) -> Findings:
    raise_descriptor_limit(3 * plan.pods + 1000)
    chart = Chart()
    limits = {name: chart.workloads[name].memory_mib for name in ("registry", "operator")}
    limits["sidecar"] = chart.find_sidecar_memory_mib({})
    mib_per_byte = plan.pods * WINDOW_DAYS / MIB  # converts a growth per pod into a growth per window
    result = Result(rows=[], limit="the chart's default memory limit", steady=True)
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(scratch_directory())
        installation, programs = await _start_programs(stack, chart, directory)
        churn, began = Churn(plan, installation, programs, directory / "cache"), time.monotonic()
        try:
            promises = {"every operation succeeded": True, **await churn.run()}
        except Exception:  # noqa: BLE001  # any error fails the test, and is saved with its result
            failure = traceback.format_exc(limit=-3)
            return Findings(result=result, promises={"every operation succeeded": False}, failures=[failure])
        took = time.monotonic() - began
        result.notes.append(f"{plan.pods:,} pods were replaced on each of {plan.days} days, in {took:.0f} s")
        for program in programs:
            name, samples, peak = program.name, churn.memory[program.name], churn.read_peak(program)
            before, after = _compare_windows(samples)
            allowed = MAX_GROWTH_BYTES + (MAX_FRAGMENTATION_BYTES if name == "registry" else 0)
            promises[f"the {name}'s memory levels off"] = after - before <= allowed * mib_per_byte
            promises[f"the {name}'s peak memory is within its limit"] = peak <= limits[name]
            figures = {"first day": samples[0], "previous window": before, "last window": after, "peak": peak}
            result.rows.extend(
                once(f"{name} memory, {n}", "MiB", v, limits[name]) for n, v in figures.items()
            )
            result.notes.append(f"{name} memory by day, in MiB: {', '.join(f'{m:.1f}' for m in samples)}")
        allocated = [int(line) / MIB for line in (directory / ALLOCATED_FILE).read_text().split()]
        before, after = _compare_windows(allocated)
        promises["the registry leaks no memory"] = after - before <= MAX_GROWTH_BYTES * mib_per_byte
        result.notes.append(
            f"registry allocations by day, in MiB: {', '.join(f'{m:.1f}' for m in allocated)}"
        )
    return Findings(result=result, promises=promises, failures=churn.failures)


def _compare_windows(samples: list[float]) -> tuple[float, float]:
    """Return the medians of the previous window and the last one."""
    return statistics.median(samples[-2 * WINDOW_DAYS : -WINDOW_DAYS]), statistics.median(
        samples[-WINDOW_DAYS:]
    )

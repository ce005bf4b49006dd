"""What the most expensive content costs a real registry process, in memory and in stalls of its event loop.

A stall is the CPU time that the process uses while a health check waits for its response. Unlike wall-clock
time, it includes threads that hold the global interpreter lock and excludes other load on the machine.
"""

import asyncio
import contextlib
import html
import http.client
import json
import os
import re
import threading
from pathlib import Path
from urllib.parse import urlencode

import pytest
from tests.support.configs.content_samples import EXPENSIVE, fill
from tests.support.console.html_client import visitor
from tests.support.platforms.markers import requires_proc
from tests.support.programs.cpu_time import measure_slowdown
from tests.support.programs.processes import RegistryProcess
from tests.support.registry.expensive_requests import MAX_STALL_MS

pytestmark = [
    requires_proc,
    pytest.mark.filterwarnings("ignore:Sending a large body"),
]

MAX_STALL = 0.3
MAX_ADDED_MIB = 128
ATTEMPTS = 3
"""A health check can be delayed by the scheduler, whereas a real stall occurs in every attempt."""

CONFIGS = "/console/configs/public/DEFAULT_GROUP"
QUICK_CASES = {"dotted-key.toml"}


class Meter:
    def __init__(self, registry, user):
        self._registry = registry
        self._user = user
        self._proc = Path(f"/proc/{registry.pid}")

    async def send(self, method, path, data=None, **headers):
        url = self._registry.url + path
        async with self._user.http.request(method, url, data=data, headers=headers) as response:
            assert response.status in {200, 201}, re.findall(r'"(?:alert|detail)".*', await response.text())
            return await response.read()

    async def prepare_review(self, name, text, query=""):
        """Open the editor, and return a function that submits the text as a browser does."""
        await self._user.open(f"{CONFIGS}/{name}/edit{query}")
        body = urlencode(self._user.form() | {"text": re.sub(r"\r\n?|\n", "\r\n", text)}).encode()
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        return lambda: self.send("POST", f"{CONFIGS}/{name}/edit", body, **headers)

    async def check(self, label, action, *, max_added_mib=MAX_ADDED_MIB, max_stall=MAX_STALL):
        """Assert that an action stays within the limits, and return its result."""
        for _ in range(ATTEMPTS):
            (self._proc / "clear_refs").write_text("5")  # resets the peak
            before = self._read_mib("VmRSS")
            finished = threading.Event()
            probe = asyncio.create_task(asyncio.to_thread(self._find_longest_stall, finished))
            try:
                result = await action()
            finally:
                finished.set()
            stall, added = await probe, self._read_mib("VmHWM") - before
            print(f"{label}: stalled for {stall * 1000:.0f} ms and added {added:.0f} MiB")
            assert added <= max_added_mib, label
            if stall <= max_stall * measure_slowdown():
                return result
        pytest.fail(f"{label} stalled the event loop for {stall:.2f} s")

    async def check_page(self, path):
        return await self.check(path, lambda: self.send("GET", path))

    def _find_longest_stall(self, finished):
        longest = 0.0
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._registry.http_port)) as probe:
            while not finished.wait(0.002):
                start = self._read_cpu_time()
                probe.request("GET", "/healthz")
                probe.getresponse().read()
                longest = max(longest, self._read_cpu_time() - start)
        return longest

    def _read_cpu_time(self):
        fields = (self._proc / "stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def _read_mib(self, name):
        return int(re.search(rf"{name}:\s+(\d+)", (self._proc / "status").read_text())[1]) / 1024


@pytest.fixture
async def meter(tmp_path):
    """Measures a new process, since memory that an earlier case has freed would hide the next one's use."""
    async with RegistryProcess(tmp_path) as registry, visitor(registry) as user:
        yield Meter(registry, user)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name in QUICK_CASES else pytest.mark.thorough) for name in EXPENSIVE],
)
async def test_reviewing_expensive_content(meter, name):
    make_text, expected = EXPENSIVE[name]
    page = await meter.check(name, await meter.prepare_review(name, make_text()))
    findings = html.unescape(" ".join(re.findall(r'role="alert">(.*)', page.decode())))
    assert expected in findings if expected else not findings


@pytest.mark.thorough
@pytest.mark.parametrize("name", [name for name in EXPENSIVE if name.endswith(".txt")])
async def test_showing_and_comparing_expensive_content(meter, name):
    old = EXPENSIVE[name][0]()
    new = old[:-1][::-1]
    for text in (old, new):
        await meter.send("PUT", f"/configs/{name}", text.encode())
    review = await meter.prepare_review(name, old)
    await meter.check("review", review)
    await meter.check_page(f"/configs/{name}/diff")
    for page in ("", "/edit", "/diff", "/history/1"):
        await meter.check_page(f"{CONFIGS}/{name}{page}")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "line", "count"),
    [
        ("a.json", '["😀",1,"",1],\n', 7000),
        ("a.xml", "<!--" * 400 + "\n", 80),
        ("a.yaml", "pwd: 1\n", 140_000),
    ],
    ids=["tokens", "backtracking", "secrets"],
)
async def test_highlighting_and_masking_expensive_content(meter, name, line, count):
    for text in (line, line.replace("1", "2").replace("-", "?")):
        await meter.send("PUT", f"/configs/{name}", (text * count).encode())
    await meter.send("GET", "/console/configs")
    for path in (f"{CONFIGS}/{name}", f"{CONFIGS}/{name}/diff", "/console/search?q=pwd"):
        await meter.check_page(path)


@pytest.mark.thorough
async def test_reviewing_a_copy_that_needs_the_batch_endpoint(meter):
    text = fill("'", "😀")
    config = {"namespace": "test", "data_id": "a.txt", "text": text, "use": "copied along"}
    await meter.send("POST", "/configs", json.dumps({"configs": [config]}))
    await meter.check("copy", await meter.prepare_review("a.txt", text, "?from_namespace=test"))


@pytest.mark.thorough
async def test_concurrent_requests_do_not_multiply_the_memory(meter):
    for text in (fill("@\n"), fill("@\n")[::-1]):
        await meter.send("PUT", "/configs/a.txt", text.encode())
    review = await meter.prepare_review("b.txt", fill("配置\n"))

    def send_all():
        return asyncio.gather(
            *(review() for _ in range(16)), *(meter.send("GET", "/configs/a.txt/diff") for _ in range(8))
        )

    # A health check can wait behind any number of these requests, depending on the order in which they
    # arrive. The limit is therefore the sum of their individual budgets.
    max_stall = 24 * MAX_STALL_MS / 1000
    await meter.check("24 requests", send_all, max_added_mib=2 * MAX_ADDED_MIB, max_stall=max_stall)


@pytest.mark.thorough
async def test_restoring_the_oldest_of_many_large_versions(meter):
    for number in range(200):
        await meter.send("PUT", "/configs/a.txt", fill(f"{number}\n").encode())
    await meter.send("GET", "/console/configs")
    assert await meter.check_page("/configs/a.txt/history/1") == fill("0\n").encode()
    for path in (f"{CONFIGS}/a.txt", f"{CONFIGS}/a.txt/history/1", "/configs/a.txt/diff?from=1"):
        await meter.check_page(path)
    await meter.check("rollback", lambda: meter.send("POST", "/configs/a.txt/rollback?version=1"))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "line"),
    [("a.yaml", "k{n}: {v}\n"), ("a.yaml", "- {v}{n}\n"), ("a.properties", "a{n}.b[0]={v}\n")],
    ids=["keys", "items", "properties"],
)
async def test_comparing_and_promoting_the_most_keys(meter, name, line):
    # Promoting 500 list items adds them to the target, which must stay below the limit of 35,000 values.
    for namespace, value in (("test", "x"), ("public", "y")):
        text = "".join(line.format(n=n, v=value) for n in range(23_000 if "[" in line else 34_400))
        await meter.send("PUT", f"/configs/{name}?namespace={namespace}", text.encode())
    await meter.send("GET", "/console/configs")
    assert b'name="take"' in await meter.check_page(f"{CONFIGS}/{name}/diff?from_namespace=test")
    chosen = "".join(f"&take={n}" for n in range(500))
    draft = await meter.check_page(f"{CONFIGS}/{name}/edit?from_namespace=test&compared=1-1{chosen}")
    assert b'value="publish"' in draft

"""Tests for serving configurations over HTTP and as files, with a real registry and real sidecars."""

import asyncio
import contextlib
import threading

import aiohttp
import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, make_unscheduled_pod
from tests.support.kubernetes.rollbook_processes import Sidecar, parse_settings, sidecar_variables, until
from tests.support.network.ports import free_port
from tests.support.programs.in_process_programs import InProcessProgram, InProcessRegistry
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_sidecar.app import Sidecar as SidecarApp
from rollbook_sidecar.settings import SidecarSettings

pytestmark = pytest.mark.slow

FIRST = "greeting: hello\r\n"


class InProcessSidecar(Sidecar, InProcessProgram):
    async def _run(self):
        variables = {name.removeprefix("ROLLBOOK_"): value for name, value in self._variables.items()}
        async with SidecarApp(parse_settings(SidecarSettings, **variables)).running():
            await self._stopping.wait()


class Harness:
    """Runs a registry and sidecars whose directories persist across restarts."""

    def __init__(self, directory, stack, http):
        self.directory = directory
        self.configs = directory / "configs"
        self.registry: InProcessRegistry
        self._stack = stack
        self._http = http
        self._ports = ("--http-port", str(free_port()), "--session-port", str(free_port()))
        self.address = f"127.0.0.1:{self._ports[3]}"

    async def start_registry(self, *flags):
        process = InProcessRegistry(self.directory / "registry", *self._ports, *flags)
        self.registry = await self._stack.enter_async_context(process)

    async def stop_registry(self):
        await self.registry.end()

    async def publish(self, data_id, text, **query):
        url = f"{self.registry.url}/configs/{data_id}"
        async with self._http.put(url, data=text.encode(), params=query) as response:
            assert response.ok, await response.text()

    async def delete(self, data_id):
        async with self._http.delete(f"{self.registry.url}/configs/{data_id}") as response:
            assert response.ok, await response.text()

    async def start_sidecar(self, files="", *, kind=InProcessSidecar, **variables):
        given = {"CACHE_DIR": str(self.directory / "cache"), "FIRST_LOOKUP_TIMEOUT": "200ms", **variables}
        if files:
            given = {"CONFIGS": files, "CONFIGS_DIR": str(self.configs), **given}
        sidecar = kind(self.address, self._http, **given)
        # The disk cache is keyed by port, so a restarted sidecar must reuse its port.
        if "LOOKUP_PORT" in variables:
            sidecar.port = int(variables["LOOKUP_PORT"])
        await self._stack.enter_async_context(sidecar)
        await sidecar.wait_for_log_event("serving")
        return sidecar

    def read(self, name):
        """Return a file's content, or ``None`` if the file does not exist."""
        with contextlib.suppress(FileNotFoundError):
            return (self.configs / name).read_bytes().decode()
        return None

    async def wait_for_file(self, name, text):
        async def read_file():
            return self.read(name)

        await until(read_file, lambda seen: seen == text, f"{name} has {text!r}")

    async def get(self, sidecar, path, **headers):
        async with self._http.get(f"http://127.0.0.1:{sidecar.port}{path}", headers=headers) as response:
            return response.status, (await response.read()).decode(), response.headers

    async def state(self, sidecar):
        async with self._http.get(f"http://127.0.0.1:{sidecar.port}/healthz") as response:
            return await response.json()


@pytest.fixture
async def harness(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        http = await stack.enter_async_context(aiohttp.ClientSession())
        yield Harness(tmp_path, stack, http)


async def test_cached_content_survives_a_registry_outage_and_a_restart(harness):
    await harness.start_registry()
    await harness.publish("app.yaml", FIRST)
    port = str(free_port())
    sidecar = await harness.start_sidecar(LOOKUP_PORT=port)
    status, text, headers = await harness.get(sidecar, "/configs/app.yaml")
    assert (status, text, headers["X-Rollbook-Stale"]) == (200, FIRST, "false")
    assert (headers["Config-Type"], headers["Config-Version"]) == ("yaml", "1")
    assert headers["Content-Type"] == "text/plain; charset=utf-8"
    known = headers["ETag"]
    assert (await harness.get(sidecar, "/configs/app.yaml", **{"If-None-Match": known}))[0] == 304
    assert (await harness.get(sidecar, "/configs/none.yaml"))[0] == 404

    waiting = asyncio.create_task(
        harness.get(sidecar, "/configs/app.yaml?wait=60s", **{"If-None-Match": known})
    )
    created = asyncio.create_task(harness.get(sidecar, "/configs/none.yaml?wait=60s"))
    await asyncio.sleep(0.1)
    await harness.publish("app.yaml", "2")
    await harness.publish("none.yaml", "3")
    assert (await waiting)[:2] == (200, "2")
    assert (await created)[:2] == (200, "3")

    await harness.stop_registry()
    status, text, headers = await harness.get(sidecar, "/configs/app.yaml")
    assert (status, text) == (200, "2")
    await sidecar.end()
    sidecar = await harness.start_sidecar(LOOKUP_PORT=port)
    status, text, headers = await harness.get(sidecar, "/configs/app.yaml")
    assert (status, text, headers["X-Rollbook-Stale"]) == (200, "2", "true")
    assert int(headers["Age"]) < 60
    # The sidecar cannot tell whether an uncached configuration exists, so it must not return 404.
    assert (await harness.get(sidecar, "/configs/other.yaml"))[0] == 503
    await harness.start_registry()
    await harness.publish("app.yaml", "4")
    assert (await harness.get(sidecar, "/configs/app.yaml?wait=60s", **{"If-None-Match": headers["ETag"]}))[
        1
    ] == "4"


async def test_files_stay_in_sync_with_their_configurations(harness):
    await harness.start_registry()
    await harness.publish("app.yaml", FIRST)
    await harness.publish("main", "user: a", namespace="prod", group="DB")
    sidecar = await harness.start_sidecar("app.yaml,prod/DB/main=db/main.yaml,extra.yaml?")
    await sidecar.wait_for_log_event("config_files_written")
    assert harness.read("app.yaml") == FIRST
    assert (harness.read("db/main.yaml"), harness.read("extra.yaml")) == ("user: a", None)
    await harness.publish("extra.yaml", "x")
    await harness.wait_for_file("extra.yaml", "x")
    await harness.publish("app.yaml", "2")
    await harness.wait_for_file("app.yaml", "2")
    # The required file is kept in case the application restarts, whereas the optional file is deleted.
    await harness.delete("app.yaml")
    await harness.delete("extra.yaml")
    await harness.wait_for_file("extra.yaml", None)
    assert harness.read("app.yaml") == "2"
    assert (await sidecar.wait_for_log_event("config_files_kept"))["files"] == ["app.yaml"]


async def test_tagged_sidecar_receives_the_gray_release_until_it_ends(harness):
    await harness.start_registry()
    await harness.publish("app.yaml", FIRST)
    await harness.publish("app.yaml/gray/tag_canary", "a: canary")
    sidecar = await harness.start_sidecar("app.yaml", CONFIGS_TAG="canary")
    await harness.wait_for_file("app.yaml", "a: canary")
    assert (await harness.get(sidecar, "/configs/app.yaml"))[:2] == (200, "a: canary")
    await harness.delete("app.yaml/gray/tag_canary")
    await harness.wait_for_file("app.yaml", FIRST)


async def test_externally_modified_files_are_restored(harness):
    await harness.start_registry()
    await harness.publish("app.yaml", "1")
    sidecar = await harness.start_sidecar("app.yaml", REREAD_INTERVAL="200ms")
    await sidecar.wait_for_log_event("config_files_written")
    (harness.configs / "app.yaml").write_text("edited")
    await harness.wait_for_file("app.yaml", "1")
    # Remove the directory atomically, because the sidecar may still be writing to it.
    harness.configs.rename(harness.directory / "removed")
    await harness.wait_for_file("app.yaml", "1")
    # Editors and `sed -i` replace the symlink with a regular file.
    (harness.directory / "saved").write_text("edited")
    (harness.directory / "saved").replace(harness.configs / "app.yaml")
    await harness.wait_for_file("app.yaml", "1")
    await harness.publish("app.yaml", "2")
    await harness.wait_for_file("app.yaml", "2")


async def test_startup_probe_waits_for_the_files_and_reports_the_reason(harness):
    sidecar = await harness.start_sidecar("app.yaml,other.yaml", HOOKS_PORT=str(hooks := free_port()))

    async def startup():
        async with harness._http.get(f"http://127.0.0.1:{hooks}/startup") as response:
            return response.status, (await response.json()).get("detail", "")

    async def read_reason():
        """Read the file that explains the wait. The sidecar updates it after the startup probe's response."""
        with contextlib.suppress(FileNotFoundError):
            return (harness.configs / "..waiting").read_text()
        return "not written yet"

    await until(startup, lambda seen: "no registry is reachable" in seen[1], "the reason is shown")
    await harness.start_registry()
    await harness.publish("app.yaml", "1")
    await until(startup, lambda seen: "other.yaml does not exist" in seen[1], "the reason is shown")
    await until(
        read_reason,
        lambda reason: "public/DEFAULT_GROUP/other.yaml" in reason and "app.yaml" not in reason,
        "the file names only the missing configuration",
    )
    assert harness.read("app.yaml") is None, "no file is written until all are available"
    await harness.publish("other.yaml", "2")
    await until(startup, lambda seen: seen[0] == 200, "the application may start")
    assert (harness.read("app.yaml"), harness.read("other.yaml")) == ("1", "2")
    await until(read_reason, lambda reason: reason == "", "the file is empty")
    assert any(
        "no registry is reachable" in entry["reason"]
        for entry in sidecar.find_log_events("application_waits")
    )


async def test_files_are_kept_while_the_registry_is_down(harness):
    await harness.start_registry()
    await harness.publish("app.yaml", "1")
    sidecar = await harness.start_sidecar("app.yaml,extra.yaml?")
    await harness.wait_for_file("app.yaml", "1")
    await harness.stop_registry()
    await sidecar.end()
    sidecar = await harness.start_sidecar("app.yaml,extra.yaml?")

    async def state():
        return (await harness.state(sidecar))["config_files"]

    await until(state, lambda seen: not seen["waiting_for"], "the application may start")
    assert harness.read("app.yaml") == "1"
    assert not sidecar.find_log_events("config_files_written")
    await harness.start_registry()
    await harness.publish("app.yaml", "2")
    await harness.wait_for_file("app.yaml", "2")


async def test_files_are_recreated_from_the_disk_cache_without_a_registry(harness):
    """Simulate a reboot that clears the files on tmpfs but preserves the disk cache."""
    await harness.start_registry()
    await harness.publish("app.yaml", "1")
    port = str(free_port())
    sidecar = await harness.start_sidecar("app.yaml", LOOKUP_PORT=port)
    await harness.wait_for_file("app.yaml", "1")
    await sidecar.end()
    await harness.stop_registry()
    harness.configs.rename(harness.directory / "gone")
    await harness.start_sidecar("app.yaml", LOOKUP_PORT=port)
    await harness.wait_for_file("app.yaml", "1")


async def test_waiting_reason_includes_the_registry_error(harness):
    await harness.start_registry("--nacos-auth", "true")
    sidecar = await harness.start_sidecar("app.yaml")
    reason = (await sidecar.wait_for_log_event("application_waits"))["reason"]
    assert "authentication is required" in reason
    status, problem, _ = await harness.get(sidecar, "/configs/app.yaml")
    assert (status, "unauthenticated" in problem) == (401, True)


async def test_rapid_changes_are_written_atomically_and_in_order(harness):
    await harness.start_registry()
    size = 100_000
    texts = [f"{n} " + "x" * size for n in range(40)]
    await harness.publish("app.yaml", texts[0])
    await harness.start_sidecar("app.yaml")
    await harness.wait_for_file("app.yaml", texts[0])
    seen = []

    def watch(stop):
        while not stop.wait(0.0005):
            text = harness.read("app.yaml")
            if not seen or text != seen[-1]:
                seen.append(text)

    stop = threading.Event()
    watching = asyncio.create_task(asyncio.to_thread(watch, stop))
    for text in texts[1:]:
        await harness.publish("app.yaml", text)
    await harness.wait_for_file("app.yaml", texts[-1])
    stop.set()
    await watching
    # The reader saw only complete versions, in the order in which they were published.
    assert [texts.index(text) for text in seen] == sorted({texts.index(text) for text in seen})


async def test_reload_request_is_retried_until_the_application_accepts_it(harness):
    await harness.start_registry()
    await harness.publish("app.yaml", "1")
    requests: asyncio.Queue[bytes] = asyncio.Queue()
    statuses = ["503 Busy", "204 OK", "204 OK"]

    async def handle(reader, writer):
        requests.put_nowait((await reader.readuntil(b"\r\n\r\n")).splitlines()[0])
        requests.put_nowait(harness.read("app.yaml"))
        writer.write(f"HTTP/1.1 {statuses.pop(0)}\r\n\r\n".encode())
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server, asyncio.timeout(TIMEOUT):
        port = server.sockets[0].getsockname()[1]
        sidecar = await harness.start_sidecar(
            "app.yaml", CONFIGS_RELOAD=f"http://localhost:{port}/actuator/refresh"
        )
        await harness.wait_for_file("app.yaml", "1")
        assert requests.empty(), "the application has not started"
        await harness.publish("app.yaml", "2")
        for _ in range(2):
            assert await requests.get() == b"POST /actuator/refresh HTTP/1.1"
            assert await requests.get() == "2"

        async def reload():
            return (await harness.state(sidecar))["config_reload"]

        await until(reload, lambda seen: seen == {"state": "done", "error": ""}, "the reload is done")
        metrics = (await harness.get(sidecar, "/metrics"))[1]
        assert "rollbook_sidecar_config_reload_failures_total 1.0" in metrics
        assert "rollbook_sidecar_config_reload_due 0.0" in metrics


async def test_injected_sidecar_writes_the_files_from_the_pod_annotations(harness):
    """Run the sidecar with the environment variables that the webhook injects."""
    annotations = {
        "rollbook.io/configs": "app.yaml, prod/DB/main.yaml=db.yaml?",
        "rollbook.io/configs-reload": "signal:HUP",
    }
    created = make_unscheduled_pod(make_pod, annotations=annotations)
    injected = apply(created, inject_sidecar(created, SETTINGS, "secret").patch)
    injected |= {"status": {"podIP": "127.0.0.1"}}
    injected["metadata"]["uid"] = injected["spec"]["nodeName"] = "x"
    variables = sidecar_variables(injected) | {
        "REGISTRY": harness.address,
        "CONFIGS_DIR": str(harness.configs),
    }
    await harness.start_registry()
    await harness.publish("app.yaml", "1")
    sidecar = await harness.start_sidecar(kind=Sidecar, **variables)
    await sidecar.wait_for_log_event("config_files_written")
    assert harness.read("app.yaml") == "1"
    assert (harness.configs / "app.yaml").stat().st_mode & 0o777 == 0o644


async def test_content_does_not_leak_into_logs_metrics_or_health(harness):
    await harness.start_registry()
    await harness.publish("app.yaml", "password: hunter2")
    sidecar = await harness.start_sidecar("app.yaml", kind=Sidecar, LOG_LEVEL="debug")
    await harness.wait_for_file("app.yaml", "password: hunter2")
    for path in ("/metrics", "/healthz", "/configs/app.yaml?group=a%20b"):
        assert "hunter2" not in (await harness.get(sidecar, path))[1]
    assert "hunter2" not in str(sidecar.log)
    assert {path.stat().st_mode & 0o777 for path in (harness.directory / "cache").glob("configs-*/*")} == {
        0o600
    }


def test_configurations_are_served_on_loopback_only():
    sidecar = SidecarApp(SidecarSettings(registry=("127.0.0.1:1",), lookup_host="0.0.0.0"))
    with pytest.raises(Problem, match="only if --lookup-host is a loopback address"):
        sidecar.open_configs_for_lookups()

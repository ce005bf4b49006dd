"""Tests that the application ends up with the current content, whichever components restart during a change.

The files, the reloader, and the process selection are real. The registry, the application, and the clock are
simulated so that every order of events can be tested.
"""

import asyncio
import contextlib
import itertools
import os
import shutil
import signal

import pytest

from rollbook.configs import ConfigRef, ConfigVersion
from rollbook_common.configs.mount_options import ReloadTarget, parse_config_files
from rollbook_sidecar.configs import mounted_files as files_module
from rollbook_sidecar.configs import reload
from rollbook_sidecar.configs.cache import CachedConfig
from rollbook_sidecar.configs.core.signal_targets import Process
from rollbook_sidecar.configs.file_writer import ConfigDirectory
from rollbook_sidecar.configs.mounted_files import ConfigFiles
from rollbook_sidecar.configs.reload import ApplicationReloader, Change, NotReadyError, make_reload_function

FILES = parse_config_files("app.yaml,extra.yaml?", "--configs", "public")
INITIAL = {"app.yaml": "initial"}


class Directory(ConfigDirectory):
    """Calls ``after_write`` once, at the moment when new files have become visible."""

    after_write = None

    def replace_files(self, contents, sources):
        super().replace_files(contents, sources)
        hook, self.after_write = self.after_write, None
        if hook:
            hook()


class RestartScenario:
    """Simulates the registry, the sidecar's cache, and the application. The methods in `EVENTS` drive it."""

    make_ref = ConfigRef

    def __init__(self, path):
        self.directory = Directory(path, 0o644)
        self.clock = itertools.count()
        self.published, self.is_registry_up = dict(INITIAL), True
        self.cached, self.listeners, self.tasks = {}, [], []
        self.process = self.loaded = self.reloader = None

    def pin(self, refs):
        pass

    def get(self, ref):
        return self.cached.get(ref.key)

    def read_files(self):
        return {path.name: path.read_text() for path in self.directory.path.glob("*.yaml")}

    def find_applications(self, *_):
        if self.process is None:
            raise NotReadyError("the application is not running")
        return [self.process]

    def receive_signal(self, _, number):
        assert number in self.process.handled, "the application was killed"
        self.loaded = self.read_files()

    async def settle(self):
        for file in FILES if self.is_registry_up and self.tasks else ():
            cached = self.cached[file.config] = CachedConfig(ConfigRef(file.config))
            cached.set_version(ConfigVersion(text=self.published.get(file.path), md5="", version=1))
            self.listeners[0](cached.ref)
        for _ in range(20):
            await asyncio.sleep(0)
        for task in self.tasks:
            if task.done() and not task.cancelled():
                task.result()

    def change(self):
        self.published["app.yaml"] = str(next(self.clock))

    def revert(self):
        self.published = dict(INITIAL)

    def toggle_optional_file(self):
        if self.published.pop("extra.yaml", None) is None:
            self.published["extra.yaml"] = "extra"

    def toggle_registry(self):
        self.is_registry_up = not self.is_registry_up

    def lose_registry_data(self):
        self.published = {}

    def toggle_sidecar(self):
        if self.tasks:
            while self.tasks:
                self.tasks.pop().cancel()
            return
        self.listeners = []
        self.cached = {key: CachedConfig(old.ref, old.version) for key, old in self.cached.items()}
        send = make_reload_function(ReloadTarget(signal="HUP"), self.directory.path)
        self.reloader = ApplicationReloader(send, self.directory.note_reload_done)
        files = ConfigFiles(
            FILES,
            self.directory,
            self,
            reloader=self.reloader,
            check_interval=1000,
            restore_delay=0,
            get_connection_error=lambda: "" if self.is_registry_up else "no registry",
        )
        self.tasks = [asyncio.create_task(files.run()), asyncio.create_task(self.reloader.run())]

    def kill_sidecar_after_next_write(self):
        def kill():
            self.toggle_sidecar()
            raise asyncio.CancelledError

        self.directory.after_write = kill

    def restart_application(self):
        start = next(self.clock)
        self.process = Process(pid=start, name="app", start=start, handled=frozenset())
        self.loaded = self.read_files()

    def install_handler(self):
        if self.process is not None:
            self.process = self.process._replace(handled=frozenset({signal.SIGHUP}))

    async def begin(self, *, is_running):
        self.toggle_sidecar()
        await self.settle()
        if is_running:
            self.restart_application()
            self.install_handler()

    async def recover_and_check(self):
        self.directory.after_write, self.is_registry_up = None, True
        if not self.tasks:
            self.toggle_sidecar()
        if self.process is None:
            self.restart_application()
        self.install_handler()
        await self.settle()
        # A required file is kept if the registry no longer has its configuration.
        assert self.loaded == self.read_files() == {"app.yaml": self.loaded["app.yaml"]} | self.published
        assert self.reloader.state != "due"


@pytest.fixture
def open_scenario(tmp_path, monkeypatch):
    async def run_inline(function, *arguments):
        await asyncio.sleep(0)
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", run_inline)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(files_module, "COLLECTION_TIME", 0)
    monkeypatch.setattr(reload, "POLL_INTERVAL", 0)
    monkeypatch.setattr(reload, "MIN_RETRY_DELAY", 0)

    @contextlib.asynccontextmanager
    async def open_scenario(*, is_running=True):
        scenario = RestartScenario(tmp_path / "configs")
        with monkeypatch.context() as patch:
            patch.setattr(reload, "Change", lambda: Change(time=next(scenario.clock)))
            patch.setattr(reload, "get_uptime", lambda: next(scenario.clock))
            patch.setattr(reload, "_find_applications", scenario.find_applications)
            patch.setattr(os, "kill", scenario.receive_signal)
            await scenario.begin(is_running=is_running)
            try:
                yield scenario
                await scenario.recover_and_check()
            finally:
                for task in scenario.tasks:
                    task.cancel()
                await asyncio.gather(*scenario.tasks, return_exceptions=True)
        shutil.rmtree(scenario.directory.path)

    return open_scenario


EVENTS = (
    *(RestartScenario.change, RestartScenario.revert, RestartScenario.toggle_optional_file),
    *(RestartScenario.toggle_registry, RestartScenario.lose_registry_data),
    *(RestartScenario.toggle_sidecar, RestartScenario.kill_sidecar_after_next_write),
    *(RestartScenario.restart_application, RestartScenario.install_handler),
)


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "not started"])
@pytest.mark.parametrize("first", EVENTS, ids=lambda event: event.__name__)
@pytest.mark.parametrize("length", [2, pytest.param(4, marks=pytest.mark.thorough)])
async def test_every_order_of_events(open_scenario, length, first, is_running):
    for rest in itertools.product(EVENTS, repeat=length - 1):
        try:
            async with open_scenario(is_running=is_running) as scenario:
                for event in (first, *rest):
                    event(scenario)
                    await scenario.settle()
        except AssertionError as error:
            error.add_note(f"after {[event.__name__ for event in (first, *rest)]}")
            raise


async def test_a_reload_that_finishes_during_the_next_write_keeps_its_marker(open_scenario, monkeypatch):
    async with open_scenario() as scenario:
        scenario.restart_application()
        scenario.change()
        await scenario.settle()
        run_inline = asyncio.to_thread

        async def finish_reload_and_die(function, *arguments):
            if function.__name__ != "_write_files":
                return await run_inline(function, *arguments)
            monkeypatch.setattr(asyncio, "to_thread", run_inline)
            scenario.directory.note_reload_due()
            scenario.install_handler()
            await scenario.settle()
            scenario.directory.replace_files(*arguments, {file.path: str(file.config) for file in FILES})
            scenario.toggle_sidecar()
            raise asyncio.CancelledError

        monkeypatch.setattr(asyncio, "to_thread", finish_reload_and_die)
        scenario.change()
        await scenario.settle()
        await scenario.settle()
        assert not scenario.tasks


async def test_a_change_that_is_reverted_after_an_incomplete_write(open_scenario):
    def fail():
        raise OSError(28, "No space left on device")

    async with open_scenario() as scenario:
        scenario.directory.after_write = fail
        scenario.change()
        await scenario.settle()
        scenario.restart_application()
        scenario.revert()


async def test_files_that_are_deleted_while_the_sidecar_is_down(open_scenario):
    async with open_scenario() as scenario:
        scenario.toggle_sidecar()
        await scenario.settle()
        shutil.rmtree(scenario.directory.path)
        scenario.change()

"""A restarted sidecar ignores a replica that may have missed changes, but follows one that is current."""

import contextlib
import shutil

import pytest
from tests.support.registry.servers import starter
from tests.support.storage.backup_sites import publish
from tests.support.timeouts import TIMEOUT, until

from rollbook.model.configs import make_config_key
from rollbook_sidecar.configs.file_writer import DATA_LINK


class Site:
    """The directories of a sidecar that mounts ``app``, and two registries with different content for it."""

    def __init__(self, path, run, ahead, lagging):
        self.configs_dir, self.cache_dir = path / "configs", path / "cache"
        self.ahead, self.lagging = ahead, lagging
        self.mounts = ("marker", "app?")
        self._run = run

    def read(self, name="app"):
        # Unlike the files' own symlinks, this path switches atomically for all files.
        try:
            return (self.configs_dir / DATA_LINK / name).read_text()
        except FileNotFoundError:
            return None

    def run_sidecar(self, address):
        return self._run(
            address,
            configs=self.mounts,
            configs_dir=self.configs_dir,
            cache_dir=self.cache_dir,
            first_lookup_timeout=0.1,
        )

    async def deliver(self, content):
        """Run the sidecar until the registry that is ahead has delivered ``content``, or a deletion."""
        await set_content(self.ahead, content)
        async with self.run_sidecar(self.ahead.address) as caller:
            await until(lambda: is_confirmed(caller, "app"), TIMEOUT)
            await self.flush(self.ahead, "flushed")
            await self.flush(self.ahead, "initial")
            # Stopping the sidecar does not stop the thread that writes the files, so let it finish.
            await until(lambda: caller.sidecar.configs.files.written.get("marker") == b"initial", TIMEOUT)

    async def flush(self, registry, marker):
        """Wait until the files reflect everything that the registry has sent so far."""
        await publish(registry, "marker", marker)
        await until(lambda: self.read("marker") == marker, TIMEOUT)

    @contextlib.asynccontextmanager
    async def restart_on_lagging_replica(self):
        async def fail_to_confirm():
            return False

        center = self.lagging.server.configs
        center.confirm_current = fail_to_confirm
        async with self.run_sidecar(self.lagging.address) as caller:
            await until(lambda: is_confirmed(caller, "marker"), TIMEOUT)
            yield caller

    def recover_store(self):
        center = self.lagging.server.configs
        del center.confirm_current
        center.subscriptions.notify_all_changes()


def is_confirmed(caller, name):
    cache = caller.sidecar.configs.cache
    return cache.get(cache.make_ref(make_config_key(name))).is_current


async def set_content(registry, content):
    await (
        registry.exchange("DELETE", "/configs/app") if content is None else publish(registry, "app", content)
    )


@pytest.fixture
async def site(tmp_path, run):
    async with starter(tmp_path) as start:
        registries = [await start(data_dir=tmp_path / name) for name in ("ahead", "lagging")]
        for registry in registries:
            await publish(registry, "marker", "initial")
        yield Site(tmp_path, run, *registries)


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["current", pytest.param("missing", marks=pytest.mark.thorough), "older"])
@pytest.mark.parametrize(
    ("mount", "old", "new"),
    [("app", "old", "new"), ("app?", "old", None), ("app?", None, "new")],
    ids=["changed", "deleted", "created"],
)
async def test_file_rolls_back_only_when_the_store_confirms_it(site, tmp_path, mount, old, new, cache):
    site.mounts = ("marker", mount)
    await set_content(site.lagging, old)
    await site.deliver(old)
    shutil.copytree(site.cache_dir, tmp_path / "older")
    await site.deliver(new)
    # A copy can be missing because it did not fit, or older because the sidecar crashed before saving it.
    if cache != "current":
        shutil.rmtree(site.cache_dir)
    if cache == "older":
        shutil.copytree(tmp_path / "older", site.cache_dir)

    async with site.restart_on_lagging_replica():
        await site.flush(site.lagging, "flushed")
        assert site.read() == new
        # To the sidecar, this looks the same as a rollback, a restored backup, or a new registry.
        site.recover_store()
        await until(lambda: site.read() == old, TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["current", "missing"])
async def test_file_of_a_deleted_configuration_keeps_its_last_content(site, cache):
    site.mounts = ("marker", "app")
    await set_content(site.lagging, "old")
    await site.deliver("new")
    await site.deliver(None)
    if cache == "missing":
        shutil.rmtree(site.cache_dir)
    async with site.restart_on_lagging_replica():
        await site.flush(site.lagging, "flushed")
        assert site.read() == "new"


@pytest.mark.slow
async def test_cache_alone_remembers_a_deletion(site):
    await set_content(site.lagging, "old")
    await site.deliver("old")
    await site.deliver(None)
    shutil.rmtree(site.configs_dir)
    async with site.restart_on_lagging_replica() as caller:
        assert (await caller.get("/configs/app"))[0].status == 404
        site.recover_store()
        await until(lambda: site.read() == "old", TIMEOUT)
        assert (await caller.get("/configs/app"))[1] == "old"


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["current", "missing"])
async def test_replica_with_the_same_content_confirms_it_during_an_outage(site, cache):
    await set_content(site.lagging, "same")
    await site.deliver("same")
    if cache == "missing":
        shutil.rmtree(site.cache_dir)
    async with site.restart_on_lagging_replica() as caller:
        await until(lambda: is_confirmed(caller, "app"), TIMEOUT)
        assert (await caller.get("/configs/app"))[1] == "same"


async def test_new_sidecar_starts_from_unconfirmed_content(site):
    await set_content(site.lagging, "old")
    async with site.restart_on_lagging_replica():
        await until(lambda: site.read() == "old", TIMEOUT)

"""Opens a configuration center directly on a store, without a server."""

import contextlib
import time

from rollbook.model.configs import make_config_key
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.gray_release_matching import ANY_CLIENT
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.configs.core.write_request import Author
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess
from rollbook_registry.storage.etcd.store import EtcdStore
from rollbook_registry.storage.record_service import RecordService
from rollbook_registry.storage.sqlite.store import SqliteStore

ALICE = Author("user:alice", "10.0.0.1")
KEY = make_config_key("app.yaml")


@contextlib.asynccontextmanager
async def open_config_center(directory, *, store=None, wall=time.time, **settings):
    settings = RegistrySettings(data_dir=directory, **settings)
    service = RecordService(store or SqliteStore(directory / "records.db"), RECORD_CODEC)
    center = ConfigCenter(settings, service, clock=time.monotonic, wall=wall)
    await service.load_records()
    try:
        yield center
    finally:
        await service.close()


@contextlib.asynccontextmanager
async def open_replica(directory, url, **settings):
    """Open one replica's configuration center, backed by etcd."""
    directory.mkdir(exist_ok=True)
    store = EtcdStore(
        EtcdAccess(endpoints=(url,)),
        prefix="/rollbook/",
        directory=directory,
        timeout=5.0,
        check_interval=0.1,
    )
    async with open_config_center(directory, store=store, **settings) as center:
        yield center


class RecordingListener(ConfigListener):
    """Records the configuration from each notification."""

    def __init__(self, client=ANY_CLIENT) -> None:
        super().__init__(client)
        self.notified = []

    def notify_config(self, key, config) -> None:
        self.notified.append(config)

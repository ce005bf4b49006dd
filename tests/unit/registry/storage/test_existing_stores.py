"""Opens stores and data directories with contents that the registry reads but does not write."""

import json

import pytest
from tests.support.registry.servers import starter
from tests.support.storage.encryption_keys import NEW, write_keys

from rollbook_registry.storage.core.interface import KeyChange, StoreOpenError
from rollbook_registry.storage.directory_lock import lock_directory

GUARD_KEY = "user/.the records are encrypted; upgrade Rollbook, and disable encryption before you roll back"
NESTED_LOCK = "lock/the records are encrypted; this directory keeps older versions from starting"


async def test_guard_record_is_neither_a_user_nor_an_unreadable_record(tmp_path):
    data, keys = tmp_path / "data", write_keys(tmp_path, NEW)
    async with starter(data) as start:
        registry = await start(encryption_keys_file=keys)
        assert (await registry.exchange("PUT", "/configs/app", data="a=b"))[0] == 201
        store = registry.server.encrypted_store.inner
        assert await store.read_value(GUARD_KEY) is None
        await store.write_batch([KeyChange(GUARD_KEY, b"{}")])

    async with starter(data) as start:
        registry = await start(encryption_keys_file=keys)
        assert (await registry.exchange("GET", "/configs/app"))[0] == 200
        assert await registry.server.encrypted_store.inner.read_value(GUARD_KEY) == b"{}"
        assert not registry.server.record_service.unreadable_keys
        assert not registry.server.auth_records.users


async def test_data_directory_with_a_lock_directory_opens_and_is_locked(tmp_path):
    (tmp_path / "lock").mkdir()
    (tmp_path / NESTED_LOCK).touch()
    async with starter(tmp_path) as start:
        registry = await start()
        assert (await registry.exchange("PUT", "/configs/app", data="a=b"))[0] == 201
        assert (tmp_path / NESTED_LOCK).read_text().strip().isdecimal()
        with pytest.raises(StoreOpenError, match="in use by another registry"), lock_directory(tmp_path):
            pass


async def test_override_with_a_leftover_author_can_be_changed(tmp_path):
    key = "override/public/DEFAULT_GROUP/orders/10.0.0.7:80:DEFAULT"
    stored = {"enabled": False, "weight": 3.0, "at": 2.0, "made_by": "pod:a", "made_at": 1.0}
    instance = "/services/orders/instances/10.0.0.7:80"
    async with starter(tmp_path) as start:
        registry = await start()
        await registry.server.encrypted_store.write_batch([KeyChange(key, json.dumps(stored).encode())])
        assert (await registry.request("POST", f"{instance}/online"))[0] < 300
        written = json.loads(await registry.server.encrypted_store.read_value(key))
        assert (written["weight"], written.get("enabled"), written.get("made_by")) == (3.0, None, None)

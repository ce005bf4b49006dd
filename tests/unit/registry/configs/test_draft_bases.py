"""Tests that publishing a gray release or proposal never undoes a version that its author has not seen."""

import msgspec
import pytest
from tests.support.configs.config_center import KEY

from rollbook_registry.configs.core.records import ConfigChange, VersionKey

pytestmark = pytest.mark.slow

BETA = "/gray/beta?ips=10.0.0.1"
PROMOTE = "/gray/beta/promote"


@pytest.fixture
def send(registry):
    async def send(method, path="", text=None):
        return (await registry.request(method, f"/configs/app.yaml{path}", data=text))[0]

    return send


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ([("PUT", "", "a: 3")], 409),
        ([("PUT", "", "a: 3"), ("PUT", BETA, "a: 4")], 409),
        ([("PUT", "", "a: 3"), ("PATCH", f"{BETA},10.0.0.2")], 409),
        ([("PUT", "", "a: 3"), ("PUT", f"{BETA}&base_version=2", "a: 2")], 200),
        ([("PUT", "", "a: 3"), ("DELETE", "/gray/beta"), ("PUT", BETA, "a: 2")], 200),
        ([("PUT", "", "a: 3"), ("POST", "/rollback")], 200),
        ([("PUT", "?description=New", "a: 1")], 200),
        ([("PUT", "", "a: 2")], 200),
    ],
)
async def test_a_promotion_stops_only_if_it_would_undo_content(send, changes, status):
    for change in [("PUT", "", "a: 1"), ("PUT", BETA, "a: 2"), *changes]:
        assert await send(*change) < 300
    assert await send("POST", PROMOTE) == status


async def test_only_the_current_version_can_be_overwritten(send):
    await send("PUT", BETA, "a: 2")
    await send("PUT", "", "a: 3")
    assert await send("PUT", f"{BETA}&base_version=2", "a: 2") == 400
    statuses = [await send("POST", PROMOTE + query) for query in ("", "?base_version=0", "?base_version=1")]
    assert statuses == [409, 409, 200]


@pytest.mark.parametrize(("content", "status"), [("a: 1", 200), ("a: 3", 409)])
@pytest.mark.parametrize("stores_base", [True, False])
async def test_clocks_matter_only_for_a_record_without_a_base(registry, send, stores_base, content, status):
    await send("PUT", "", "a: 1")
    await send("PUT", BETA, "a: 2")
    key = VersionKey(KEY, "beta")
    record = registry.server.configs.catalog.find_record(key)
    fields = {"created_at": record.created_at + 3600} if stores_base else {"annotation": None}
    record = msgspec.structs.replace(record, **fields)
    await registry.server.record_service.write_records(ConfigChange(key, record))
    await send("PUT", "", content)
    assert await send("POST", PROMOTE) == status

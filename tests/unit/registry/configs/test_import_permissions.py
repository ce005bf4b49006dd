"""An import through the Nacos API authenticates like a publish, and fails if it can write nothing."""

import io

import aiohttp
import pytest
from tests.support.configs.zip_files import make_zip
from tests.support.registry.logins import SECRET, start_with_users

from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleRecord
from rollbook_registry.naming.model.record_kinds import Namespace

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("path", ["/v1/cs/configs?import=true", "/v3/admin/cs/config/import"]),
]


@pytest.fixture
async def registry(start):
    registry = await start_with_users(start)
    role = RoleRecord(users=("ann",), grants=(Grant(access="write", namespace="shop"),))
    await registry.server.roles.update_role("team", lambda _: role, by=make_user_identity("root", admin=True))
    await registry.server.record_writer.write_namespace_record("4f2a", Namespace(title="Staging"))
    return registry


async def upload(registry, path, **fields):
    form = aiohttp.FormData()
    form.add_field("file", io.BytesIO(make_zip({"DEFAULT_GROUP/app.yaml": "a: 1"})), filename="configs.zip")
    for name, value in fields.items():
        form.add_field(name, value)
    async with aiohttp.ClientSession() as http, http.post(f"{registry.url}/nacos{path}", data=form) as reply:
        return reply.status, await reply.text()


async def test_an_import_without_permission_fails(registry, path):
    for namespace in ("public", "4f2a", "Staging"):
        status, text = await upload(registry, path, namespace=namespace, username="ann", password=SECRET)
        assert status == 403
        assert f"not allowed to write {namespace}/" in text
    assert not registry.server.configs.catalog.counts


async def test_an_import_into_a_title_fails_and_names_the_id(registry, path):
    status, text = await upload(registry, path, namespace="staging", username="root", password=SECRET)
    assert status == 400
    assert "Use 4f2a instead" in text
    assert not registry.server.configs.catalog.counts


async def test_a_token_in_the_form_is_accepted(registry, path):
    for fields in ({}, {"accessToken": "wrong"}):
        assert (await upload(registry, path, namespace="shop", **fields))[0] == 403
    login = await registry.server.logins.log_in("ann", SECRET, peer="127.0.0.1")
    assert (await upload(registry, path, namespace="shop", accessToken=login.access_token))[0] == 200
    assert registry.server.configs.catalog.counts == {"shop": 1}

"""A client with ``write-only`` access learns nothing about a configuration that it did not send itself."""

import base64
import hashlib
import json
from urllib.parse import urlencode

import pytest
from tests.support.configs.zip_files import make_zip, upload_zip
from tests.support.nacos.grpc_client import connected
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.tables import for_each

from rollbook.model.configs import make_config_key
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.configs.core.write_request import Author

pytestmark = pytest.mark.slow

CONTENTS = {name: f"password={name}".encode() for name in ("first", "second", "gray")}
HASHES = [hashlib.md5(content, usedforsecurity=False).hexdigest() for content in CONTENTS.values()]
WRONG = "0" * 32
CONFIG = "/configs/db.properties"


def log_in(name):
    return {"Authorization": f"Basic {base64.b64encode(f'{name}:{SECRET}'.encode()).decode()}"}


@pytest.fixture
async def registry(start):
    registry = await start_with_users(lambda **more: start(nacos_grpc=True, grpc_port=0, **more))
    role = {"users": ["ann"], "grants": [{"access": "write-only"}]}
    for path, body in (
        ("/roles/publishers", json.dumps(role)),
        (CONFIG, CONTENTS["first"]),
        (CONFIG, CONTENTS["second"]),
        (f"{CONFIG}/gray/beta?ips=10.0.0.1", CONTENTS["gray"]),
    ):
        assert (await registry.exchange("PUT", path, data=body, headers=log_in("root")))[0] in {200, 201}
    return registry


@for_each("user", ["ann", "root"])
@for_each(
    ("method", "path", "data", "if_match"),
    [
        ("PUT", CONFIG, "a=1", WRONG),
        ("DELETE", CONFIG, None, WRONG),
        ("POST", "/configs", json.dumps({"configs": [{"data_id": "db.properties", "md5": WRONG}]}), None),
        ("POST", "/configs", json.dumps({"configs": [{"data_id": "db.properties", "md5": ""}]}), None),
        ("POST", f"{CONFIG}/rollback", None, WRONG),
        ("PUT", f"{CONFIG}/gray/beta?ips=10.0.0.2", "a=1", WRONG),
        ("DELETE", f"{CONFIG}/gray/beta", None, WRONG),
        ("POST", f"{CONFIG}/gray/beta/promote", None, WRONG),
        ("POST", f"{CONFIG}/gray/beta/promote?md5={WRONG}", None, None),
    ],
)
async def test_only_readers_see_the_hash_when_a_condition_fails(registry, user, method, path, data, if_match):
    headers = log_in(user) | ({"If-Match": f'"{if_match}"'} if if_match else {})
    status, body, headers = await registry.exchange(method, path, data=data, headers=headers)
    assert status == 412, body
    assert any(md5 in f"{body} {headers}" for md5 in HASHES) is (user == "root")


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", f"{CONFIG}/rollback"),
        ("PATCH", f"{CONFIG}/gray/beta?ips=10.0.0.2"),
        ("POST", f"{CONFIG}/gray/beta/promote"),
    ],
)
@pytest.mark.parametrize("user", ["ann", "root"])
async def test_only_readers_see_the_hash_of_reused_content(registry, user, method, path):
    status, body, headers = await registry.exchange(method, path, headers=log_in(user))
    assert status == 200, body
    assert any(md5 in f"{body} {headers}" for md5 in HASHES) is (user == "root")


async def test_nacos_conflict_does_not_contain_the_hash(registry):
    form = {"dataId": "db.properties", "group": "DEFAULT_GROUP", "content": "a=1"}
    form |= {"username": "ann", "password": SECRET}
    for path in ("/nacos/v1/cs/configs", "/nacos/v2/cs/config"):
        status, body, _ = await registry.exchange("POST", path, data=form, headers={"casMd5": WRONG})
        assert status == 500
        assert not any(md5.encode() in body for md5 in HASHES)


async def test_conditional_write_still_works_without_read_access(registry):
    headers = log_in("ann") | {"If-Match": f'"{HASHES[1]}"'}
    assert (await registry.exchange("PUT", CONFIG, data="a=1", headers=headers))[0] == 200


STORED = {
    "description": "stored-description",
    "tags": "stored-tag",
    "app": "stored-app",
    "note": "stored-note",
}
BATCH = json.dumps({"configs": [{"data_id": "db.properties", "text": "a=1"}]})


@for_each(
    ("method", "path", "data"),
    [
        ("PUT", CONFIG, "a=1"),
        ("PUT", CONFIG, "fourth"),  # Unchanged content returns the version that someone else published.
        ("POST", "/configs", BATCH),
        ("POST", f"{CONFIG}/rollback", None),
        ("PUT", f"{CONFIG}/gray/beta?ips=10.0.0.2", "a=1"),
        ("PATCH", f"{CONFIG}/gray/beta?ips=10.0.0.2", None),
        ("POST", f"{CONFIG}/gray/beta/promote", None),
    ],
)
@for_each("headers", [{}, {"If-Match": "*"}])
async def test_only_readers_see_stored_fields(registry, method, path, data, headers):
    for user in ("ann", "root"):
        # A release that is older than the regular version could not be promoted.
        await registry.exchange("DELETE", f"{CONFIG}/gray/beta", headers=log_in("root"))
        for target, content in (
            (f"{CONFIG}?{urlencode(STORED)}", "third"),
            (f"{CONFIG}?note=stored-note", "fourth"),
            (f"{CONFIG}/gray/beta?ips=10.0.0.1&note=stored-note", "gray-2"),
        ):
            assert (await registry.exchange("PUT", target, data=content, headers=log_in("root")))[0] == 200
        status, body, _ = await registry.exchange(method, path, data=data, headers=log_in(user) | headers)
        assert status == 200, body
        assert (b"stored-" in body or b"root" in body) is (user == "root")


async def test_response_repeats_what_a_write_only_client_sent(registry):
    _, info, _ = await registry.request("PUT", f"{CONFIG}?app=orders", data="a=1", headers=log_in("ann"))
    assert (info["version"], info["size"], info["app"], info["changed_by"]) == (3, 3, "orders", "user:ann")


@pytest.mark.parametrize("user", ["ann", "root"])
async def test_only_readers_see_what_manages_a_configuration(registry, user):
    author = Author(source="configmap shop/stored")
    await registry.server.configs.writer.publish(make_config_key("db.properties"), b"a=2", author=author)
    form = {"dataId": "db.properties", "group": "DEFAULT_GROUP", "content": "a=1"}
    for method, path, data in (
        ("PUT", CONFIG, "a=1"),
        ("PUT", f"{CONFIG}?dry_run=true", "a=1"),
        ("POST", "/configs", BATCH),
        ("POST", f"{CONFIG}/rollback", None),
        ("POST", "/nacos/v1/cs/configs", form | {"username": user, "password": SECRET}),
    ):
        _, body, _ = await registry.exchange(method, path, data=data, headers=log_in(user))
        assert b"is managed by" in body
        assert (b"shop/stored" in body) is (user == "root")


async def send_over_grpc(registry, user, kind, **fields):
    token = (await registry.server.logins.log_in(user, SECRET, peer="127.0.0.1")).access_token
    body = json.dumps({"dataId": "db.properties", "group": "DEFAULT_GROUP", **fields}).encode()
    async with connected(registry.server.grpc_port) as client:
        _, reply = await client.send(encode_payload(Payload(kind, body, headers={"accessToken": token})))
    return reply


async def test_grpc_responses_do_not_contain_the_hash(registry):
    for kind, fields, result in (
        ("ConfigQueryRequest", {}, 500),
        ("ConfigPublishRequest", {"content": "a=1", "casMd5": WRONG}, 500),
        ("ConfigPublishRequest", {"content": "a=1", "casMd5": HASHES[1]}, 200),
    ):
        reply = await send_over_grpc(registry, "ann", kind, **fields)
        assert reply["resultCode"] == result, reply
        assert not any(md5 in str(reply) for md5 in HASHES)


@pytest.mark.parametrize("user", ["ann", "root"])
async def test_grpc_and_imports_show_the_managing_source_only_to_readers(registry, user):
    author = Author(source="configmap shop/stored")
    await registry.server.configs.writer.publish(make_config_key("db.properties"), b"a=2", author=author)
    path = f"/v1/cs/configs?import=true&policy=OVERWRITE&{urlencode({'username': user, 'password': SECRET})}"
    for response in (
        await send_over_grpc(registry, user, "ConfigPublishRequest", content="a=1"),
        await send_over_grpc(registry, user, "ConfigRemoveRequest"),
        await upload_zip(registry, make_zip({"DEFAULT_GROUP/db.properties": "a=1"}), path),
    ):
        assert "is managed by" in str(response)
        assert ("shop/stored" in str(response)) is (user == "root")

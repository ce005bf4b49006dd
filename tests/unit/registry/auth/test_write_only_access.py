"""A client with ``write-only`` access learns nothing about the content that it did not write itself."""

from __future__ import annotations

import base64
import hashlib
import json

import pytest
from tests.support.registry.logins import SECRET, start_with_users

CONTENTS = {name: f"password={name}".encode() for name in ("first", "second", "gray")}
HASHES = [hashlib.md5(content, usedforsecurity=False).hexdigest() for content in CONTENTS.values()]
WRONG = "0" * 32
CONFIG = "/configs/db.properties"


def log_in(name):
    return {"Authorization": f"Basic {base64.b64encode(f'{name}:{SECRET}'.encode()).decode()}"}


@pytest.fixture
async def registry(start):
    registry = await start_with_users(start)
    role = {"users": ["ann"], "grants": [{"access": "write-only"}]}
    for path, body in (
        ("/roles/publishers", json.dumps(role)),
        (CONFIG, CONTENTS["first"]),
        (CONFIG, CONTENTS["second"]),
        (f"{CONFIG}/gray/beta?ips=10.0.0.1", CONTENTS["gray"]),
    ):
        assert (await registry.exchange("PUT", path, data=body, headers=log_in("root")))[0] in {200, 201}
    return registry


@pytest.mark.parametrize(
    ("method", "path", "data", "if_match", "status"),
    [
        ("PUT", CONFIG, "a=1", WRONG, 412),
        ("DELETE", CONFIG, None, WRONG, 412),
        (
            "POST",
            "/configs",
            json.dumps({"configs": [{"data_id": "db.properties", "md5": WRONG}]}),
            None,
            412,
        ),
        ("POST", "/configs", json.dumps({"configs": [{"data_id": "db.properties", "md5": ""}]}), None, 412),
        ("POST", f"{CONFIG}/rollback", None, WRONG, 412),
        ("POST", f"{CONFIG}/rollback", None, None, 200),
        ("PUT", f"{CONFIG}/gray/beta?ips=10.0.0.2", "a=1", WRONG, 412),
        ("PATCH", f"{CONFIG}/gray/beta?ips=10.0.0.2", None, None, 200),
        ("DELETE", f"{CONFIG}/gray/beta", None, WRONG, 412),
        ("POST", f"{CONFIG}/gray/beta/promote", None, WRONG, 412),
        ("POST", f"{CONFIG}/gray/beta/promote?md5={WRONG}", None, None, 412),
        ("POST", f"{CONFIG}/gray/beta/promote", None, None, 200),
    ],
)
@pytest.mark.parametrize("user", ["ann", "root"])
async def test_only_readers_are_told_the_hash(registry, user, method, path, data, if_match, status):
    headers = log_in(user) | ({"If-Match": f'"{if_match}"'} if if_match else {})
    found, body, headers = await registry.exchange(method, path, data=data, headers=headers)
    assert found == status, body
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

"""Tests that every configuration route checks the client's permissions."""

import base64

import aiohttp
import pytest
from tests.support.configs.config_center import ALICE, RecordingListener
from tests.support.registry.logins import start_with_users

from rollbook.model.configs import compute_md5, make_config_key
from rollbook_registry.api.nacos.http.configs.call_table import make_config_calls
from rollbook_registry.api.nacos.http.configs.numeric_ids import get_config_id, get_history_id
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.records import GrayRule, HistoryKey

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"
APP = "/configs/app.yaml"
READS = [APP, *(f"{APP}/{path}" for path in ("history", "history/1", "diff", "clients", "gray"))]
WRITES = [
    ("PUT", APP),
    ("DELETE", APP),
    ("POST", f"{APP}/rollback"),
    ("PUT", f"{APP}/gray/beta?ips=10.0.0.1"),
    ("PATCH", f"{APP}/gray/beta?ips=10.0.0.1"),
    ("DELETE", f"{APP}/gray/beta"),
    ("POST", f"{APP}/gray/beta/promote"),
]


@pytest.fixture
async def registry(start):
    registry = await start_with_users(start)
    for path in (APP, "/configs/secret.yaml", f"{APP}?namespace=test"):
        assert (await registry.exchange("PUT", path, data=b"1", headers=login("root")))[0] == 201
    return registry


def login(name):
    return {"Authorization": f"Basic {base64.b64encode(f'{name}:{PASSWORD}'.encode()).decode()}"}


async def grant(registry, access):
    role = {"users": ["ann"], "grants": [{"access": access, "namespace": "public", "data_id": "app*"}]}
    assert (await registry.request("PUT", "/roles/a", json=role, headers=login("root")))[0] == 200


async def test_clients_without_a_role_are_denied(registry):
    for headers, status in (({}, 401), (login("ann"), 403)):
        for method, path in [("GET", "/configs"), *(("GET", path) for path in READS), *WRITES]:
            problem = await registry.problem(method, path, data=b"2", headers=headers)
            assert problem["status"] == status, (method, path)


async def test_reader_can_read_only_granted_configurations(registry):
    await grant(registry, "read")
    found = await registry.request("GET", "/configs", headers=login("ann"))
    assert [(c["namespace"], c["data_id"]) for c in found[1]["configs"]] == [("public", "app.yaml")]
    for path in READS:
        status = (await registry.exchange("GET", path, headers=login("ann")))[0]
        assert status == (404 if path.endswith("diff") else 200), path
    other = await registry.problem("GET", f"{APP}/diff?from_namespace=test", headers=login("ann"))
    assert other["code"] == "forbidden"
    for method, path in WRITES:
        assert (await registry.problem(method, path, data=b"2", headers=login("ann")))["status"] == 403


async def test_writer_can_change_only_granted_configurations(registry):
    await grant(registry, "write")
    assert (await registry.exchange("PUT", APP, data=b"2", headers=login("ann")))[0] == 200
    writes = [{"data_id": "app.yaml", "text": "3"}, {"data_id": "secret.yaml", "text": "3"}]
    problem = await registry.problem("POST", "/configs", json={"configs": writes}, headers=login("ann"))
    assert problem["code"] == "forbidden"
    assert (await registry.exchange("GET", APP, headers=login("ann")))[1] == b"2"
    for headers, path in (
        ({"Rollbook-Source": "configmap a/b"}, APP),
        ({}, f"{APP}?force=true"),
    ):
        problem = await registry.problem("DELETE", path, headers=login("ann") | headers)
        assert problem["code"] == "forbidden"


NACOS_CONFIG = {"dataId": "secret.yaml", "group": "DEFAULT_GROUP"}
NACOS_PAGE = {"pageNo": "1", "pageSize": "10"}
NACOS_VARIANTS = [
    {},
    {"show": "all"},
    {"search": "blur", "dataId": "*", "group": "*", "config_detail": "*hunter*", **NACOS_PAGE},
    {"beta": "true"},
    {"tag": "blue"},
    {"export": "true", "ids": "ID"},
    {"exportV2": "true"},
    {"import": "true", "policy": "ABORT"},
    {"clone": "true", "policy": "ABORT", "tenant": "copy"},
    {"delType": "ids", "ids": "ID"},
    {"nid": "NID"},
    {"id": "ID"},
    {"ip": "10.0.0.1"},
]


async def test_nacos_api_never_reveals_or_changes_a_forbidden_configuration(registry):
    """Check every Nacos configuration endpoint for leaks of the content, its MD5 or its listeners."""
    center = registry.server.configs
    key = make_config_key("secret.yaml")
    await center.writer.publish(key, b"hunter2", author=ALICE)
    await center.writer.publish(key, b"hunter3", author=ALICE, gray="tag_blue", rule=GrayRule(tag="blue"))
    center.subscriptions.subscribe(RecordingListener(ConfigClient("10.0.0.1")), key, "0" * 32)
    numbers = {"ID": get_config_id(key), "NID": get_history_id(HistoryKey(key, "formal", 2))}
    before = list(center.catalog.iter_configs())
    secrets = ("hunter", "0" * 32, *(compute_md5(text) for text in (b"1", b"hunter2", b"hunter3")))
    calls = make_config_calls(registry.server.nacos_context, registry.server.long_polls, max_subscriptions=10)
    ann = {"username": "ann", "password": PASSWORD}
    async with aiohttp.ClientSession() as http:
        for line in calls:
            method, path = line.split(" ")
            for variant in NACOS_VARIANTS:
                query = NACOS_CONFIG | {name: numbers.get(text, text) for name, text in variant.items()}
                if method == "POST":
                    query |= {
                        "content": "changed",
                        "Listening-Configs": "secret.yaml\x02DEFAULT_GROUP\x02\x01",
                    }
                body = [{"cfgId": numbers["ID"]}] if "clone" in variant else None
                async with http.request(
                    method, f"{registry.url}/nacos{path}", params=query | ann, json=body
                ) as response:
                    text = await response.text(errors="replace")
                assert not any(secret in text for secret in secrets), (line, variant, text)
                assert "secret.yaml" not in text or response.status == 403, (line, variant, text)
                assert list(center.catalog.iter_configs()) == before, (line, variant)


@pytest.mark.parametrize("path", ["v1/cs/configs?delType=ids&", "v3/admin/cs/config/batch?"])
@pytest.mark.parametrize(
    ("user", "access", "names", "status"),
    [
        pytest.param("ann", "write", ["secret.yaml"], 403, marks=pytest.mark.thorough),
        ("ann", "write", ["app.yaml", "secret.yaml"], 403),
        pytest.param("ann", "write", ["missing.yaml"], 403, marks=pytest.mark.thorough),
        ("ann", "read", ["app.yaml"], 403),
        ("ann", "write", ["app.yaml"], 200),
        ("ann", "write-only", ["app.yaml"], 200),
        ("root", "read", ["app.yaml", "missing.yaml"], 200),
    ],
)
async def test_deleting_by_id_succeeds_only_if_the_configurations_are_gone(
    registry, path, user, access, names, status
):
    await grant(registry, access)
    ids = ",".join(get_config_id(make_config_key(name)) for name in names)
    for _ in range(2):
        found, body, _ = await registry.exchange(
            "DELETE", f"/nacos/{path}ids={ids}&username={user}&password={PASSWORD}"
        )
        assert (found, b"secret" in body) == (status, False)
        assert registry.server.configs.catalog.has_config(make_config_key("app.yaml")) is (status != 200)

"""The work that paged lists and searches do, and their results while configurations and roles change."""

from unittest.mock import Mock
from urllib.parse import urlencode

import pytest
from tests.support.console.config_reviews import start_with_team
from tests.support.registry.logins import SECRET

from rollbook_registry.api.http.configs import search
from rollbook_registry.configs.core import key_index

NAMES = [f"{number:02}.yaml" for number in range(20)]


async def put(registry, *paths, **options):
    for path in paths:
        status, body, _ = await registry.request("PUT", f"/configs/{path}", data=b"a:\n  b: 1\n", **options)
        assert status in {200, 201}, body


async def read_pages(registry, path, field, *, after="", **query):
    found = []
    while True:
        _, page, _ = await registry.request("GET", f"{path}?{urlencode(query | {'after': after})}")
        found += page[field]
        if not (after := page["next"]):
            return found


@pytest.fixture
async def can_read(registry, monkeypatch):
    """Publish the configurations, and count how often one of them is examined."""
    await put(registry, *reversed(NAMES))
    access = registry.server.configs.access
    monkeypatch.setattr(access, "can_read", Mock(wraps=access.can_read))
    monkeypatch.setattr(search, "MATCHES_PER_PAGE", 2)
    return access.can_read


async def test_all_pages_of_a_list_examine_each_configuration_once(registry, can_read):
    assert [c["data_id"] for c in await read_pages(registry, "/configs", "configs", size=2)] == NAMES
    assert can_read.call_count == len(NAMES)


async def test_all_pages_of_a_nacos_list_examine_each_configuration_once(registry, can_read):
    for number, name in enumerate(NAMES, 1):
        _, page, _ = await registry.request(
            "GET", f"/nacos/v1/cs/configs?search=blur&pageSize=1&pageNo={number}"
        )
        assert [item["dataId"] for item in page["pageItems"]] == [name]
    assert can_read.call_count == len(NAMES)


async def test_a_search_continues_at_its_cursor(registry, can_read):
    await put(registry, "z-a.b", "03.yaml/gray/tag_blue")
    found = await read_pages(registry, "/config-search", "matches", text="a.b")
    assert [match["data_id"] for match in found] == ["z-a.b", *sorted([*NAMES, "03.yaml"])]
    assert can_read.call_count < 4 * len(NAMES)


@pytest.mark.usefixtures("can_read")
@pytest.mark.parametrize(
    ("path", "field", "query"),
    [("/configs", "configs", {"size": 2}), ("/config-search", "matches", {"text": "b"})],
)
async def test_later_pages_reflect_the_writes_since_the_first_page(registry, path, field, query):
    _, first, _ = await registry.request("GET", f"{path}?{urlencode(query)}")
    for name in NAMES[1:3]:
        await registry.request("DELETE", f"/configs/{name}")
    await put(registry, "0.yaml", "99.yaml")
    rest = await read_pages(registry, path, field, after=first["next"], **query)
    assert [config["data_id"] for config in rest] == [*NAMES[3:], "99.yaml"]


async def test_a_cached_list_follows_the_permissions_of_each_reader(start):
    registry = await start_with_team(start)
    await put(registry, "other.yaml?namespace=prod", token=registry.root)
    eve = (await registry.server.logins.log_in("eve", SECRET, peer="127.0.0.1")).access_token

    async def count(token):
        return (await registry.request("GET", "/configs", token=token))[1]["total"]

    assert [await count(token) for token in (registry.root, eve, registry.root)] == [2, 1, 2]
    for namespace, expected in (("*", 2), ("prod", 1)):
        role = {"users": ["eve"], "grants": [{"access": "read", "namespace": namespace}]}
        await registry.request("PUT", "/roles/eve", json=role, token=registry.root)
        assert await count(eve) == expected


async def test_only_a_few_lists_are_cached(registry, can_read):
    for pattern in ["yaml", *range(20)]:
        await registry.request("GET", f"/configs?search={pattern}")
    can_read.reset_mock()
    await registry.request("GET", "/configs?search=yaml")
    assert can_read.call_count == len(NAMES)


@pytest.mark.parametrize(
    ("content", "is_simple"),
    [
        ("# 中\r\na:\r\n  max-Size: 1\r\n  'b.c_d':\r\n    e:\r\nf: |\r\n  g: 1\r\n", True),
        ("a:\n- b: 1\n  c: [x, {d: 2}, [{e: 3}]]\n- f: {}\ng: password\n---\n---\n- h: 1\n", True),
        ("a: &x {b: 1}\nc: *x\n", False),
        ("a:\n  <<: {b: 1}\n", False),
        ("a[0].b: 1\n", False),
        ("a: 1\nb: @x@\n", False),
        ("a: 1\nb: *missing\n", False),
        ("a: 1\n? [b]\n: 2\n", False),
        ("a: " + "[" * 200 + "]" * 200, False),
        ("text", False),
    ],
)
def test_simple_yaml_gets_the_same_index_without_a_tree(content, is_simple, monkeypatch):
    monkeypatch.setattr(key_index, "KeyedContent", parse := Mock(wraps=key_index.KeyedContent))
    index = key_index.unpack_index(key_index.build_index(content.encode(), "yaml"))
    assert parse.called is not is_simple
    monkeypatch.setattr(key_index, "_scan_simple_yaml", lambda _: [])
    assert index == key_index.unpack_index(key_index.build_index(content.encode(), "yaml"))

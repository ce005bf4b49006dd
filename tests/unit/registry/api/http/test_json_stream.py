"""Tests that streamed responses contain the same JSON as responses encoded in one piece."""

import json

import pytest

from rollbook_registry.api.serving import json_stream


def test_iterators_become_arrays_at_any_depth():
    value = {"a": {'"': iter([{"b": iter([])}, iter([1, 2])])}, "c": [3], "d": {}}
    encoded = b"".join(json_stream.encode_in_parts(value))
    assert json.loads(encoded) == {"a": {'"': [{"b": []}, [1, 2]]}, "c": [3], "d": {}}


@pytest.mark.parametrize(("size", "is_streamed"), [(10, False), (500_000, True)])
async def test_only_a_large_page_is_streamed(registry, size, is_streamed):
    for name in "abcd":
        await registry.exchange("PUT", f"/configs/{name}", data=name * size)
    path = "/nacos/v1/cs/configs?search=blur&dataId=*"
    status, body, headers = await registry.request("GET", path)
    assert status == 200
    assert [item["content"] for item in body["pageItems"]] == [name * size for name in "abcd"]
    assert ("Content-Length" not in headers) is is_streamed
    assert (await registry.exchange("HEAD", path))[:2] == (200, b"")
    assert await registry.text("/healthz") == "ok\n"

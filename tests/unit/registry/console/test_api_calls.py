"""Tests that a call from the console has the same result as the same call over HTTP."""

import msgspec
import pytest
from aiohttp import web
from tests.support.console.chromium import register
from tests.support.console.html_client import visitor

from rollbook.errors import Problem
from rollbook.model.limits import MAX_BODY_BYTES, MAX_CONFIG_BYTES
from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "call", "code"),
    [
        ("/namespaces/dev", ApiCall("set_namespace", {"namespace": "dev"}), "bad_value"),
        ("/namespaces/dev", ApiCall("set_namespace", {"namespace": "dev"}, body={"typo": 1}), "bad_value"),
        (
            "/namespaces/dev",
            ApiCall("set_namespace", {"namespace": "dev"}, body={"description": "x" * MAX_BODY_BYTES}),
            "too_large",
        ),
        (
            "/configs/a.txt",
            ApiCall("publish_config", {"dataId": "a.txt"}, text=b"x" * (MAX_CONFIG_BYTES + 1)),
            "too_large",
        ),
        (
            "/configs/a.txt",
            ApiCall("publish_config", {"dataId": "a.txt"}, text=b"x", if_match='"0"'),
            "precondition_failed",
        ),
    ],
)
async def test_the_console_and_http_clients_receive_the_same_error(
    registry, ann, monkeypatch, path, call, code
):
    errors = []
    call_api = ApiCaller.call_api

    async def substitute_call(self, request, _, viewer):
        try:
            return await call_api(self, request, call, viewer)
        except Problem as problem:
            errors.append(msgspec.to_builtins(problem.details()))
            raise

    monkeypatch.setattr(ApiCaller, "call_api", substitute_call)
    await ann.open("/console/register?service=orders")
    await ann.submit(ip="10.0.0.9", port="5432")

    body = call.text or (b"" if call.body is None else msgspec.json.encode(call.body))
    expected = await registry.problem("PUT", path, data=body, headers=call.make_conditions())
    assert expected["code"] == code
    assert errors == [expected]


async def test_a_call_from_the_console_creates_no_aiohttp_request(registry, ann, monkeypatch):
    key = await register(registry, "orders")
    await ann.open(f"/console/services/public/DEFAULT_GROUP/orders/instances/{key}/offline")
    paths = []
    initialize = web.BaseRequest.__init__

    def record_path(self, *args, **options):
        initialize(self, *args, **options)
        paths.append(self.path)

    monkeypatch.setattr(web.BaseRequest, "__init__", record_path)
    await ann.submit(reason="maintenance")
    assert "is now offline" in ann.text
    assert {path.split("/")[1] for path in paths} == {"console"}

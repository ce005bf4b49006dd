"""Tests that ``rollbook cluster`` fails, and says why, while any replica is out of service."""

import asyncio
import json

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from click.testing import CliRunner

from rollbook_cli.admin import cluster
from rollbook_cli.commands import main
from rollbook_common.api.cluster_view import ClusterView, MemberView


def member(ordinal, **fields):
    defaults = {"boot": "b", "address": "", "heard": True, "linked": True, "rank": "ready"}
    return MemberView(ordinal=ordinal, behind=0, unsent=0, **defaults | fields)


def view(ordinal, **fields):
    members = [member(n) for n in range(3) if n != ordinal]
    defaults = {"ready": True, "why": "settled", "replicas": 3, "members": members}
    fixed = {"boot": "b", "rank": "ready", "majority": True, "streams": {}, "visible": "0", "turns": {}}
    return ClusterView(ordinal=ordinal, **fixed, **defaults | fields)


@pytest.fixture
def show(monkeypatch):
    """Return a function that runs the command against ``first``, with the peers that respond to it."""

    async def show(first, *peers, output="table"):
        async def respond(_):
            return web.Response(body=msgspec.json.encode(first), content_type="application/json")

        async def fetch_views(_, first):
            return {status.ordinal: status for status in (first, *peers)}

        monkeypatch.setattr(cluster, "fetch_replica_views", fetch_views)
        application = web.Application()
        application.router.add_get("/cluster", respond)
        async with TestServer(application) as server:
            arguments = ["--at", f"127.0.0.1:{server.port}", "cluster", "-o", output]
            return await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)

    return show


@pytest.mark.parametrize("output", ["table", "json"])
@pytest.mark.parametrize("asked", [0, 1])
async def test_replica_that_is_not_ready_is_named_with_its_reason(show, asked, output):
    views = [view(0), view(1, ready=False, why="a_future_reason"), view(2)]
    result = await show(views.pop(asked), *views, output=output)
    assert result.exit_code == 1
    assert "replica 1 is out of service: not ready (a_future_reason)" in result.stderr
    if output == "json":
        assert [status["ready"] for status in json.loads(result.stdout)] == [True, False, True]


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        ({"is_outdated": True}, "not ready (behind_store)"),
        ({"rank": "empty"}, "not ready (starting)"),
        ({"heard": False, "linked": False}, "unreachable"),
    ],
)
async def test_replica_that_does_not_respond_is_judged_by_its_peer(show, fields, state):
    result = await show(view(0, members=[member(1), member(2, **fields)]))
    assert (result.exit_code, result.stderr) == (1, f"Error: replica 2 is out of service: {state}\n")


async def test_standalone_registry_that_is_not_ready_fails(show):
    result = await show(view(0, ready=False, why="a_future_reason", replicas=1, members=[]))
    assert (result.exit_code, "a_future_reason" in result.stderr) == (1, True)


async def test_serving_replicas_pass_even_if_only_one_responds(show):
    assert (await show(view(0), view(1), view(2))).exit_code == 0
    assert (await show(view(0))).exit_code == 0


async def test_replica_that_was_removed_by_a_scale_down_is_ignored(show):
    members = [member(1), member(2), member(3, heard=False, linked=False)]
    assert (await show(view(0, members=members))).exit_code == 0

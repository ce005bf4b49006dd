"""How the console presents failing services, their suspects, and broken configurations."""

import asyncio
import re

import aiohttp
import pytest
from click.testing import CliRunner
from tests.support.console.config_reviews import find_version
from tests.support.console.html_client import visitor
from tests.support.console.incident import (
    SETTINGS,
    put,
    replay_three_failures,
    roll_out_crashing_image,
)
from tests.support.registry.workloads import report_pods
from tests.support.timeouts import until

from rollbook.model.configs import make_config_key
from rollbook_cli.commands import main
from rollbook_common.api.failures import Failure
from rollbook_common.api.timeline import Suspect, Suspects, TimelineEntry
from rollbook_registry.console.views.incidents import group_incidents

pytestmark = pytest.mark.slow

SERVICES = "/console/services/prod/DEFAULT_GROUP"


@pytest.fixture
async def registry(start):
    return await start(**SETTINGS)


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


async def test_shared_suspects_and_caveats_appear_once(registry, ann):
    async with replay_three_failures(registry):
        page = await ann.open("/console")
        assert "3 services are failing." in page
        for text in (
            "common.yml/history/1",
            "diff?from=1&amp;to=2",
            "rollout undo",
            "not proven",
            "may be missing",
        ):
            assert page.count(text) == 1, text
        page = await ann.open("/console/timeline?kind=rollout")
        assert "shop/payments:1.5" in page
        assert "common.yml" not in page
        assert "<title>orders: it has " in await ann.open("/console/timeline")


def test_a_harmless_shared_change_has_one_rollback_and_does_not_merge_failures():
    def make_suspect(name, version):
        change = TimelineEntry(at=1, kind="config", namespace="n", group="g", name=name, action="published")
        return Suspect(change=change, previous_version=version, is_current=True, is_undone=False)

    found = {}
    for version, name in enumerate("ab", 1):
        failure = Failure(namespace="n", group="g", service=name, because="", since=2)
        suspects = [make_suspect(name, 1), make_suspect("common", version)]
        found[failure.key] = Suspects(suspects=suspects, failure=failure)
    incidents = group_incidents(list(found), found, 3)
    assert [[each.change.name for each, _ in i.suspects] for i in incidents] == [["a", "common"], ["b"]]
    assert incidents[1].unlisted == {failure.key: 1}


@pytest.mark.parametrize("is_registered", [True, False])
async def test_a_service_with_a_crashing_pod_is_never_called_healthy(registry, ann, is_registered):
    async with report_pods(registry) as cluster:
        pod = await roll_out_crashing_image(cluster, is_registered=is_registered)
        for path in ("/console", f"{SERVICES}/payments"):
            assert re.search(r'verdict bad">\w+ service is failing', await ann.open(path))
            assert pod in ann.text
        assert ">failing<" in await ann.open("/console/services?health=down")
        assert "payments" not in await ann.open("/console/services?health=healthy")


@pytest.mark.parametrize(
    ("gray", "fields", "in_console", "in_cli"),
    [
        ("formal", {"previous_version": 1}, "app.yml/history/1", "config rollback app.yml 1"),
        (
            "formal",
            {"previous_version": 1, "managed_by": "shop/app"},
            "shop/app",
            "content of version 1 in shop/app",
        ),
        (
            "formal",
            {"is_undone": True},
            "already rolled back",
            "already been rolled back",
        ),
        ("formal", {}, "No earlier version", "No earlier version"),
        ("beta", {}, "app.yml/gray/beta/end", "gray stop app.yml beta"),
    ],
)
async def test_each_suspect_has_one_remedy(registry, ann, monkeypatch, gray, fields, in_console, in_cli):
    scope = {"namespace": "prod", "group": "DEFAULT_GROUP"}
    failure = Failure(**scope, service="orders", because="its pods are crashing", since=100)
    change = TimelineEntry(
        **scope, at=130, kind="config", name="app.yml", action="published", version=4, gray=gray
    )
    suspect = Suspect(change=change, is_current=True, **{"previous_version": 0, "is_undone": False} | fields)

    async def explain_service(*_):
        return Suspects(suspects=[suspect], failure=failure)

    monkeypatch.setattr("rollbook_registry.incidents.suspects.SuspectFinder.explain_service", explain_service)
    page = await ann.open(f"{SERVICES}/orders")
    assert "30 s after the failure began" in page
    assert in_console in page
    assert ("/history/" in page) == ("/history/" in in_console)
    result = await asyncio.to_thread(
        CliRunner().invoke, main, ["describe", "orders", "-n", "prod", "--at", registry.url]
    )
    assert "30 seconds after the failure began" in result.output
    assert in_cli in result.output


async def test_a_syntax_error_is_reported_until_it_is_fixed(registry, ann):
    async def is_reported():
        return "1 configuration has a syntax error." in await ann.open("/console")

    await put(registry, "app.yml", "a:\n  b: 1\n")
    await put(registry, "app.yml", "a:\n\tb: 1\n")
    await until(is_reported)
    assert ">syntax error<" in await ann.open("/console/timeline")
    await put(registry, "app.yml", "a:\n  b: 2\n")
    assert not await is_reported()


async def test_the_review_warns_of_a_value_that_would_be_misread(registry, ann):
    await put(registry, "app.yml", "code: 1\n")
    await ann.open("/console/configs/prod/DEFAULT_GROUP/app.yml/edit")
    assert "Publish anyway" in await ann.submit(text="code: 000415\n", step="review")


@pytest.mark.parametrize("query", ["zone=Asia", "zone=No/Where&offset=9999", "zone=..&offset=x"])
async def test_an_unknown_time_zone_is_ignored(ann, query):
    await ann.open(f"/console/timeline?since=2027-01-01T10:00&{query}")
    assert ann.status == 200


async def test_an_import_is_exempt_from_the_rejection_of_broken_content(start):
    registry = await start(reject_broken_configs=True)
    await registry.request("PUT", "/configs/app.yml", data=b"a:\n\tb: 1\n")
    await put(registry, "app.yml", "a: 1\n")
    async with visitor(registry) as ann:
        async with ann.http.get(f"{registry.url}/console/configs/export?namespace=public") as response:
            export = await response.read()
        await ann.open("/console/import-configs")
        form = aiohttp.FormData(ann.form() | {"namespace": "prod"})
        form.add_field("file", export, filename="export.zip")
        await ann._send("POST", ann.path, data=form)
        form = aiohttp.FormData(ann.form("/console/import-configs"), default_to_multipart=True)
        await ann._send("POST", ann.path, data=form)
    assert find_version(registry, key=make_config_key("app.yml", namespace="prod")).content == b"a:\n\tb: 1\n"

"""Nouns, suggestions, outages and ``--watch`` in ``rollbook get`` and the commands related to it."""

import asyncio
import contextlib
import json
import sys

import pytest
import yaml
from tests.support.registry.catalog import an_entry
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.servers import remove_routes
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from rollbook_cli.services.get import Listing, _print_changes
from rollbook_registry.api.http.services.outages import OutagesApi


@pytest.fixture
async def run(cli, registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    await add(registry, "orders")
    return cli


async def add(registry, service, scope="", **fields):
    body = {"ip": "10.0.0.1", "port": 1, "ephemeral": False, "check": {"type": "none"}} | fields
    assert (await registry.request("POST", f"/services/{service}/instances{scope}", json=body))[0] in {
        200,
        201,
    }


def cells(result):
    return [line.split() for line in result.stdout.splitlines()]


@pytest.mark.slow
async def test_nouns_list_other_kinds_of_objects(run, registry):
    await registry.request("PUT", "/configs/app.txt?namespace=shop", data=b"hello")
    for noun in ("services", "service", "svc"):
        assert cells(await run("get", noun)) == cells(await run("get"))
    for words in (("service", "orders"), ("svc/orders",), ("instances", "orders")):
        assert cells(await run("get", *words)) == cells(await run("get", "orders"))
    assert cells(await run("get", "instances"))[1][:2] == ["orders", "10.0.0.1:1"]
    for noun in ("namespaces", "overrides", "settings", "contexts"):
        assert cells(await run("get", noun)) == cells(await run(noun, "get"))
    assert "app.txt" in (await run("get", "configs", "-A")).stdout
    assert (await run("get", "config", "app.txt", "-n", "shop")).stdout == "hello"
    assert cells(await run("get", "ns", "--no-headers"))[0][0] == "public"
    assert (await run("get", "cm/app.txt", "-n", "shop")).stdout == "hello"


async def test_usage_error_names_the_command_that_a_noun_stands_for(run):
    for command in ("get", "describe"):
        usage, hint, *_ = (
            await run(command, "events", "a", "b", status=2, prog_name="rollbook")
        ).stderr.splitlines()
        assert usage == "Usage: rollbook events [OPTIONS] [SERVICE]"
        assert "'rollbook events --help'" in hint


async def test_service_named_like_a_noun_takes_precedence(run, registry):
    await run("get", "service/services", status=1)
    await add(registry, "services", port=7)
    assert (await run("get", "services", "-o", "name")).stdout == "10.0.0.1:7:DEFAULT\n"
    assert cells(await run("get", "services", "-A"))[1][:3] == ["public", "services", "10.0.0.1:7"]
    assert (await run("get", "svc", "-o", "name")).stdout == "orders\nservices\n"


async def test_no_headers_prints_only_rows(run):
    assert cells(await run("get", "--no-headers")) == [["orders", "1", "1"]]
    assert len(cells(await run("get", "orders", "typo", "--no-headers", status=1))) == 1
    for command in (("get", "-n", "empty"), ("settings", "get"), ("override", "get")):
        assert (await run(*command, "--no-headers")).stdout == ""


@pytest.mark.slow
async def test_unknown_service_gets_suggestions(run, registry):
    commands = [
        ("get {}", 1), ("describe {}", 1), ("explain {}", 0), ("events {}", 0),
        ("dismiss {}", 1),
        ("wait {} --timeout 0", 1), ("offline {} a", 1), ("online {} a", 1), ("deregister {} a", 1),
        ("settings get {}", 1), ("override get {}", 0),
        ("override set {} a --weight 1", 1), ("override delete {} a", 1),
        ("settings set {} --prefer-zone 1", 0),  # This command creates settings, so it comes last.
    ]  # fmt: skip
    await add(registry, "stock", "?namespace=shop&group=g")
    for command, status in commands:
        for name, hint in (("Ordres", "Did you mean orders?"), ("stock", "try --namespace shop --group g")):
            assert hint in (await run(*command.format(name).split(), status=status)).stderr, command


@pytest.mark.slow
async def test_describe_and_explain_show_why_an_instance_gets_no_traffic(run):
    await run("offline", "orders", "10.0.0.1:1", "--reason", "slow disk")
    await run("settings", "set", "orders", "--strategy", "least-connections")
    assert cells(await run("get", "orders"))[1][1] == "offline"
    text = (await run("describe", "service", "orders")).stdout
    for part in ("Not receiving traffic:", "offline (slow disk)", "least-connections", "Events:"):
        assert part in text
    for command in ("describe", "explain"):
        as_json, as_yaml = [(await run(command, "orders", "-o", kind)).stdout for kind in ("json", "yaml")]
        assert json.loads(as_json) == yaml.safe_load(as_yaml) != []


@pytest.mark.slow
async def test_down_service_is_shown_until_it_is_dismissed(cli, start, monkeypatch):
    registry = await start(heartbeat_interval=0.1, unhealthy_after=0.3, remove_after=0.6)
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    await registry.request("POST", "/services/users/instances", json={"ip": "10.0.0.1", "port": 1})
    async with asyncio.timeout(TIMEOUT):
        while '"expired"' not in await registry.text("/outages"):
            await asyncio.sleep(0.05)
    assert cells(await cli("get"))[1] == ["users", "0", "0", "down"]
    assert json.loads((await cli("get", "-o", "json")).stdout)[0]["outage"]["reason"] == "expired"
    assert cells(await cli("get", "--unhealthy", "-A"))[1][:4] == ["public", "users", "-", "down"]
    assert "users is down" in (await cli("get", "--unhealthy", "-o", "name")).stderr
    await cli("get", "--healthy", "-A", status=1)
    await cli("get", "us*", status=1)
    assert "Service users has been down since" in (await cli("get", "users", status=1)).stderr
    assert "Last known: 10.0.0.1:1" in (await cli("describe", "users")).stdout
    await cli("dismiss", "users")
    await cli("get", "--unhealthy", "-A", status=1)
    await cli("dismiss", "users", status=1)


async def test_registry_without_outages_still_lists_services(cli, start, monkeypatch):
    remove_routes(monkeypatch, OutagesApi)
    registry = await start()
    await add(registry, "orders")
    for command in (("get", "services"), ("describe", "orders")):
        result = await cli(*command, "--at", registry.url)
        assert ("orders" in result.stdout, result.stderr) == (True, "")


@contextlib.asynccontextmanager
async def watching(*arguments):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "rollbook_cli", "get", "-w", *arguments, stdout=asyncio.subprocess.PIPE
    )

    async def read():
        return (await process.stdout.readline()).decode().split()

    try:
        async with asyncio.timeout(LONG_TIMEOUT):
            yield read
    finally:
        process.terminate()
        await process.wait()


@pytest.mark.slow
async def test_watch_prints_only_the_rows_that_change(run, registry):
    client = await registry.client()
    async with watching("orders") as instances, watching("services", "--no-headers") as services:
        assert (await instances())[:3] == ["SERVICE", "ADDRESS", "STATE"]
        assert (await instances())[:3] == ["orders", "10.0.0.1:1", "healthy"]
        assert await services() == ["orders", "1", "1", "healthy"]
        async with client.register(an_entry(port=2)):
            assert (await instances())[1:3] == ["10.0.0.1:2", "healthy"]
            assert await services() == ["orders", "2", "2", "healthy"]
        assert (await instances())[1:3] == ["10.0.0.1:2", "removed"]


async def test_watch_aligns_every_row_with_the_latest_header(capsys):
    async def listings():
        for states in ({"a": "healthy"}, {"a": "unhealthy"}, {"long-name": "healthy"}, {}, {"b": "healthy"}):
            rows = {name: {"SERVICE": name, "STATE": state, "WEIGHT": "1"} for name, state in states.items()}
            yield Listing([], rows, [], "")

    await _print_changes(listings(), "table")
    assert capsys.readouterr().out.splitlines() == [
        "SERVICE  STATE           WEIGHT",
        "a        healthy         1",
        "a        unhealthy       1",
        "SERVICE    STATE           WEIGHT",
        "long-name  healthy         1",
        "a          removed         1",
        "long-name  removed         1",
        "b          healthy         1",
    ]


@pytest.mark.slow
async def test_describe_shows_a_configuration_without_its_content(run, registry):
    for name, text in (
        ("db.properties", "a=1"),
        ("db.properties", "password=hunter2"),
        ("old-db.properties", "a"),
    ):
        await run("config", "put", name, "-", input=text)
    text = (await run("describe", "cm", "db.properties")).stdout
    assert "Version:      2" in text
    assert "No clients are watching" in text
    document = (await run("describe", "cm/db.properties", "-o", "json")).stdout
    assert [(c["version"], c["clients"]["total"]) for c in json.loads(document)] == [(2, 0)]
    assert "hunter2" not in text + document
    assert "db was not found in namespace public" in (await run("describe", "cm", "db", status=1)).stderr


async def test_configuration_is_printed_in_the_selected_format(run, registry):
    await registry.request("PUT", "/configs/x.properties", data=b"a=1\r\nb=2\n")
    found = yaml.safe_load((await run("get", "cm", "x.properties", "-o", "yaml")).stdout)
    assert (found["version"], found["text"]) == (1, "a=1\r\nb=2\n")
    assert (await run("get", "cm", "x.properties", "-o", "name")).stdout == "x.properties\n"


@pytest.mark.slow
async def test_events_of_a_namespace_or_of_all_namespaces(run, registry):
    await add(registry, "stock", "?namespace=shop")
    assert [row[0] for row in cells(await run("events"))] == ["SERVICE", "orders"]
    for command in (("events",), ("get", "events")):
        rows = cells(await run(*command, "-A", "--no-headers"))
        assert [row[:2] for row in rows] == [["shop", "stock"], ["public", "orders"]]
    assert len(json.loads((await run("events", "-A", "--limit", 1, "-o", "json")).stdout)) == 1
    assert "No recent events" in (await run("events", "--group", "other")).stdout
    await run("events", "orders", "-A", status=2)


@pytest.mark.slow
async def test_events_include_only_readable_services(start):
    registry = await start_with_users(lambda **more: start(service_roles=True, **more))
    logins = registry.server.logins
    root, ann = [(await logins.log_in(n, SECRET, peer="127.0.0.1")).access_token for n in ("root", "ann")]
    role = {"users": ["ann"], "service_grants": [{"access": "read", "namespace": "shop"}]}
    await registry.request("PUT", "/roles/team", json=role, token=root)
    for namespace in ("shop", "bank"):
        path = f"/services/orders/instances?namespace={namespace}"
        await registry.request("POST", path, json={"ip": "10.0.0.1", "port": 1}, token=root)
    for token, newest in ((root, "bank"), (ann, "shop")):
        _, body, _ = await registry.request("GET", "/events?limit=1", token=token)
        assert [event["namespace"] for event in body["events"]] == [newest]

"""Tests the output, warnings and exit codes of ``rollbook`` against real registries and sidecars."""

import asyncio
import contextlib
import json
import re
import sys

import pytest
import yaml
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.programs.terminal import TerminalProcess
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import TIMEOUT

from rollbook.net.registry_address import guess_http_urls
from rollbook_cli.commands import main
from rollbook_cli.connection import api_client, server_choice
from rollbook_cli.services import fetching as listing
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = pytest.mark.usefixtures("capture_logs")


@pytest.fixture(autouse=True)
def disable_port_fallback(monkeypatch):
    """Disable the fallback to the default port, which another process on this machine may be using."""
    for module in (listing, server_choice):
        monkeypatch.setattr(module, "guess_http_urls", lambda url: guess_http_urls(url)[:1])


async def rollbook(*arguments):
    """Run the CLI and return the exit code, stdout and stderr."""
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.stdout, result.stderr


@pytest.fixture
async def start_sidecar():
    """Yield a function that starts a sidecar and returns its lookup address."""
    async with contextlib.AsyncExitStack() as stack:

        async def run(registry):
            sidecar = Sidecar(SidecarSettings(registry=(registry,), lookup_port=0, hooks_port=0))
            await stack.enter_async_context(sidecar.running())
            return f"127.0.0.1:{sidecar.lookup_port}"

        yield run


async def stop(registry):
    await registry.server.__aexit__(None, None, None)


def address(registry):
    """Return the registry's HTTP address, which also accepts sessions."""
    return registry.url.removeprefix("http://")


async def test_global_options_may_follow_the_command(registry):
    client = await registry.client()
    async with client.register(an_entry(namespace="shop", group="g")):
        at, rest = ("--at", registry.url), ("--namespace", "shop", "--group", "g")
        before = await rollbook(*at, *rest, "get", "orders")
        assert before[0] == 0
        assert await rollbook("get", "orders", *at, *rest) == before
        assert (
            await rollbook(*at, "--namespace", "other", "get", "-n", "shop", "orders", "--group", "g")
            == before
        )
    status, _, errors = await rollbook("get", "--registry-ca", "/no/such.pem", "--at", registry.url)
    assert (status, "--registry-ca" in errors) == (2, True)


async def test_service_without_instances_sets_the_exit_status(registry):
    client = await registry.client()
    async with client.register(an_entry()):
        assert (await rollbook("--at", registry.url, "get", "orders"))[0] == 0
        assert await rollbook("--at", registry.url, "get", "typo") == (
            1,
            "Service typo has no instances\n",
            "",
        )
        assert (await rollbook("--at", registry.url, "get", "orders", "typo", "-o", "json"))[0] == 1


async def test_new_sidecar_lists_the_services_of_its_registry(registry, start_sidecar):
    client = await registry.client()
    async with client.register(an_entry(), an_entry(service="stock")):
        expected = await rollbook("get", "--at", registry.url)
        assert [line.split()[0] for line in expected[1].splitlines()] == ["SERVICE", "orders", "stock"]
        assert await rollbook("get", "--at", await start_sidecar(address(registry))) == expected


async def test_sidecar_without_registry_lists_its_own_services(registry, start_sidecar, monkeypatch):
    monkeypatch.setattr(listing, "guess_http_urls", lambda _: [f"http://127.0.0.1:{free_port()}"])
    client = await registry.client()
    async with client.register(an_entry(), an_entry(service="stock")):
        at = await start_sidecar(address(registry))
        await rollbook("get", "stock", "--at", at)
        status, output, warnings = await rollbook("get", "--at", at)
    assert status == 0
    assert [line.split()[0] for line in output.splitlines()] == ["SERVICE", "stock"]
    assert warnings == (
        "Warning: showing only the services that this sidecar subscribes to. "
        "To list all services, connect to a registry with --at HOST:8848.\n"
    )


@pytest.mark.slow
async def test_service_lists_show_offline_instances(registry, start_sidecar, monkeypatch):
    monkeypatch.setattr(listing, "guess_http_urls", lambda _: [f"http://127.0.0.1:{free_port()}"])
    client = await registry.client()
    entries = an_entry(), an_entry(port=1, enabled=False), an_entry(port=2, enabled=False, alive=False)
    async with client.register(*entries, an_entry(service="stock", enabled=False)):
        at = await start_sidecar(address(registry))
        assert "2 of 3 healthy, 2 offline" in (await rollbook("describe", "orders", "stock", "--at", at))[1]
        for server in (at, registry.url):
            assert (await rollbook("get", "--at", server))[1].splitlines() == [
                "SERVICE  HEALTHY  INSTANCES  STATE",
                "orders   2        3          2 of 3 healthy, 2 offline",
                "stock    1        1          offline",
            ]
            status, output, _ = await rollbook("get", "-o", "json", "--at", server)
            assert (status, [(s["healthy"], s["offline"]) for s in json.loads(output)]) == (
                0,
                [(2, 2), (1, 1)],
            )


async def test_stale_list_is_shown_with_its_age(start, start_sidecar):
    registry = await start()
    client = await registry.client()
    async with client.register(an_entry()):
        at = await start_sidecar(address(registry))
        assert (await rollbook("get", "orders", "--at", at))[2] == ""
        await stop(registry)
        status, output, warnings = await rollbook("get", "orders", "--at", at)
    assert (status, "10.0.0.1:8080" in output) == (0, True)
    assert warnings.startswith("Warning: the sidecar cannot reach a registry, so this list is ")
    status, output, warnings = await rollbook("get", "--at", at)
    assert (status, "orders" in output) == (0, True)
    assert [re.split(r"[,.]", line)[0] for line in warnings.splitlines()] == [
        "Warning: the sidecar cannot reach a registry",
        "Warning: showing only the services that this sidecar subscribes to",
    ]


@pytest.mark.slow
async def test_watch_continues_when_the_registry_returns(start, tmp_path):
    port = free_port()
    registry = await start(http_port=port, data_dir=tmp_path / "kept")
    await registry.request("POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": 1})
    watching = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "rollbook_cli", "watch", "orders", "--at", f"127.0.0.1:{port}",
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        async with asyncio.timeout(TIMEOUT):
            assert b"10.0.0.1:1 " in await watching.stdout.readuntil(b"\n\n")
            await stop(registry)
            assert (await watching.stderr.readline()).endswith(b"; retrying\n")
            registry = await start(http_port=port, data_dir=tmp_path / "kept")
            await registry.request("POST", "/services/orders/instances", json={"ip": "10.0.0.2", "port": 2})
            # The unchanged instance list is not printed again after reconnecting.
            assert b"10.0.0.2:2 " in await watching.stdout.readuntil(b"\n\n")
    finally:
        watching.terminate()
        await watching.wait()


async def test_watch_fails_if_the_first_connection_fails():
    status, _, errors = await rollbook("watch", "orders", "--at", f"127.0.0.1:{free_port()}")
    assert (status, "cannot reach http://127.0.0.1:" in errors) == (1, True)


@pytest.mark.parametrize(
    ("at", "url"),
    [
        ("registry", "http://registry:8848"),
        ("registry:1", "http://registry:1"),
        ("[::1]", "http://[::1]:8848"),
        ("::1", "http://[::1]:8848"),
        ("https://registry.example", "https://registry.example"),
        ("http://registry:1/prefix/", "http://registry:1/prefix"),
        (" registry: ", "http://registry:8848"),
    ],
)
def test_address_defaults_to_the_registry_port(at, url):
    assert api_client.parse_at_option(at) == url


@pytest.mark.parametrize(
    "at",
    ["", ":8848", "registry:x", "rollbook://registry:7848", "registry:99999", "registry 1", "http//registry"],
)
async def test_invalid_address_error_lists_the_accepted_formats(at):
    status, _, errors = await rollbook("get", "--at", at)
    assert status == 2
    assert f"invalid --at {at!r}: must be HOST, HOST:PORT, or an http:// or https:// URL" in errors


@pytest.mark.parametrize(
    ("session", "urls"),
    [
        ("ws://r:7848/session", ["http://r:8848"]),
        ("ws://r:8848/session", ["http://r:8848"]),
        ("wss://r:443/session", ["https://r:443", "https://r:8848"]),
    ],
)
def test_http_urls_are_guessed_from_the_session_url(session, urls):
    assert guess_http_urls(session) == urls


@pytest.fixture
async def populated_url(registry):
    """Register services in several namespaces and groups, and return the registry's URL."""
    for query, instance in (
        ("orders", {"ip": "10.0.0.1", "port": 8080, "metadata": {"version": "1"}}),
        ("orders", {"ip": "10.0.0.2", "port": 8080, "metadata": {"version": "2"}, "alive": False}),
        ("orders-db", {"ip": "10.0.0.3", "port": 5432}),
        ("stock?group=shop", {"ip": "10.0.0.4", "port": 80}),
        ("orders?namespace=test", {"ip": "10.0.0.5", "port": 8080, "metadata": {"version": "2"}}),
    ):
        name, _, scope = query.partition("?")
        path = f"/services/{name}/instances?{scope}".rstrip("?")
        assert (await registry.request("POST", path, json=instance))[0] == 201
    return registry.url


def cells(output):
    return [line.split() for line in output.splitlines()]


async def test_get_lists_all_groups_and_optionally_all_namespaces(populated_url):
    status, output, _ = await rollbook("get", "--at", populated_url)
    assert (status, cells(output)[0]) == (0, ["GROUP", "SERVICE", "HEALTHY", "INSTANCES"])
    assert [line[1] for line in cells(output)[1:]] == ["orders", "orders-db", "stock"]
    assert [
        line[0] for line in cells((await rollbook("get", "--group", "shop", "--at", populated_url))[1])[1:]
    ] == ["stock"]
    output = (await rollbook("get", "-A", "--at", populated_url))[1]
    assert [line[:3] for line in cells(output)[1:]] == [
        ["public", "DEFAULT_GROUP", "orders"],
        ["public", "DEFAULT_GROUP", "orders-db"],
        ["public", "shop", "stock"],
        ["test", "DEFAULT_GROUP", "orders"],
    ]


@pytest.mark.slow
@pytest.mark.parametrize("single_requests", [50, 0], ids=["by service", "by namespace"])
async def test_instances_are_filtered_by_pattern_selector_and_health(
    populated_url, monkeypatch, single_requests
):
    monkeypatch.setattr(listing, "MAX_SINGLE_REQUESTS", single_requests)

    async def addresses(*arguments):
        status, output, _ = await rollbook("get", *arguments, "--at", populated_url, "-o", "json")
        return status, [i["ip"][-1] for each in json.loads(output) for i in each["instances"]]

    assert await addresses("orders*") == (0, ["1", "2", "3"])
    assert await addresses("orders", "-A") == (0, ["1", "2", "5"])
    assert await addresses("orders", "--selector", "version=2") == (0, ["2"])
    assert await addresses("-A", "-l", "version=2", "--healthy") == (0, ["5"])
    assert await addresses("--unhealthy") == (0, ["2"])
    assert await addresses("x*") == (1, [])
    assert await addresses("orders-db", "--unhealthy") == (1, [])


async def test_all_output_formats_list_the_same_instances(populated_url):
    output = (await rollbook("get", "orders", "--at", populated_url, "-o", "wide"))[1]
    assert [line[-1] for line in cells(output)] == ["METADATA", "version=1", "version=2"]
    names = (await rollbook("get", "orders", "--at", populated_url, "-o", "name"))[1].splitlines()
    assert names == ["10.0.0.1:8080:DEFAULT", "10.0.0.2:8080:DEFAULT"]
    found = [
        (await rollbook("get", "orders", "--at", populated_url, "-o", kind))[1] for kind in ("json", "yaml")
    ]
    assert json.loads(found[0]) == yaml.safe_load(found[1])
    assert (await rollbook("get", "--at", populated_url, "-o", "name"))[1] == "orders\norders-db\nstock\n"


async def test_services_can_be_sorted_by_health_and_size(populated_url, registry):
    async def names(order):
        return (await rollbook("get", "--sort", order, "--at", populated_url, "-o", "name"))[1].splitlines()

    for port in (1, 2):
        instance = {"ip": "10.0.0.9", "port": port, "alive": False}
        await registry.request("POST", "/services/stock/instances?group=shop", json=instance)
    assert await names("name") == ["orders", "orders-db", "stock"]
    assert await names("unhealthy") == ["stock", "orders", "orders-db"]
    assert await names("instances") == ["stock", "orders", "orders-db"]


async def test_empty_result_of_a_filter_is_not_mistaken_for_an_empty_service(populated_url):
    result = await rollbook("get", "orders-db", "--unhealthy", "--at", populated_url)
    assert result == (1, "Service orders-db has no matching instances\n", "")


async def test_service_in_another_group_is_suggested(populated_url):
    status, output, errors = await rollbook("get", "stock", "--at", populated_url)
    assert (status, output) == (1, "Service stock has no instances\n")
    assert errors == "Service stock exists in group shop; try --group shop\n"


@pytest.fixture
def set_local_servers(monkeypatch):
    """Override the default addresses for ``--at``, whose ports other processes may be using."""

    def set_addresses(sidecar, registry):
        monkeypatch.delenv("ROLLBOOK_AT", raising=False)
        monkeypatch.setattr(server_choice, "LOCAL_SIDECAR", sidecar)
        monkeypatch.setattr(server_choice, "LOCAL_REGISTRY", registry)

    set_addresses(f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}")
    return set_addresses


async def test_default_server_is_the_registry_of_the_local_sidecar(
    registry, start_sidecar, set_local_servers
):
    await registry.request("POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": 1})
    set_local_servers(await start_sidecar(address(registry)), f"127.0.0.1:{free_port()}")
    assert (await rollbook("get", "orders"))[0] == 0
    # Only a registry serves events, so this request cannot have gone to the sidecar.
    status, output, _ = await rollbook("events", "orders")
    assert (status, "registered" in output) == (0, True)


async def test_default_server_falls_back_to_the_local_registry(registry, set_local_servers):
    await registry.request("POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": 1})
    set_local_servers(f"127.0.0.1:{free_port()}", address(registry))
    assert (await rollbook("get"))[1].splitlines()[1].split() == ["orders", "1", "1"]


async def test_sidecar_cache_is_used_if_the_registry_is_unreachable(start, start_sidecar, set_local_servers):
    registry = await start()
    client = await registry.client()
    async with client.register(an_entry()):
        sidecar = await start_sidecar(address(registry))
        await rollbook("get", "orders", "--at", sidecar)
        await stop(registry)
        set_local_servers(sidecar, f"127.0.0.1:{free_port()}")
        status, output, errors = await rollbook("get", "orders")
    assert (status, "10.0.0.1:8080" in output) == (0, True)
    assert errors.startswith("Warning: the sidecar cannot reach a registry")


async def test_error_suggests_the_at_option_if_no_local_server_is_running(set_local_servers):
    status, _, errors = await rollbook("get")
    assert (status, errors.count("\n")) == (1, 1)
    assert errors.endswith("specify an address with --at or ROLLBOOK_AT\n")


@pytest.mark.slow
async def test_watch_prints_one_line_of_json_for_each_change(registry):
    async def read():
        found = json.loads(await watching.stdout.readline())
        return found["change"], found["service"], found["instance"]["port"], found["instance"]["healthy"]

    client = await registry.client()
    async with client.register(an_entry()):
        watching = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "rollbook_cli", "watch", "orders", "-o", "json", "--at", registry.url,
            stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        try:
            async with asyncio.timeout(TIMEOUT):
                assert await read() == ("listed", "orders", 8080, True)
                async with client.register(an_entry(port=1)):
                    assert await read() == ("added", "orders", 1, True)
                assert await read() == ("removed", "orders", 1, True)
        finally:
            watching.terminate()
            await watching.wait()


@pytest.mark.slow
async def test_watch_shows_timestamps_on_a_terminal(registry):
    path = "/services/orders/instances"
    await registry.request("POST", path, json={"ip": "10.0.0.1", "port": 1})
    command = "-m", "rollbook_cli", "watch", "orders", "--at", registry.url
    async with TerminalProcess(sys.executable, *command) as terminal:
        await terminal.shows("10.0.0.1:1  healthy")
        await registry.request("POST", path, json={"ip": "10.0.0.1", "port": 1, "weight": 2})
        await terminal.shows("10.0.0.1:1  healthy, weight changed")
        terminal.type("\x03")
    assert re.match(r"\d\d:\d\d:\d\d  10", terminal.output)

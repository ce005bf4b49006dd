"""Tests for ``rollbook top``, with and without a terminal."""

import asyncio
import sys

import pytest
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.programs.terminal import TerminalProcess
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import TIMEOUT

from rollbook.model import ServiceCount
from rollbook_cli.commands import main
from rollbook_cli.diagnose.top_view import TopState, Totals, parse_totals


def top(registry, *arguments):
    return TerminalProcess(
        sys.executable, "-m", "rollbook_cli", "top", "--at", registry.url, "--interval", "200ms", *arguments
    )


def services(screen):
    return [line.split()[1] for line in screen[4:] if len(line.split()) > 3 and line.split()[2].isdigit()]


@pytest.mark.slow
async def test_top_shows_changes_and_responds_to_keys(registry):
    client = await registry.client()
    async with (
        client.register(an_entry(), an_entry(service="stock"), an_entry(service="stock", port=1)),
        top(registry) as terminal,
    ):
        await terminal.shows("orders", "stock", "2 services", "3 instances", "[q]uit")
        async with client.register(an_entry(service="carts", namespace="shop")):
            await terminal.shows("carts", "4 instances")
            terminal.type("i")
            await terminal.until(lambda screen: services(screen) == ["stock", "orders", "carts"])
            terminal.type("/shop/c")
            screen = await terminal.shows("filter: shop/c_")
            assert services(screen) == ["carts"]
            terminal.type("\x1b")
        await terminal.shows("3 instances", "stock")
        terminal.resize(40, 8)
        await terminal.until(lambda screen: len(screen) == 8 and max(map(len, screen)) <= 40)
        terminal.type("q")
        async with asyncio.timeout(TIMEOUT):
            assert await terminal.process.wait() == 0
        assert terminal.output.endswith("\x1b[?1049l"), "the original screen must be restored"


@pytest.mark.slow
async def test_terminal_keeps_the_list_while_the_registry_restarts(start, tmp_path):
    port = free_port()
    registry = await start(http_port=port, data_dir=tmp_path / "kept")
    await registry.request("POST", "/services/orders/instances", json={"ip": "10.0.0.1", "port": 1})
    async with top(registry) as terminal:
        await terminal.shows("orders", "1 instance ")
        await registry.server.__aexit__(None, None, None)
        await terminal.shows("orders", "Refresh failed, retrying")
        registry = await start(http_port=port, data_dir=tmp_path / "kept")
        await registry.request("POST", "/services/orders/instances", json={"ip": "10.0.0.2", "port": 2})
        await terminal.shows("2 instances")
        assert "Refresh failed, retrying" not in "\n".join(terminal.screen)


async def test_top_prints_the_list_once_without_a_terminal(registry):
    client = await registry.client()
    async with client.register(an_entry()):
        result = await asyncio.to_thread(CliRunner().invoke, main, ["top", "--at", registry.url])
    assert result.exit_code == 0
    assert "orders" in result.stdout
    assert "\x1b" not in result.stdout


def test_changes_are_counted_over_a_minute_and_after_a_restart():
    def count(seconds, events, healthy=1):
        totals = Totals(
            services=1, instances=1, healthy=healthy, events=events, subscribers=0, protects=False
        )
        service = ServiceCount(namespace="public", group="g", service="orders", instances=1, healthy=healthy)
        state.update(totals, [service], "", float(seconds))
        return state.render(now=float(seconds), clock="")

    state = TopState("")
    count(0, 10)
    assert "5 changes" in count(30, 15)[1]
    assert "20 changes" in count(61, 35, healthy=0)[1]
    assert "10 s ago" in count(71, 35, healthy=0)[-1]
    assert "0 changes" in count(80, 3)[1]


def test_a_service_without_online_instances_is_shown_as_offline():
    state = TopState("")
    service = ServiceCount(namespace="public", group="g", service="orders", instances=1, healthy=1, offline=1)
    totals = Totals(services=1, instances=1, healthy=1, events=0, subscribers=0, protects=False)
    state.update(totals, [service], "", 0.0)
    head, row = state.render(now=0.0, clock="")[-2:]
    assert (head.split()[-1], row.split()) == ("STATE", ["public", "orders", "1", "1", "offline"])


def test_long_list_sorts_by_health_and_shows_the_scroll_position():
    services = [
        ServiceCount(namespace="public", group="g", service=f"s{n:04}", instances=5, healthy=5)
        for n in range(2000)
    ]
    services[7], services[9] = (
        ServiceCount(namespace="public", group="g", service=name, instances=5, healthy=healthy)
        for name, healthy in (("worse", 1), ("down", 0))
    )
    totals = Totals(services=2000, instances=0, healthy=0, events=0, subscribers=0, protects=False)
    state = TopState("")
    state.update(totals, services, "", 0.0)

    def show(key):
        state.handle_key(key)
        lines = state.render(width=80, height=15, now=0.0, clock="")
        assert len(lines) == 15
        return lines[2], lines[4].split()[1]

    assert show("u") == ("Showing 1 to 10 of 2,000 services", "down")
    assert show("down") == ("Showing 2 to 11 of 2,000 services", "worse")
    assert show("page down")[0] == "Showing 12 to 21 of 2,000 services"
    assert show("end") == ("Showing 1,991 to 2,000 of 2,000 services", "s1990")
    assert show("home")[0] == "Showing 1 to 10 of 2,000 services"


def test_sidecar_metrics_yield_no_totals():
    assert parse_totals("rollbook_sidecar_connected 1.0\n") is None

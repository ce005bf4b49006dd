"""Run the probe tests on both asyncio and uvloop, because the registry uses uvloop when it is installed."""

import asyncio

import uvloop


def pytest_asyncio_loop_factories(config, item):
    if "probes" in item.path.name:
        return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}

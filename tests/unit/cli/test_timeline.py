"""The timeline and the suspects of an outage in the CLI."""

from __future__ import annotations

import json
import re
import shlex

import pytest
from tests.support.console.incident import COMMON, NAMES, SETTINGS, replay_incident

pytestmark = pytest.mark.slow


async def test_an_incident_can_be_traced_and_rolled_back(start, cli, monkeypatch):
    registry = await start(**SETTINGS)
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    async with replay_incident(registry, NAMES[:5]):
        result = await cli("timeline", "-n", "prod", "--limit", "4", "--since", "1h")
        assert re.search(r"and 3 more +4 published +127.0.0.1 +Rotate the password", result.stdout)
        assert "Tune the pool" in result.stdout
        assert "splits go back only to" in result.stderr
        older = await cli(
            "timeline", "-A", "-o", "json", *re.search(r"--until \S+", result.stderr)[0].split()
        )
        assert json.loads(older.stdout)["rows"][-1]["actions"] == {"published": 7}
        assert (await cli("timeline", "-n", "prod", "-o", "wide")).stdout.count("Rotate the password") == 4

        described = (await cli("describe", "orders", "-n", "prod")).stdout
        assert "not proof of the cause" in described
        assert "+   max-active: 0" in described
        (command,) = re.findall(r"To roll back: rollbook (.*)", described)
        await cli(*shlex.split(command))
        assert (await cli("config", "get", "common.yml", "-n", "prod")).stdout == COMMON

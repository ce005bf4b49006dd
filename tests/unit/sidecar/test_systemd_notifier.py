"""Tests for systemd notifications, using a fake notification socket."""

import asyncio
import os
import secrets
import socket

import pytest
from tests.support.platforms.markers import requires_abstract_sockets
from tests.support.timeouts import TIMEOUT

from rollbook_sidecar.lifecycle.systemd_notifier import SystemdNotifier


@pytest.fixture(params=["path", pytest.param("abstract", marks=requires_abstract_sockets)])
def systemd(request, tmp_path, monkeypatch):
    """Yield a fake systemd notification socket and its address."""
    monkeypatch.chdir(tmp_path)  # The absolute path can be too long for a Unix socket.
    name = "notify" if request.param == "path" else f"@rollbook-{secrets.token_hex(8)}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(name.replace("@", "\0") if name.startswith("@") else name)
        listener.settimeout(TIMEOUT)
        yield listener, name


def test_systemd_is_notified_of_readiness_and_shutdown(systemd):
    listener, name = systemd
    notifier = SystemdNotifier({"NOTIFY_SOCKET": name})
    notifier.notify_ready()
    notifier.notify_stopping()
    assert [listener.recv(100), listener.recv(100)] == [b"READY=1", b"STOPPING=1"]


async def test_watchdog_is_notified_at_half_its_interval(systemd, monkeypatch):
    listener, name = systemd
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == 3:
            raise asyncio.CancelledError

    monkeypatch.setattr("rollbook_sidecar.lifecycle.systemd_notifier.asyncio.sleep", sleep)
    environment = {"NOTIFY_SOCKET": name, "WATCHDOG_USEC": "30000000", "WATCHDOG_PID": str(os.getpid())}
    with pytest.raises(asyncio.CancelledError):
        await SystemdNotifier(environment).feed_watchdog()
    assert pauses == [15.0] * 3
    assert [listener.recv(100) for _ in pauses] == [b"WATCHDOG=1"] * 3


@pytest.mark.parametrize(
    "environment",
    [{}, {"NOTIFY_SOCKET": "/nowhere"}, {"WATCHDOG_USEC": "1"}, {"WATCHDOG_USEC": "1", "WATCHDOG_PID": "1"}],
)
async def test_missing_systemd_is_ignored(environment):
    notifier = SystemdNotifier(environment)
    notifier.notify_ready()
    await asyncio.wait_for(notifier.feed_watchdog(), TIMEOUT)
    notifier.notify_stopping()

"""A fixture that keeps a suite from contacting other machines. Import it in a ``conftest.py``."""

import socket

import pytest
from tests.support.network import loopback


@pytest.fixture(autouse=True)
def _restrict_to_loopback(monkeypatch):
    monkeypatch.setattr(socket.socket, "connect", loopback.connect)
    for name, value in loopback.environment().items():
        monkeypatch.setenv(name, value)

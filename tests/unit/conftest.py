"""What holds for the tests that run many parts of Rollbook in one process."""

from __future__ import annotations

import gc
import logging
import os
import socket

import hypothesis
import pytest
import structlog
from tests.support.network import loopback

hypothesis.settings.register_profile(
    "rollbook", max_examples=50, deadline=None, derandomize=bool(os.environ.get("CI"))
)
hypothesis.settings.load_profile("rollbook")


@pytest.fixture(autouse=True)
def _full_collections_between_tests():
    """With thousands of tests in the process one takes up to 2 s, longer than many timeouts within a test."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, 1_000_000)
    yield
    gc.set_threshold(young, middle, old)


@pytest.fixture(autouse=True)
def _logs_of_the_process(monkeypatch):
    """Give the process its logs back, whichever program a test ran inside of it.

    Loggers that a program caches keep its configuration for as long as the process lives, and a later test
    that captures logs would hear nothing of them.
    """
    configure, before = structlog.configure, structlog.get_config()
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    ours = logging.getLogger("rollbook")
    our_level = ours.level
    monkeypatch.setattr(
        structlog,
        "configure",
        lambda **options: configure(**options | {"cache_logger_on_first_use": False}),
    )
    yield
    configure(**before)
    ours.setLevel(our_level)
    if root.handlers != handlers:
        root.handlers[:] = handlers
        root.setLevel(level)


@pytest.fixture(autouse=True)
def _this_machine_alone(monkeypatch):
    monkeypatch.setattr(socket.socket, "connect", loopback.connect)
    for name, value in loopback.environment().items():
        monkeypatch.setenv(name, value)

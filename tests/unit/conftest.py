"""Isolates the unit tests, which run many Rollbook components in one process."""

import gc
import logging
import os

import hypothesis
import pytest
import structlog
from tests.support.console.template_cache import _compile_each_template_once
from tests.support.network.fixtures import _restrict_to_loopback

__all__ = ["_compile_each_template_once", "_restrict_to_loopback"]

hypothesis.settings.register_profile(
    "rollbook", max_examples=50, deadline=None, derandomize=bool(os.environ.get("CI"))
)
hypothesis.settings.load_profile("rollbook")


@pytest.fixture(autouse=True)
def _full_collections_between_tests():
    """Postpone full garbage collections, which take up to 2 seconds and would trigger timeouts in tests."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, 1_000_000)
    yield
    gc.set_threshold(young, middle, old)


@pytest.fixture(autouse=True)
def _skip_system_cas(monkeypatch):
    """Skip loading the system's CAs, here and in subprocesses. It is slow, and no test needs them."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture(autouse=True)
def _restore_logging(monkeypatch):
    """Restore the logging configuration after each test.

    Logger caching is also disabled. A cached logger keeps its configuration for the life of the process, so
    later tests could not capture its output.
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

"""Markers for tests of behavior that exists only on Linux. They never skip a test on Linux itself."""

import os
import sys

import pytest

IS_LINUX = sys.platform == "linux" and not os.environ.get("SIMULATE_MACOS")

OTHER_LOOPBACK = "127.0.0.2" if IS_LINUX else "::1"
"""A second loopback address. On macOS, 127.0.0.1 is the only usable address in 127.0.0.0/8."""


def _requires(feature: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not IS_LINUX, reason=f"requires {feature}, which only Linux provides")


requires_proc = _requires("the /proc file system")
requires_inotify = _requires("inotify")
requires_dev_full = _requires("/dev/full")
requires_abstract_sockets = _requires("abstract Unix sockets")
requires_self_connections = _requires("TCP sockets that can connect to themselves")
requires_arbitrary_file_names = _requires("file names that are not valid UTF-8")
requires_loopback_range = _requires("loopback addresses other than 127.0.0.1")

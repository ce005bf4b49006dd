"""Restricts test subprocesses to loopback, and starts the macOS simulation if it is enabled.

Python imports this module from ``PYTHONPATH`` at startup.
"""

import os
import re
import socket
import sys

from tests.support.network import loopback

# Restrict only Rollbook's own programs, because tools such as pip need the network.
if any(re.search(r"rollbook[-_](registry|sidecar|operator|webhook|records)", word) for word in sys.orig_argv):
    socket.socket.connect = loopback.connect

if os.environ.get("SIMULATE_MACOS"):
    from tests.support.platforms import simulated_macos

    simulated_macos.simulate()

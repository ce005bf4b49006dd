"""Python imports this module at start if it is on the path, as in tests."""

import re
import socket
import sys

from tests.support.network import loopback

# Only Rollbook's processes, not others such as pip.
if any(re.search(r"rollbook[-_](registry|sidecar|operator|webhook|records)", word) for word in sys.orig_argv):
    socket.socket.connect = loopback.connect

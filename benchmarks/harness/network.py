"""Isolates a benchmark from the machine's network."""

import os
import sys
from typing import Final, NoReturn

PRIVATE_FLAG: Final = "--network-is-private"


def enter_private_network(module: str, *arguments: str) -> NoReturn:
    """Run the module again in a new network namespace that has only a loopback interface.

    It receives the current arguments, followed by `PRIVATE_FLAG` and the given arguments.
    """
    again = (sys.executable, "-m", module, *sys.argv[1:], PRIVATE_FLAG, *arguments)
    script = 'ip link set lo up && exec "$@"'
    os.execvp("unshare", ("unshare", "--net", "--map-root-user", "sh", "-c", script, "sh", *again))

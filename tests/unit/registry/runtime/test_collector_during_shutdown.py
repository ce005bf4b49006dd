"""A stopping replica serves its clients for minutes, so its garbage collector must stay tuned."""

import subprocess
import sys

import pytest
from tests.support.timeouts import TIMEOUT

pytestmark = pytest.mark.slow

FLAGS = ("--auth", "none", "--http-port", "0", "--session-port", "0", "--grpc-port", "0")

REPORT_COLLECTOR = """
import gc, os, signal
from rollbook_registry.app import cli
from rollbook_registry.app.server import RegistryServer

stop = RegistryServer.__aexit__

async def report_and_stop(server, *exception):
    print("frozen objects:", gc.get_freeze_count(), flush=True)
    await stop(server, *exception)

RegistryServer.__aexit__ = report_and_stop
enter = cli.EventLoopMonitor.__enter__
cli.EventLoopMonitor.__enter__ = lambda monitor: (os.kill(os.getpid(), signal.SIGTERM), enter(monitor))[1]
cli.main()
"""


def test_the_garbage_collector_stays_tuned_while_the_registry_stops(tmp_path):
    command = (sys.executable, "-c", REPORT_COLLECTOR, *FLAGS, "--data-dir", str(tmp_path))
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=TIMEOUT).stdout
    assert int(output.partition("frozen objects:")[2].split()[0]) > 10_000

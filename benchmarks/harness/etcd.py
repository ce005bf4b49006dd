"""Runs a three-member etcd cluster on loopback, with its data on disk."""

import contextlib
import shutil
import tempfile
from pathlib import Path
from typing import Final, Self

from benchmarks.harness.process import Process, Skipped, free_port
lazy from clusters.testbed import Testbed

MEMBERS: Final = 3


def program() -> str:
    """Return etcd from the PATH or from the test cluster's programs, or raise `Skipped`."""
    if found := shutil.which("etcd"):
        return found
    with contextlib.suppress(ImportError):
        return str(Testbed().chart_etcd())
    raise Skipped("etcd is not installed; run the benchmark with `make bench`, which compiles it")


class Etcd:
    """An etcd cluster that runs for the duration of a ``with`` block."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="rollbook-bench-", dir=Path.cwd())
        here = Path(self._directory.name)
        # Use a link, because the test cluster stops stray processes that run its own programs.
        (here / "etcd").symlink_to(program())
        ports = [(free_port(), free_port()) for _ in range(MEMBERS)]
        cluster = ",".join(f"m{n}=http://127.0.0.1:{peer}" for n, (_, peer) in enumerate(ports))
        self.members = [
            Process(
                str(here / "etcd"),
                f"--name=m{n}",
                f"--data-dir={here / f'm{n}'}",
                f"--listen-client-urls=http://127.0.0.1:{client}",
                f"--advertise-client-urls=http://127.0.0.1:{client}",
                f"--listen-peer-urls=http://127.0.0.1:{peer}",
                f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
                f"--initial-cluster={cluster}",
                "--log-level=error",
                name=f"etcd-{n}",
                port=client,
                ready="/health",
                python=False,
            )
            for n, (client, peer) in enumerate(ports)
        ]
        self._stack = contextlib.ExitStack()

    @property
    def endpoints(self) -> str:
        """The endpoints in the format of the registry's setting."""
        return ",".join(f"http://127.0.0.1:{member.port}" for member in self.members)

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.callback(self._directory.cleanup)
            for member in self.members:
                stack.callback(member.stop)
                member.start()
            for member in self.members:
                member.wait_ready()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

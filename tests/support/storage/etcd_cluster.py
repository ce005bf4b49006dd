"""Real etcd clusters whose members can be killed, suspended, and restarted.

The members run on loopback or on emulated hosts (see ``tests/replicas/fleet``).
"""

import asyncio
import contextlib
import functools
import os
import signal
import subprocess
import tempfile
from pathlib import Path

import aiohttp
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT

from clusters.recipe import CONDA_ENVIRONMENTS
from clusters.testbed import Testbed
lazy from fleet.network import Host


@functools.cache
def program() -> Path:
    """Return the latest release of etcd. The first call may build it, which takes minutes."""
    return Testbed().etcd()


def install_etcdctl() -> Path:
    """Return the directory that contains etcdctl. The first call installs it from conda-forge."""
    directory = Testbed().recipe.home / "etcdctl"
    if not (directory / "etcdctl").exists():
        directory.mkdir(parents=True, exist_ok=True)
        package = next(spec for specs in CONDA_ENVIRONMENTS for spec in specs if spec.startswith("etcd="))
        with tempfile.TemporaryDirectory(dir=directory) as temporary:
            argv = ["micromamba", "create", "--yes", "--override-channels", "--channel=conda-forge"]
            argv += [f"--root-prefix={temporary}/mamba", f"--prefix={temporary}/environment", package]
            subprocess.run(argv, env=os.environ | {"MAMBA_REGISTER_ENVS": "false"}, check=True)
            Path(temporary, "environment/bin/etcdctl").replace(directory / "etcdctl")
    return directory


class Member:
    """An etcd process with its own data directory."""

    def __init__(
        self,
        name: str,
        directory: Path,
        *,
        tls: dict[str, Path] | None,
        flags: tuple[str, ...],
        host: Host | None = None,
    ) -> None:
        self.name = name
        self.directory = directory
        scheme = "https" if tls else "http"
        ports = (2379, 2380) if host else (free_port(), free_port())
        address = host.address if host else "127.0.0.1"
        self.url = f"{scheme}://{address}:{ports[0]}"
        self.peer_url = f"http://{address}:{ports[1]}"
        self.host = host
        self._tls = tls or {}
        self._flags = flags
        self._process: asyncio.subprocess.Process | None = None

    async def start(self, cluster: str) -> None:
        """Start the process. Use :meth:`ready` to wait until it serves requests."""
        flags = [f"--{flag}={path}" for flag, path in self._tls.items() if flag != "ca"]
        if "trusted-ca-file" in self._tls:
            flags.append("--client-cert-auth")
        self.directory.mkdir(parents=True, exist_ok=True)
        # Run etcd through a symlink, so that the test cluster does not kill it as one of its own strays.
        etcd = self.directory / "etcd"
        if not etcd.is_symlink():
            etcd.symlink_to(program())
        argv = (str(etcd),) if self.host is None else self.host.command(str(etcd))
        with (self.directory / "log").open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *argv, f"--name={self.name}", f"--data-dir={self.directory / 'data'}",
                f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}",
                f"--listen-peer-urls={self.peer_url}", f"--initial-advertise-peer-urls={self.peer_url}",
                f"--initial-cluster={cluster}", "--heartbeat-interval=50", "--election-timeout=500",
                # The page cache survives SIGKILL, so fsync is unnecessary.
                "--unsafe-no-fsync", "--log-level=warn", *flags, *self._flags,
                stdout=log, stderr=log, env={"PATH": os.environ.get("PATH", ""), "HOME": str(self.directory)},
            )  # fmt: skip

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()
            self._process = None

    @property
    def running(self) -> bool:
        return self._process is not None

    def freeze(self) -> None:
        """Suspend the process with SIGSTOP. Its connections stay open."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    async def ready(self, session: aiohttp.ClientSession) -> None:
        """Wait until the member serves a request that requires a quorum."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                    async with session.post(
                        f"{self.url}/v3/kv/range",
                        data=b'{"key":"AA=="}',
                        timeout=aiohttp.ClientTimeout(total=3),
                    ) as answer:
                        # An authentication error also shows that the member is ready.
                        if answer.status == 200 or b"user name is empty" in await answer.read():
                            return
                assert self._process is None or self._process.returncode is None, self.tail()
                await asyncio.sleep(0.05)

    def tail(self) -> str:
        return (self.directory / "log").read_text(errors="replace")[-2000:]


class Etcd:
    """An etcd cluster.

    Args:
        directory: The parent of the members' directories.
        members: The number of members.
        tls: File paths, keyed by etcd flag (``cert-file``, ``key-file``, ``trusted-ca-file``).
        context: The TLS context for the requests that this class sends.
        flags: Additional flags for every member.
        hosts: An emulated host for each member. By default, all members run on loopback.
    """

    def __init__(
        self, directory: Path, members: int = 1, *, tls=None, context=True, flags=(), hosts=()
    ) -> None:
        self.members = [
            Member(f"m{n}", directory / f"m{n}", tls=tls, flags=tuple(flags), host=host)
            for n, host in enumerate(hosts or [None] * members)
        ]
        self._context = context

    @property
    def urls(self) -> tuple[str, ...]:
        return tuple(member.url for member in self.members)

    async def __aenter__(self):
        self.http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=self._context, force_close=True))
        try:
            await self.start()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        for member in self.members:
            await member.kill()
        await self.http.close()

    async def start(self, *members: Member) -> None:
        """Start the given members, or all members by default, and wait until they are ready."""
        cluster = ",".join(f"{member.name}={member.peer_url}" for member in self.members)
        chosen = members or tuple(self.members)
        await asyncio.gather(*(member.start(cluster) for member in chosen))
        await asyncio.gather(*(member.ready(self.http) for member in chosen))

    async def ask(self, path: str, body: dict, *, member: int = 0, token: str = "") -> dict:
        """Send a request to a member's JSON gateway."""
        headers = {"Authorization": token} if token else {}
        while True:
            async with self.http.post(self.members[member].url + path, json=body, headers=headers) as answer:
                found = await answer.json(content_type=None)
            if answer.status == 200:
                return found
            # Retry only requests that failed because of a leader change.
            assert "leader changed" in found.get("message", ""), found

    async def leader(self) -> Member:
        """Wait until a leader has been elected, and return it."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                for number, member in enumerate(self.members):
                    status = await self.ask("/v3/maintenance/status", {}, member=number)
                    # A member without a leader omits the field.
                    if status.get("leader") == status["header"]["member_id"]:
                        return member
                await asyncio.sleep(0.1)

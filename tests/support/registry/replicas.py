"""In-process registry replicas that communicate over loopback."""

import asyncio
import contextlib

import aiohttp
from tests.support.network.ports import free_port
from tests.support.registry.catalog import key_of
from tests.support.registry.servers import Registry, release_stopped_servers
from tests.support.timeouts import TIMEOUT, until

from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.runtime.availability import OutOfService

FAST = {
    "peer_ping": 0.1,
    "peer_timeout": 1.5,
    "digest_interval": 1.0,
    "snapshot_after": 0.5,
    "isolation_timeout": 2.0,
    "pull_retry": 0.5,
}
"""Short intervals, with timeouts that suit a busy machine."""


class InProcessReplica(Registry):
    """A registry that runs in the test's process as one of several replicas."""

    def __init__(self, server, http, stack, life):
        super().__init__(server, http, stack)
        self.life = life
        self.ordinal = server.settings.replica_ordinal

    @property
    def replication(self):
        return self.server.replication

    @property
    def distro(self):
        return self.server.replication._protocol

    async def wait_until_started(self):
        """Wait until the replica no longer rejects requests because it is starting.

        Replication becomes ready a little earlier. The replica then opens its gRPC port, and responds to
        clients with 503 until that port is open.
        """
        await self.replication.ready.wait()
        await until(lambda: OutOfService.STARTING not in self.server.availability)

    async def stop(self):
        await self.life.aclose()

    def halt_replication(self):
        """Stop replicating without notifying the peers, as if the process had crashed."""
        for task in asyncio.all_tasks():
            frame = task.get_coro().cr_frame
            if frame is not None and task.get_name() in {"replication", "peers"}:
                owner = frame.f_locals.get("self")
                if owner is self.server.replication or owner is self.server._peers:
                    task.cancel()

    async def view(self):
        return (await self.request("GET", "/cluster"))[1]

    def ports(self, service="orders"):
        """Return the sorted ports of the service's instances on this replica."""
        found = self.catalog.get_service(key_of(service))
        return sorted(i.port for i in found.instances.values()) if found is not None else []


class Replicas:
    """A group of replicas that keep their peer addresses across restarts.

    Args:
        directory: The parent of their data directories.
        count: The number of replicas.
        settings: Registry settings that apply to every replica.
    """

    def __init__(self, directory, count, stack, **settings):
        self.directory = directory
        self.count = count
        self.secret = directory / "secret"
        self.secret.write_text("what they all know\n")
        self.session_ports = [free_port() for _ in range(count)]
        self.settings = settings
        self.make_kube_api = lambda: None
        self.running: dict[int, InProcessReplica] = {}
        self._stack = stack

    @property
    def peers(self):
        return ",".join(f"{n}=127.0.0.1:{port}" for n, port in enumerate(self.session_ports))

    async def start(self, ordinal, **settings):
        """Start a replica without waiting until it is ready."""
        life = contextlib.AsyncExitStack()
        self._stack.push_async_callback(life.aclose)
        http = await life.enter_async_context(aiohttp.ClientSession())
        given = {
            "data_dir": self.directory / f"replica-{ordinal}",
            "http_port": 0,
            "session_port": self.session_ports[ordinal],
            "auth": "none",
            "nacos_grpc": False,
            "peers": self.peers,
            "ordinal": ordinal,
            "peer_secret_file": self.secret,
            **FAST,
            **self.settings,
            **settings,
        }
        server = RegistryServer(RegistrySettings(**given), self.make_kube_api())
        await life.enter_async_context(server)
        replica = self.running[ordinal] = InProcessReplica(server, http, life, life)
        return replica

    async def ready(self, *ordinals, **settings):
        """Start the given replicas, or all replicas by default, and wait until they are ready.

        Each replica must also know that the others are serving, because barriers and queries skip a peer
        until then.
        """
        numbers = ordinals or range(self.count)
        started = [await self.start(n, **settings) for n in numbers]
        for replica in started:
            await replica.wait_until_started()

        def see_each_other_serving():
            members = [m for replica in started for m in replica.replication.describe_cluster().members]
            return all(
                m.linked and m.rank in {"provisional", "ready"} for m in members if m.ordinal in numbers
            )

        await until(see_each_other_serving)
        return started

    async def wait_for_convergence(self, *replicas, timeout=TIMEOUT):
        """Wait until the replicas have converged."""

        def have_converged():
            views = [r.replication.describe_cluster() for r in replicas or self.running.values()]
            return len({view.visible for view in views}) == 1 and all(
                m.behind == 0 for view in views for m in view.members if m.heard
            )

        await until(have_converged, timeout)


@contextlib.asynccontextmanager
async def replicas(directory, count=3, **settings):
    """Yield a group of unstarted replicas, and stop any that are running on exit."""
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(release_stopped_servers)
        yield Replicas(directory, count, stack, **settings)

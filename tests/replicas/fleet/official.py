"""Official Nacos clients for the background load. Each registers instances and subscribes to a service."""

import os
from pathlib import Path

from fleet.fleet import HTTP, Fleet
from sdks import BUILDS, MissingError, Sdk, entry

KINDS = ("python", "java", "node", "java1")
"""Two clients with gRPC, and two with HTTP heartbeats and UDP pushes."""

INSTANCES_PER_CLIENT = 5
"""A client registers each of its instances in a different service."""


def build_available_clients() -> list[str]:
    """Build the clients whose toolchains are installed, and return their names. CI requires all of them."""
    found = []
    for kind in KINDS:
        try:
            BUILDS[kind].ready()
        except MissingError as error:
            if os.environ.get("CI", "").lower() in {"true", "1"}:
                raise
            print(f"skipped: {error}")
        else:
            found.append(kind)
    return found


class OfficialClient:
    """One official client.

    Args:
        kind: one of ``KINDS``.
        fleet: the replicas to connect to.
        directory: where the client stores its files.
    """

    def __init__(self, kind: str, fleet: Fleet, directory: Path) -> None:
        number = KINDS.index(kind)
        servers = ",".join(f"{replica.host.service}:{HTTP}" for replica in fleet)
        self.sdk = Sdk(kind, servers, directory / kind)
        self.subscribed_service = f"orders-{number * INSTANCES_PER_CLIENT}"
        self.instances = {
            f"orders-{number * INSTANCES_PER_CLIENT + n}": entry(8000 + n, ip=f"10.4.0.{number + 1}")
            for n in range(INSTANCES_PER_CLIENT)
        }
        self.keys = {f"{i['ip']}:{i['port']}:DEFAULT" for i in self.instances.values()}

    async def __aenter__(self):
        await self.sdk.__aenter__()
        for service, instance in self.instances.items():
            await self.sdk.register(service, instance)
        await self.sdk.subscribe(self.subscribed_service)
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.sdk.__aexit__(*exc)

    def shown(self, since: float) -> list[tuple[float, tuple[int, int]]]:
        """Return ``(time, (total, healthy))`` for each instance list received since a monotonic time."""
        received = [seen for seen in self.sdk.seen(self.subscribed_service) if seen.at >= since]
        return [(s.at, (len(s.hosts), sum(host["healthy"] for host in s.hosts))) for s in received]

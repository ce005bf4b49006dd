"""Laptops that run Spring Cloud and Dubbo applications join a shared environment without taking its calls.

A router connects two laptops to the shared network. Everyone can reach the ``office`` laptop. The ``home``
laptop uses a VPN with NAT, so the registry sees three addresses for it: its applications register
``HOME_VPN``, which no other machine can reach, their Nacos clients report ``HOME_WIFI``, and their
connections come from the router's address, which is inside the shared network.
"""

import asyncio
import contextlib
import functools

import aiohttp
import pytest
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT, until

from fleet import HTTP, Fleet, Host
from sdks import Sdk
from sdks.frameworks import APPLICATION_LEVEL, INTERFACE_LEVEL, INTERFACE_SERVICE, Applications

pytestmark = pytest.mark.timeout(4 * LONG_TIMEOUT)

FLAGS = ("--shared-networks", "public=10.77.0.0/16")
OFFICE = "172.20.0.2"
HOME_VPN = "10.8.0.2"
HOME_WIFI = "192.168.1.23"

CALLS = 30
"""The number of consecutive calls that show where a caller sends its traffic."""


def configure(host: Host, *commands: str) -> None:
    host.run("ip", "-batch", "-", given="\n".join(commands) + "\n")


@pytest.fixture
def laptops(network):
    """Connect the office laptop and the home laptop to the shared network."""
    router = network.host("router")
    office, home = Host("office", OFFICE, ""), Host("home", HOME_VPN, "")
    # A Nacos client reports the address of the first interface, so create this one before the uplink.
    configure(
        home,
        "link add wifi type veth peer name air",
        f"address add {HOME_WIFI}/24 dev wifi",
        "link set air up",
        "link set wifi up",
    )
    for laptop, gateway in ((office, "172.20.0.1"), (home, "10.8.0.1")):
        configure(
            laptop,
            f"link add uplink type veth peer name to-{laptop.name} netns {router.path}",
            f"address add {laptop.address}/24 dev uplink",
            "link set lo up",
            "link set uplink up",
            f"route add default via {gateway}",
        )
        configure(router, f"address add {gateway}/24 dev to-{laptop.name}", f"link set to-{laptop.name} up")
    for name in ("rollbook-0", "shared", "callers"):
        configure(network.host(name), f"route replace default via {router.address}")
    router.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    router.run("nft", "-f", "-", given="""
        table ip vpn {
          set asleep { type ipv4_addr; }
          chain translation { type nat hook postrouting priority 100; iifname to-home masquerade; }
          chain firewall {
            type filter hook forward priority 0
            ip saddr @asleep drop
            ip daddr @asleep drop
            oifname to-home ct state new reject
          }
        }
    """)  # fmt: skip
    with contextlib.closing(office), contextlib.closing(home):
        yield office, home
        router.run("nft", "delete table ip vpn")
        configure(router, "link delete to-office", "link delete to-home")


class Spring:
    """A provider of ``orders`` with a Nacos 3 client, and a gateway with a Nacos 2 client."""

    services = ("orders",)

    @staticmethod
    def select_address(host: Host) -> dict[str, str]:
        """Replace the loopback address that the drivers register by default."""
        return {"spring.cloud.nacos.discovery.ip": host.address, "server.address": "0.0.0.0"}

    async def start_provider(self, applications: Applications, host: Host) -> Sdk:
        properties = self.select_address(host) | {"spring.cloud.nacos.discovery.service": "orders"}
        return await applications.start("spring4", host.name, properties=properties)

    async def start_callers(self, applications: Applications, host: Host) -> dict:
        properties = self.select_address(host) | {
            "spring.cloud.gateway.routes[0].uri": "lb://orders",
            "spring.cloud.gateway.routes[0].predicates[0]": "Path=/who",
            # The cache would hide a wrong list for up to 35 seconds.
            "spring.cloud.loadbalancer.cache.enabled": "false",
        }
        await applications.start("gateway", "gateway", port=8080, properties=properties)
        connector = aiohttp.TCPConnector(socket_factory=host.socket)
        http = await applications.enter_async_context(aiohttp.ClientSession(connector=connector))

        async def call() -> str:
            async with http.get("http://127.0.0.1:8080/who") as response:
                return await response.text() if response.ok else f"status {response.status}"

        return {"gateway": call}


class Dubbo:
    """A provider, and one consumer for each level of discovery. The consumers do not retry."""

    services = ("greeter", INTERFACE_SERVICE)

    async def start_provider(self, applications: Applications, host: Host) -> Sdk:
        # During its warm-up, a provider that was listed by mistake would receive too few calls to be noticed.
        properties = {"dubbo.protocol.host": host.address, "dubbo.provider.warmup": "0"}
        return await applications.provider(host.name, properties)

    async def start_callers(self, applications: Applications, _host: Host) -> dict:
        async def call(consumer: Sdk) -> str:
            counts = await consumer.do("call")
            (outcome,) = counts["responses"] | counts["failures"]
            return outcome

        by_application, by_interface = await asyncio.gather(
            applications.consumer(APPLICATION_LEVEL), applications.consumer(INTERFACE_LEVEL)
        )
        return {
            "application-level consumer": functools.partial(call, by_application),
            "interface-level consumer": functools.partial(call, by_interface),
        }


class SteadyCalls:
    """Makes continuous calls from one host, and records the responding host or the failure of each call."""

    def __init__(self, host: Host, callers: dict) -> None:
        self._host = host
        self._outcomes: dict[str, list[str]] = {name: [] for name in callers}
        self._tasks = [asyncio.create_task(self._keep_calling(*each)) for each in callers.items()]

    async def _keep_calling(self, name: str, call) -> None:
        while True:
            self._outcomes[name].append(await call())
            await asyncio.sleep(0.05)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def expect(self, provider: str, *, after: str = "", may_fail: bool = False) -> None:
        """Wait until every caller reaches only `provider`, and check all calls since the previous check.

        Args:
            provider: the host that must respond to ``CALLS`` new calls in a row.
            after: another host that can respond until then.
            may_fail: whether calls can fail until then.
        """
        checked = {name: len(outcomes) for name, outcomes in self._outcomes.items()}

        def has_settled() -> bool:
            assert not any(task.done() for task in self._tasks), self._tasks
            for name, outcomes in self._outcomes.items():
                unexpected = set(outcomes) - {provider, after}
                if may_fail:
                    unexpected &= {"shared", "office", "home"}
                assert not unexpected, f"the {name} on {self._host.name} should reach {provider}"
            recent = [outcomes[checked[name] :][-CALLS:] for name, outcomes in self._outcomes.items()]
            return all(outcomes == [provider] * CALLS for outcomes in recent)

        await until(has_settled, 2 * TIMEOUT)
        for outcomes in self._outcomes.values():
            outcomes.clear()


@pytest.fixture
async def registry(network, tmp_path):
    async with Fleet(network, tmp_path, *FLAGS, count=1) as fleet:
        await fleet.start()
        yield fleet[0]
        assert fleet[0].logged_errors() == []


@pytest.fixture
async def applications(registry, tmp_path):
    async with Applications(f"{registry.host.address}:{HTTP}", tmp_path) as applications:
        yield applications


@pytest.mark.parametrize("framework", [Spring(), Dubbo()], ids=["spring", "dubbo"])
async def test_each_laptop_receives_only_its_own_calls(network, laptops, registry, applications, framework):
    async def start_provider(host: Host) -> Sdk:
        with host.inside():
            return await framework.start_provider(applications, host)

    async def start_calls(host: Host) -> SteadyCalls:
        with host.inside():
            calls = SteadyCalls(host, await framework.start_callers(applications, host))
        applications.push_async_callback(calls.close)
        return calls

    async def list_addresses(service: str) -> set[str]:
        status, private = await registry.ask("GET", f"/services/{service}/private-instances")
        assert status == 200, private
        instances = await registry.list(service) + [each["instance"] for each in private["instances"]]
        return {instance["ip"] for instance in instances}

    async def wait_for_registrations(*hosts: Host) -> None:
        async def is_registered() -> bool:
            lists = [await list_addresses(service) for service in framework.services]
            return all(found == {host.address for host in hosts} for found in lists)

        await until(is_registered, LONG_TIMEOUT)

    office, home = laptops
    shared, router = network.host("shared"), network.host("router")
    await start_provider(shared)
    await wait_for_registrations(shared)
    shared_calls = await start_calls(network.host("callers"))
    await shared_calls.expect("shared")

    # The office laptop starts its provider first, so even its first call stays on the laptop.
    office_provider = await start_provider(office)
    await wait_for_registrations(shared, office)
    office_calls = await start_calls(office)
    await asyncio.gather(shared_calls.expect("shared"), office_calls.expect("office"))

    # The home laptop starts its callers first, so a push has to move them.
    home_calls = await start_calls(home)
    await home_calls.expect("shared")
    home_provider = await start_provider(home)
    await wait_for_registrations(shared, office, home)
    await home_calls.expect("home", after="shared")
    await asyncio.gather(shared_calls.expect("shared"), office_calls.expect("office"))

    # A sleeping laptop goes silent without closing its connections, until the registry gives up on it.
    router.run("nft", f"add element ip vpn asleep {{ {OFFICE}, {HOME_VPN} }}")
    await wait_for_registrations(shared)
    await shared_calls.expect("shared")

    # After waking, a caller can reconnect before its provider has registered again.
    router.run("nft", "flush set ip vpn asleep")
    await wait_for_registrations(shared, office, home)
    await asyncio.gather(
        office_calls.expect("office", after="shared"), home_calls.expect("home", after="shared")
    )

    # One provider shuts down and the other is killed. Either can fail a call from its own laptop.
    await home_provider.do("close")
    await home_calls.expect("shared", after="home", may_fail=True)
    await office_calls.expect("office")
    await office_provider.kill()
    await office_calls.expect("shared", after="office", may_fail=True)
    await asyncio.gather(shared_calls.expect("shared"), home_calls.expect("shared"))

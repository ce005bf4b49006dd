"""The address that a sidecar registers outside Kubernetes on a machine with several interfaces.

The machine is a network namespace, so the tests need root.
"""

import asyncio
import contextlib
import json
import os
import sys

import pytest
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT

from fleet import EmulatedNetwork, missing_prerequisites

pytestmark = pytest.mark.privileged

INTERFACES = """
link add office type veth peer name office-switch
address add 192.168.1.7/24 dev office
address add 192.168.1.8/24 dev office
address add fd00:5::7/64 dev office nodad
link set office up
link set office-switch up
link add vpn type veth peer name vpn-far
address add 10.8.0.3/24 dev vpn
link set vpn up
link set vpn-far up
link add unplugged type veth peer name unplugged-far
address add 172.16.0.9/24 dev unplugged
"""

CHOOSE_ADDRESS_SCRIPT = """
import asyncio, sys
from rollbook_sidecar.lifecycle.own_address import choose_local_address
try:
    print(asyncio.run(choose_local_address([sys.argv[1]], sys.argv[2:])))
except OSError as error:
    print("none:", error)
"""

HTTP_GET_SCRIPT = """
import sys, urllib.request
print(urllib.request.urlopen(sys.argv[1], timeout=5).read().decode())
"""


@pytest.fixture
def machine():
    if reason := missing_prerequisites():
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail(f"tests must not be skipped in CI: {reason}", pytrace=False)
        pytest.skip(reason)
    with EmulatedNetwork() as network:
        host = network.host("machine")
        host.run("ip", "-batch", "-", given=INTERFACES)
        yield host


@pytest.mark.parametrize(
    ("registry", "preferred", "chosen"),
    [
        # By default, the sidecar uses the source address of the route to the registry.
        ("10.8.0.1", [], "10.8.0.3"),
        ("192.168.1.1", [], "192.168.1.7"),
        ("[fd00:5::1]", [], "fd00:5::7"),
        # The first matching preferred network takes precedence over that route.
        ("10.8.0.1", ["192.168.1.0/24"], "192.168.1.7"),
        ("10.8.0.1", ["fd00:5::/64"], "fd00:5::7"),
        ("10.8.0.1", ["192.168.1.8/32"], "192.168.1.8"),
        ("10.8.0.1", ["172.17.0.0/16", "10.0.0.0/8", "192.168.0.0/16"], "10.8.0.3"),
        # If several addresses match, the route to the registry breaks the tie.
        ("10.8.0.1", ["0.0.0.0/0"], "10.8.0.3"),
        ("192.168.1.1", ["0.0.0.0/0"], "192.168.1.7"),
        # Link-local addresses and interfaces that are down are ignored.
        ("10.8.0.1", ["172.16.0.0/16"], "none: "),
        ("10.8.0.1", ["fe80::/10"], "none: "),
    ],
)
def test_the_sidecar_chooses_an_address_on_a_machine_with_several_interfaces(
    machine, registry, preferred, chosen
):
    found = machine.run(sys.executable, "-c", CHOOSE_ADDRESS_SCRIPT, registry, *preferred).strip()
    assert found == chosen or (chosen == "none: " and found.startswith(chosen))


async def test_sidecar_updates_its_registration_when_the_host_address_changes(machine, tmp_path):
    """Simulates a virtual machine whose application listens on all interfaces."""
    http, sessions, port = free_port(), free_port(), free_port()
    async with contextlib.AsyncExitStack() as stack:

        async def start(*command: str):
            process = await asyncio.create_subprocess_exec(
                *machine.command(*command), stdout=asyncio.subprocess.DEVNULL
            )
            stack.push_async_callback(process.wait)
            stack.callback(process.kill)

        def run(module: str, *flags: str):
            code = f"from {module} import main; main()"
            return start(sys.executable, "-c", code, *flags, "--log-level", "error")

        async def wait_for_addresses(*addresses: str):
            while True:
                with contextlib.suppress(AssertionError):
                    url = f"http://127.0.0.1:{http}/services/orders"
                    body = await asyncio.to_thread(machine.run, sys.executable, "-c", HTTP_GET_SCRIPT, url)
                    instances = json.loads(body)["instances"]
                    if [i["ip"] for i in instances if i["healthy"]] == [*addresses]:
                        return instances[0]
                await asyncio.sleep(0.1)

        await start(sys.executable, "-m", "http.server", str(port))
        await run(
            "rollbook_registry.app.cli",
            *("--data-dir", str(tmp_path), "--auth", "none", "--nacos-grpc", "false"),
            *("--http-port", str(http), "--session-port", str(sessions)),
        )
        await run(
            "rollbook_sidecar.cli",
            *("--registry", f"127.0.0.1:{sessions}", "--service", "orders", "--ports", str(port)),
            *("--preferred-networks", "192.168.1.0/24", "--instance-id", "{service}:{port}"),
            *("--reread-interval", "500ms"),
        )
        async with asyncio.timeout(TIMEOUT):
            instance = await wait_for_addresses("192.168.1.7")
            assert instance["instance_id"] == f"orders:{port}"
            # A DHCP lease expires and another address is assigned.
            machine.run("ip", "address", "del", "192.168.1.7/24", "dev", "office")
            machine.run("ip", "address", "replace", "192.168.1.20/24", "dev", "office")
            await wait_for_addresses("192.168.1.20")

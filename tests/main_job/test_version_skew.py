"""Mixes the current programs with those of the oldest revision that can be upgraded, as an upgrade does."""

import asyncio
import itertools
import json
import socket
import subprocess
import sys

import pytest
from tests.support import timeouts
from tests.support.kubernetes.chart_renderer import OLDEST_REVISION, ROOT
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import (
    apply,
    env_of,
    make_unscheduled_pod,
    read_requested_namespace,
)
from tests.support.kubernetes.rollbook_processes import Sidecar, pod_at, until
from tests.support.network.ports import free_port
from tests.support.platforms.markers import requires_proc
from tests.support.programs.doc_examples import read_namespace_steps
from tests.support.programs.processes import LoggedProcess, RegistryProcess
from tests.support.timeouts import NEVER, TIMEOUT

from rollbook import Client, Entry
from rollbook_common.kubernetes.pods import read_environment
from rollbook_common.nacos.namespace_aliases import parse_aliases, resolve_nacos_namespace

pytestmark = pytest.mark.slow

PACKAGES = ("sdk", "common", "registry", "sidecar", "operator")
STOCK = [Entry(service="stock", ip="127.0.0.1", port=port) for port in (1, 2)]

SDK_PROGRAM = """
import asyncio
from rollbook import Client, Entry

async def main():
    async with Client(sys.argv[1], http_port=int(sys.argv[2])) as client:
        stock = await client.subscribe("stock")
        async with client.register(Entry(service="stock", ip="127.0.0.1", port=2)):
            while len(stock.view.instances) < 2:
                await asyncio.sleep(0.02)
            print(sorted(instance.port for instance in stock.view.instances))
        await client.publish_config("app.yaml", "size: 1")
        async with client.config("app.yaml") as config:
            await client.publish_config("app.yaml", "size: 2")
            while config.value != {"size": 2}:
                await asyncio.sleep(0.02)
            print(config.value)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def prelude(tmp_path_factory):
    """Return the Python code that makes a program import the packages of the oldest revision."""
    archive = tmp_path_factory.mktemp("oldest") / "oldest.zip"
    command = ["git", "archive", f"--output={archive}", OLDEST_REVISION, *PACKAGES]
    done = subprocess.run(command, cwd=ROOT, check=False, timeout=TIMEOUT)
    assert done.returncode == 0, f"commit {OLDEST_REVISION} is missing; run `git fetch --unshallow`"
    paths = [f"{archive}/{name}" for name in PACKAGES]
    return f"import sys; sys.path[:0] = {paths}; import rollbook; assert 'oldest.zip' in rollbook.__file__\n"


@pytest.fixture
def oldest(prelude):
    """Return a function that makes a process run the oldest revision. Call it before the process starts."""

    def downgrade(process):
        python, option, program, *arguments = process._argv
        process._argv = (python, option, prelude + program, *arguments)
        return process

    return downgrade


def make_registry(directory, *flags):
    return RegistryProcess(directory, "--host=127.0.0.1", "--heartbeat-interval=1s", *flags)


def make_operator(launcher, registry):
    return LoggedProcess(
        *(sys.executable, "-c", "from rollbook_operator.cli import main; main()"),
        *(f"--registry={registry.address}", f"--registry-http-port={registry.http_port}"),
        *launcher._pod_flags,
    )


async def read_json(registry, path):
    status, body = await registry.get(path)
    assert status == 200, body
    return json.loads(body)


@pytest.mark.parametrize("older", ["sidecar", "registry"])
async def test_a_sidecar_registers_reports_failures_and_receives_changes(older, oldest, launcher, tmp_path):
    application_port, hooks_port, mounted = free_port(), free_port(), tmp_path / "configs/app.yaml"

    async def start_application():
        return await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", application_port)

    async def wait_for_orders(*health):
        await timeouts.until(lambda: tuple(each.healthy for each in orders.view.instances) == health)

    registry = make_registry(tmp_path)
    async with (
        oldest(registry) if older == "registry" else registry,
        Client(registry.address, http_port=registry.http_port) as client,
        client.register(STOCK[0]),
    ):
        orders = await client.subscribe("orders")
        await client.publish_config("app.yaml", "size: 1")
        sidecar = Sidecar(
            registry.address,
            launcher.http,
            SERVICE="orders",
            IP="127.0.0.1",
            PORTS=str(application_port),
            HOOKS_PORT=str(hooks_port),
            CHECK_INTERVAL="0.1",
            LINGER="0",
            REREAD_INTERVAL=str(NEVER),  # Only a push can then update a list.
            CONFIGS="app.yaml",
            CONFIGS_DIR=str(mounted.parent),
        )
        async with oldest(sidecar) if older == "sidecar" else sidecar:
            async with await start_application():
                await wait_for_orders(True)
            await wait_for_orders(False)
            path = f"/services/orders/instances/127.0.0.1:{application_port}/explain"
            await until(
                lambda: registry.get(path),
                lambda seen: b"nothing is listening" in seen[1],
                "the reason arrives",
            )

            async with await start_application():
                await wait_for_orders(True)

                await sidecar.lists("stock", {1: True})
                client.put(STOCK[1])
                await sidecar.lists("stock", {1: True, 2: True})

                await timeouts.until(lambda: mounted.exists() and mounted.read_text() == "size: 1")
                await client.publish_config("app.yaml", "size: 2")
                await timeouts.until(lambda: mounted.read_text() == "size: 2")

                async with launcher.http.get(f"http://127.0.0.1:{hooks_port}/drain/wait") as response:
                    assert (await response.json())["outcome"] == "acknowledged"
                assert [instance.healthy for instance in orders.view.instances] == [False]
        await wait_for_orders()
        assert sidecar.process.returncode == 0
        assert [entry for entry in sidecar.log if entry["level"] == "error"] == []
        assert registry.logged_errors() == []


@requires_proc
async def test_a_replica_of_the_oldest_revision_follows_a_port_that_reopens(oldest, launcher, tmp_path):
    port, session_ports, secret = free_port(), [free_port(), free_port()], tmp_path / "secret"
    secret.write_text("shared by both replicas")
    peers = ",".join(f"{n}=127.0.0.1:{each}" for n, each in enumerate(session_ports))
    flags = f"--peers={peers}", f"--peer-secret-file={secret}"
    current, older = (
        make_registry(tmp_path / str(n), *flags, f"--ordinal={n}", f"--session-port={each}")
        for n, each in enumerate(session_ports)
    )
    pod = Entry(service="orders", ip="127.0.0.1", port=port, owner="uid-1", ready=True, probed=True)
    variables = {"SERVICE": "orders", "IP": pod.ip, "PORTS": str(port), "OWNER": pod.owner, "LINGER": "0"}
    async with (
        current,
        oldest(older),
        Client(current.address, kind="operator") as operator,
        operator.register(pod),
        Sidecar(current.address, launcher.http, **variables),
        Client(older.address) as caller,
    ):
        orders = await caller.subscribe("orders")
        await timeouts.until(lambda: [each.healthy for each in orders.view.instances] == [False])
        with socket.socket(type=socket.SOCK_DGRAM) as application:
            application.bind((pod.ip, port))
            await timeouts.until(lambda: [each.healthy for each in orders.view.instances] == [True])
        assert current.logged_errors() == older.logged_errors() == []


async def test_the_oldest_sdk_registers_and_receives_changes(prelude, tmp_path):
    async with (
        make_registry(tmp_path) as registry,
        Client(registry.address) as client,
        client.register(STOCK[0]),
    ):
        command = [sys.executable, "-c", prelude + SDK_PROGRAM, registry.address, str(registry.http_port)]
        done = await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
    assert (done.returncode, done.stdout) == (0, "[1, 2]\n{'size': 2}\n"), done.stderr


def put_instance(custom, name, port):
    spec = {"service": "db", "ip": "127.0.0.1", "port": port, "check": {"type": "none"}}
    custom.put("externalinstances", name, spec)


async def wait_for_reason(custom, plural, name, reason):
    """Wait until the resource's ``Ready`` condition has this reason."""

    async def read_conditions():
        return custom.objects[plural][name].get("status", {}).get("conditions")

    await until(read_conditions, lambda seen: seen and seen[0]["reason"] == reason, f"{name} is {reason}")


async def read_instances(registry):
    """Return the persistent instances by port."""
    found = await read_json(registry, "/persistent-instances")
    return {each["entry"]["port"]: each for each in found["definitions"]}


async def wait_for_ports(registry, *ports):
    await until(lambda: read_instances(registry), lambda seen: seen.keys() == set(ports), f"ports {ports}")


async def test_the_oldest_operator_works_with_the_current_registry_until_it_is_replaced(
    oldest, launcher, tmp_path
):
    custom = launcher.kube.custom
    custom.install("externalinstances", "servicepolicies", "serviceregistrations")
    put_instance(custom, "kept", 1)
    put_instance(custom, "deleted", 2)
    custom.put("servicepolicies", "db", {"service": "db", "balancing": {"strategy": "random"}})
    ports = f"--http-port={free_port()}", f"--session-port={free_port()}"

    async with (
        oldest(make_registry(tmp_path, *ports)) as replaced,
        oldest(make_operator(launcher, replaced)) as operator,
    ):
        await wait_for_ports(replaced, 1, 2)
        await wait_for_reason(custom, "servicepolicies", "db", "Applied")
        settings = await read_json(replaced, "/settings")
        await replaced.end()

        async with make_registry(tmp_path, *ports) as registry, Client(registry.address) as client:
            custom.delete("externalinstances", "deleted")
            put_instance(custom, "added", 3)
            await wait_for_ports(registry, 1, 3)
            await wait_for_reason(custom, "externalinstances", "added", "Registered")

            orders = await client.subscribe("orders")
            launcher.kube.put(pod_at("orders-1", 4))
            await timeouts.until(lambda: [instance.port for instance in orders.view.instances] == [4])

            await operator.end()

            # The successor manages the records that the oldest operator has written.
            custom.delete("externalinstances", "added")
            successor = await launcher.in_process_operator(registry)
            await wait_for_ports(registry, 1)
            assert await read_json(registry, "/settings") == settings
            await successor.end()


async def test_the_current_operator_works_with_the_oldest_registry(oldest, launcher, tmp_path):
    custom = launcher.kube.custom
    custom.install("externalinstances", "servicepolicies", "serviceregistrations")
    put_instance(custom, "kept", 1)
    put_instance(custom, "deleted", 2)
    launcher.kube.put(pod_at("orders-1", 4))

    async with oldest(make_registry(tmp_path)) as registry, Client(registry.address) as client:
        orders = await client.subscribe("orders")
        operator = await launcher.in_process_operator(registry)
        await timeouts.until(lambda: [instance.port for instance in orders.view.instances] == [4])
        await wait_for_ports(registry, 1, 2)
        custom.delete("externalinstances", "deleted")
        await wait_for_ports(registry, 1)
        await operator.end()
        assert registry.logged_errors() == []


WEBHOOK_PROGRAM = """
import json, sys
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_operator.webhook.settings import WebhookSettings

for flags, pod in json.load(sys.stdin):
    flags = {name: tuple(value) if isinstance(value, list) else value for name, value in flags.items()}
    settings = WebhookSettings(sidecar_image="sidecar", sidecar_registry="rollbook", **flags)
    print(json.dumps(inject_sidecar(pod, settings.create_sidecar_settings(), "secret", "shop").patch))
"""
EARLIER_SETUPS = [
    # For each row of the changelog's table: the names in the jars, the replaced servers, and the annotations.
    ([""], [], [{}, {"rollbook.io/namespace": "test"}]),
    (["", "public", "dev"], [], [{}, {"rollbook.io/namespace": "test"}]),
    (["", "public", "dev"], ["nacos.infra"], [{}]),
    (["", "public", "dev"], ["nacos.infra"], [{"rollbook.io/namespace": "test"}]),
]


def test_the_values_in_the_changelog_keep_each_nacos_application_in_its_namespace(prelude):
    def admit(program, cases):
        requests = json.dumps([(flags, pod) for flags, pod, *_ in cases])
        command = [sys.executable, "-c", program]
        done = subprocess.run(command, input=requests, text=True, stdout=subprocess.PIPE, check=True)
        for (_, pod, framework, name), line in zip(cases, done.stdout.splitlines(), strict=True):
            admitted = apply(pod, json.loads(line))
            variables = read_environment(admitted["spec"]["containers"][0])
            yield read_requested_namespace(variables, framework, name) or "public", env_of(admitted)

    before, after = [], []
    for values, (names, servers, choices) in zip(read_namespace_steps(), EARLIER_SETUPS, strict=True):
        step = {
            "nacos_namespace_aliases": values.get("nacosNamespaceAliases", []),
            "keep_dubbo_addresses": values.get("keepDubboAddresses", False),
        }
        for rules, framework, name, chosen in itertools.product(
            (["*=./*"], ["shop=retail/*", "shop=dev/*", "shop=public/*"]),
            ("spring", "dubbo", "other"),
            names,
            choices,
        ):
            flags = {"kubernetes_namespaces": rules, "replaced_nacos_servers": servers}
            pod = make_unscheduled_pod(make_pod, annotations={"rollbook.io/nacos-client": framework} | chosen)
            # The changelog asks for an exception for a name that another kind of client uses.
            aliases = step["nacos_namespace_aliases"]
            exception = ["shop/dev=dev"] if framework == "other" and aliases else []
            before.append((flags, pod, framework, name))
            after.append(
                (flags | step | {"nacos_namespace_aliases": exception + aliases}, pod, framework, name)
            )

    earlier = [
        sidecar.get("ROLLBOOK_NACOS_NAMESPACE", name) if name == "public" else name
        for name, sidecar in admit(prelude + WEBHOOK_PROGRAM, before)
    ]
    assert set(earlier) == {"shop", "retail", "test", "dev", "public"}
    for case, expected, (name, sidecar) in zip(after, earlier, admit(WEBHOOK_PROGRAM, after), strict=True):
        aliases = parse_aliases(filter(None, sidecar.get("ROLLBOOK_NACOS_ALIASES", "").split(",")), "aliases")
        assert (
            resolve_nacos_namespace(name, sidecar["ROLLBOOK_HOME_NAMESPACE"], aliases).namespace == expected
        ), case

"""Follows every stage of the migration guide, with the commands and chart values taken from the page.

There is no Kubernetes cluster here, so an upgrade of the release restarts a bridge process with the flags
that the chart derives from the values.
"""

import asyncio
import contextlib
import itertools
import os
import re
import shlex
from pathlib import Path

import pytest
import yaml
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.bridged_registries import COMMAND, Sides, run_to_completion
from tests.support.nacos.driver import NacosDriver
from tests.support.nacos.fake_server import FakeNacos
from tests.support.nacos.http_client import Nacos
from tests.support.nacos.migration_cli import Cli
from tests.support.nacos.real_server import run_nacos
from tests.support.network.ports import free_port
from tests.support.programs.doc_examples import ROOT, blocks, commands

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.nacos.messages import GrpcInstance

PAGE = "docs/guides/migrate-from-nacos.md"
ORDERS, WEB, DB = (ServiceKey("public", "DEFAULT_GROUP", name) for name in ("orders", "web", "db"))
SETTINGS = ConfigKey("public", "DEFAULT_GROUP", "orders.yaml")
MAPPING = ConfigKey("public", "mapping", "com.example.Orders")


class Guide:
    """The page's stages, with its host names replaced by the addresses of the test's servers."""

    def __init__(self, sides, remote, stack):
        self.sides, self._remote, self._stack = sides, remote, stack
        self._values = yaml.safe_load((ROOT / "charts/rollbook/values.yaml").read_text())["bridge"]
        self._lines = (ROOT / PAGE).read_text().splitlines()
        self.headings = [n for n, line in enumerate(self._lines) if re.match(r"## (\d+\.|After)", line)]

    def text(self, stage):
        return " ".join(self._lines[self.headings[stage - 1] : self.headings[stage]])

    def blocks(self, stage, language):
        lines = range(self.headings[stage - 1], self.headings[stage])
        return [b for b in blocks(PAGE) if b.language == language and int(b.where.split(":")[1]) in lines]

    def command(self, stage, start):
        (found,) = [c for b in self.blocks(stage, "console") for c in commands(b) if start in c.text]
        return found

    async def run(self, text):
        """Run a command, and return its exit status and its output."""
        text, _, target = text.replace("\\\n", " ").rpartition("-- ")[2].partition(" > ")
        text = text.replace("nacos.example:8848", self._remote)
        if os.environ.get("NACOS_HOME"):  # that server has no users
            text = re.sub(r"--remote-credentials-file \S+", "", text)
        program, *words = shlex.split(text.replace("--registry localhost", " ".join(self.sides.flags[:2])))
        if program == "rollbook":
            result = await Cli(self.sides.local).run(*words)
            status, output, errors = result.exit_code, result.stdout, result.stderr
        else:
            status, output, errors = await run_to_completion(*COMMAND, *words)
        if target:
            await asyncio.to_thread(Path(target).write_text, output)
        return status, output if status == 0 else output + errors

    async def upgrade(self, values):
        """Apply new values, as ``helm upgrade`` does."""
        self._values |= values["bridge"]
        bridge = self._values
        flags = [
            *self.sides.flags[:2],
            f"--name={bridge['name']}",
            f"--remote={','.join(bridge['remote']['addresses']).replace('nacos.example:8848', self._remote)}",
            f"--remote-name={bridge['remote']['name']}",
            f"--namespaces={','.join(bridge['namespaces'])}",
            f"--direction={bridge['direction']}",
            *(f"--configs={name}={direction}" for name, direction in bridge["configs"].items()),
        ]
        await self._stack.aclose()
        if bridge["enabled"]:
            self.bridge = await self._stack.enter_async_context(
                self.sides.bridge_type(*flags, "--poll-interval=0.2")
            )
            await self.bridge.wait_ready()

    async def apply_values(self, stage):
        (block,) = self.blocks(stage, "yaml")
        await self.upgrade(yaml.safe_load(block.text))


@pytest.fixture(
    params=["real"] if os.environ.get("NACOS_HOME") else [pytest.param(2, marks=pytest.mark.thorough), 3]
)
async def unused_nacos(request, tmp_path_factory):
    """The address of a server that no other test uses, because the final check covers all of it."""
    if home := os.environ.get("NACOS_HOME"):
        with run_nacos(home, tmp_path_factory.mktemp("nacos")) as address:
            yield address
    else:
        async with FakeNacos(request.param) as fake:
            fake.admin_api_needs_login = False
            yield fake.address


async def wait_for(look, expected):
    await until(look, lambda seen: seen == expected, f"the value is {expected!r}")


@pytest.mark.slow
async def test_following_the_guide_ends_with_a_nacos_that_can_be_switched_off(
    make_sides, unused_nacos, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    for name in ("nacos-login", "nacos-admin"):
        (tmp_path / name).write_text("nacos:secret\n")
    db_port = free_port()
    async with (
        make_sides(with_remote=False) as sides,  # stage 1
        contextlib.AsyncExitStack() as bridges,
        await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", db_port),
    ):
        guide, rollbook = Guide(sides, unused_nacos, bridges), Nacos(sides.local)
        assert len(guide.headings) == 9, "this test must follow every stage"

        async def in_rollbook(service):
            hosts = (await rollbook.ok("GET", "/ns/instance/list", serviceName=service.name))["hosts"]
            return [(host["port"], host["metadata"].get("sourceClusterId")) for host in hosts]

        async def read(key):
            return (await rollbook.ask("GET", "/cs/configs", dataId=key.data_id, group=key.group)).body

        async def publish(key, content):
            form = {"dataId": key.data_id, "group": key.group, "content": content}
            return (await rollbook.ask("POST", "/cs/configs", form=form)).status

        async with (
            NacosDriver(unused_nacos) as nacos,
            NacosDriver(sides.local.url.partition("//")[2]) as moved,
        ):

            async def in_nacos(service):
                return [instance.port for instance in await nacos.instances(service)]

            orders, listener = await nacos.connect(), await nacos.connect("config")
            await orders.register(ORDERS, [GrpcInstance(ip="127.0.0.2", port=8080)])
            await orders.subscribe(WEB)
            await nacos.create_service(DB, 0.5)
            await nacos.register_persistent(DB, "127.0.0.1", db_port)
            await nacos.publish(SETTINGS, "version: 1")
            await nacos.publish(MAPPING, "orders")
            await listener.listen(SETTINGS)
            await moved.register(WEB, [GrpcInstance(ip="127.0.0.3", port=80)])
            await publish(MAPPING, "web")
            await wait_for(lambda: in_nacos(DB), [db_port])

            status, output = await guide.run(guide.command(2, "rollbook-bridge").text)
            assert status == 0, output
            assert "orders.yaml" in output
            assert await in_rollbook(ORDERS) == []

            await guide.apply_values(3)
            await wait_for(lambda: in_rollbook(ORDERS), [(8080, "nacos")])
            await wait_for(lambda: read(MAPPING), "web,orders")
            assert (await in_nacos(WEB), await nacos.content(MAPPING)) == ([], "orders")

            await guide.apply_values(4)
            await wait_for(lambda: in_nacos(WEB), [80])
            await wait_for(lambda: read(SETTINGS), "version: 1")
            await wait_for(lambda: nacos.content(MAPPING), "orders,web")
            assert await publish(SETTINGS, "version: 2") != 200

            check = guide.command(8, "migration status")
            status, output = await guide.run(check.text)
            assert status == 1, output
            assert {"instances", "subscribers", "listeners", "missing", "127.0.0.2:8080"} <= {*output.split()}

            await orders.close()  # stage 5
            await listener.close()
            await moved.register(ORDERS, [GrpcInstance(ip="127.0.0.4", port=8081)])
            await wait_for(lambda: in_rollbook(ORDERS), [(8081, None)])
            await wait_for(lambda: in_nacos(ORDERS), [8081])

            await wait_for(lambda: in_rollbook(DB), [(db_port, "nacos")])
            await guide.run(guide.command(6, "--manifests").text)
            status, output = await guide.run(re.search(r"`(rollbook apply .*?)`", guide.text(6))[1])
            assert status == 0, output
            await wait_for(lambda: in_rollbook(DB), [(db_port, None)])

            cache = DB._replace(name="cache")
            await nacos.register_persistent(cache, "127.0.0.1", db_port)
            await wait_for(lambda: in_rollbook(cache), [(db_port, "nacos")])
            for path in re.findall(r"`POST /nacos/v1(\S+)`", guide.text(6)):
                await rollbook.ok(
                    "POST", path, form={"serviceName": "cache", "ip": "127.0.0.1", "port": db_port}
                )
            await wait_for(lambda: in_rollbook(cache), [(db_port, None)])

            await guide.apply_values(7)
            await wait_for(lambda: publish(SETTINGS, "version: 2"), 200)
            await wait_for(lambda: nacos.content(SETTINGS), "version: 2")

            # The bridge's copies, subscriptions and listeners are now all that is left in Nacos.
            await nacos.application.close()
            status, output = await until(
                lambda: guide.run(check.text), lambda seen: seen[0] == 0, "exit status 0"
            )
            assert output.replace(f", {nacos.namespace}", "").startswith(check.output.partition("\n...")[0])

            await guide.upgrade({"bridge": {"enabled": False}})
            status, output = await guide.run(guide.command(8, "config detach").text)
            assert status == 0, output
            assert (await guide.run(check.text))[0] == 0
            assert (await in_rollbook(ORDERS), await in_rollbook(DB)) == ([(8081, None)], [(db_port, None)])
            assert await publish(SETTINGS, "version: 3") == 200


@pytest.mark.thorough
async def test_instances_in_every_state_migrate_without_skipped_items(unused_nacos, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nacos-admin").write_text("nacos:secret\n")
    states = [
        {"enabled": enabled, "healthy": healthy, "weight": weight}
        for enabled, healthy, weight in itertools.product((True, False), (True, False), (0, 2.5))
    ]
    async with (
        Sides(tmp_path, with_remote=False) as sides,
        contextlib.AsyncExitStack() as bridges,
        NacosDriver(unused_nacos) as nacos,
        NacosDriver(sides.local.url.partition("//")[2]) as moved,
        contextlib.AsyncExitStack() as servers,
    ):
        guide, application = Guide(sides, unused_nacos, bridges), await nacos.connect()
        ephemeral = [GrpcInstance(ip="127.0.0.2", port=n + 1, **state) for n, state in enumerate(states)]
        await application.register(ORDERS, ephemeral)
        # Each state also has its own service, where no other instance reveals that it is persistent.
        for number, state in enumerate(states):
            port = free_port()
            if state["healthy"]:
                server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port)
                await servers.enter_async_context(server)
            for service in (DB, DB._replace(name=f"db-{number}")):
                await nacos.register_persistent(service, "127.0.0.1", port, clusterName="zone-a", **state)

        await guide.apply_values(3)
        await guide.apply_values(4)
        await application.close()
        await moved.register(ORDERS, ephemeral)
        await guide.run(guide.command(6, "--manifests").text)
        assert (tmp_path / "missing.yaml").read_text().count("kind: ExternalInstance") == 2 * len(states)
        status, output = await guide.run("rollbook apply -f missing.yaml")
        assert status == 0, output

        async def count_healthy():
            query = {"serviceName": DB.name, "clusterName": "zone-a", "pageNo": 1, "pageSize": 100}
            found = await Nacos(sides.local).ok("GET", "/ns/catalog/instances", **query)
            return sum(
                each["healthy"] and "sourceClusterId" not in each["metadata"] for each in found["list"]
            )

        # A bridge is ready only after it has tried to copy everything.
        await wait_for(count_healthy, len(states) // 2)
        await guide.apply_values(7)
        assert (await guide.bridge.status())["skipped"] == []
        await nacos.application.close()
        check = guide.command(8, "migration status").text
        await until(lambda: guide.run(check), lambda seen: seen[0] == 0, "exit status 0")
        assert (await guide.bridge.status())["skipped"] == []

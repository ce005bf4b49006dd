"""A real registry with clients that react to the new content of a rollout."""

import asyncio
import contextlib
import json
import shlex
from urllib.parse import urlencode

import aiohttp
import msgspec
import structlog.testing
from click.testing import CliRunner
from tests.support.registry.catalog import an_entry
from tests.support.registry.servers import RawSessionClient
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.model.configs import compute_md5
from rollbook_cli.commands import main
from rollbook_cli.configs import rollout_release
from rollbook_common.rollouts import driver, judge

APP = "/configs/app.yaml"
OLD, NEW = "pool: 1", "pool: 2"
OLD_MD5, NEW_MD5 = compute_md5(OLD.encode()), compute_md5(NEW.encode())
SHORT_TIMEOUT = "--timeout 1s"


class Pod:
    """A session that acts like a sidecar, and calls ``react`` before it acknowledges the new content.

    It connects from ``source``. Unless ``announces`` is given, it describes itself no more than an older
    sidecar does.
    """

    def __init__(self, fleet, name, ip, react, state, *, source=None, announces=None, registers=True):
        self.source, self.announces, self.registers = source or ip, announces, registers
        self.fleet, self.name, self.ip, self.react, self.state = fleet, name, ip, react, state
        self.entry = an_entry(ip=ip, owner=name, instance_id=name)
        self.seen, self.is_stuck = [], False

    async def connect(self, tag=""):
        described = None if self.announces is None else {"pod": self.name} | self.announces
        self.session = await self.fleet.open_session(self.source, described)
        if self.registers:
            self.term = (await self.session.attach(f"lease-{self.name}")).term
            await self.session.register(self.entry)
        subscription = protocol.SubscribeConfig(id=2, data_id="app.yaml", tag=tag)
        await self._apply(await self.session.ask(subscription, protocol.Config), tag)
        self.fleet.tasks.append(asyncio.create_task(self._listen(self.session, tag)))
        self.fleet.tasks.append(asyncio.create_task(self._ping(self.session)))

    async def _ping(self, session):
        while not session.ws.closed:
            await session.say(protocol.Ping())
            # A rollout step ends only after the registry has received a message from every pod. Large
            # fleets ping less often to save CPU time.
            await asyncio.sleep(0.1 if len(self.fleet.pods) < 10 else 0.25)

    async def _listen(self, session, tag):
        async for message in session.ws:
            if isinstance(frame := session.codec.decode_registry_frame(message.data), protocol.Config):
                await self._apply(frame, tag)

    async def _apply(self, config, tag):
        session = self.session
        if self.seen[-1:] != [config.md5]:  # The registry also pushes changes to the attributes.
            self.seen.append(config.md5)
        if config.md5 == NEW_MD5 and (react := self.react):
            self.react = None
            await react(self)
        if not session.ws.closed and not self.is_stuck:
            status = protocol.ConfigDelivery(
                data_id="app.yaml", tag=tag, md5=config.md5, state=self.state, reason="no luck"
            )
            await session.say(
                protocol.ConfigStatus(id=3, configs=[status], owner=self.name),
                protocol.AckConfig(data_id="app.yaml", tag=tag, md5=config.md5),
            )

    async def crash(self):
        await self.session.say(protocol.Beat(term=self.term, down=[self.entry.ref]))

    async def flap(self):
        await self.crash()
        await self.session.say(protocol.Beat(term=self.term))

    async def flap_readiness(self):
        for ready in (True, False, True):
            await self.fleet.operator.register(msgspec.structs.replace(self.entry, ready=ready))

    async def report(self, **health):
        """Report the pod's state, as the operator does."""
        status = protocol.PodStatus(
            id=6, pods=[protocol.PodHealth(uid=self.name, **{"ready": True} | health)]
        )
        await self.fleet.operator.say(status)
        await self.fleet.operator.ask(protocol.Ping(), protocol.Pong)

    async def fail_to_write(self):
        self.state = "write_failed"

    async def fail_to_reload(self):
        self.state = "reload_failed"

    async def hang(self):
        self.is_stuck = True

    async def deregister(self):
        await self.session.say(protocol.Deregister(id=4, entries=[self.entry.ref]))

    async def disconnect(self):
        await self.session.ws.close()

    async def reconnect(self):
        await self.disconnect()
        await self.connect()

    async def exit_for_good(self):
        await self.disconnect()
        await self.fleet.operator.ask(protocol.Fence(id=5, pods=[protocol.GonePod(uid=self.name)]))

    async def terminate(self):
        await self.crash()  # A drain begins by marking the instance unhealthy.
        await until(lambda: not self.fleet.registry.catalog.groups.get(self.name).listed[0].instance.healthy)
        await self.fleet.operator.ask(protocol.Close(id=5, uids=[self.name]))
        await self.disconnect()


class Fleet:
    def __init__(self, registry, http):
        self.registry, self.http, self.pods, self.tasks = registry, http, [], []

    async def open_session(self, ip, described=None):
        url, kind = f"http://{self.registry.address}/session", protocol.MSGPACK_SUBPROTOCOL
        headers = {"X-Forwarded-For": ip} | (
            {protocol.CLIENT_HEADER: urlencode(described)} if described else {}
        )
        ws = await self.http.ws_connect(url, protocols=[kind], headers=headers)
        return RawSessionClient(ws, protocol.FrameCodec(kind))

    async def add(self, count=1, *, react=None, ip=None, state="delivered", tag="", **options):
        for _ in range(count):
            number = len(self.pods)
            pod = Pod(self, f"pod-{number}", ip or f"127.0.1.{number + 1}", react, state, **options)
            self.pods.append(pod)
            await pod.connect(tag)
            await self.wait_for_client(pod.name if pod.registers else f"pod:{pod.name}", state=state)
        return pod

    async def wait_for_client(self, name, **fields):
        async with asyncio.timeout(TIMEOUT):
            while True:
                clients = (await self.registry.request("GET", f"{APP}/clients"))[1]["clients"]
                if any(
                    name in {c["name"], c["ip"], c["id"]} and fields.items() <= c.items() for c in clients
                ):
                    return
                await asyncio.sleep(0.01)

    async def write(self, method, path, content=None):
        status, body, _ = await self.registry.request(method, APP + path, data=content and content.encode())
        assert status < 300, body
        return body

    async def read_state(self):
        """Return the regular content, and the content and targets of the beta release."""
        releases = (await self.registry.request("GET", f"{APP}/gray"))[1]["gray"]
        beta = [
            (await self.registry.text(f"{APP}/gray/beta"), r["ips"] + r["clients"])
            for r in releases
            if not r["tag"]
        ]
        return await self.registry.text(f"{APP}/gray/formal"), *beta

    def list_reached(self):
        return [pod.name for pod in self.pods if NEW_MD5 in pod.seen]

    async def run_cli(self, command, content=None):
        arguments = ["--at", self.registry.url, *shlex.split(command)]
        return await asyncio.to_thread(CliRunner().invoke, main, arguments, content)

    async def invoke(self, options, content=NEW):
        return await self.run_cli(f"config rollout app.yaml --pause 200ms {options}", content)

    async def roll_out(self, options="", content=NEW, *, fails=None):
        run = await self.invoke(f"-o json {options}", content)
        assert run.exit_code == (0 if fails is None else 1), (run.output, run.exception)
        result = json.loads(run.stdout)
        if fails is not None:
            assert result["status"] == "failed"
            assert fails in result["failure"]["reason"]
        return result | {"progress": run.stderr}


@contextlib.asynccontextmanager
async def running_fleet(start, monkeypatch):
    monkeypatch.setattr(rollout_release, "RETRY_INTERVAL", 0.05)
    monkeypatch.setattr(driver, "POLL_INTERVAL", 0.05)
    monkeypatch.setattr(judge, "RECONNECT_TIME", 0)
    monkeypatch.setattr(judge, "PATIENCE", 2)
    monkeypatch.setattr(judge, "TERMINATION_GRACE", 0.3)
    with structlog.testing.capture_logs():
        registry = await start(
            trusted_proxies=("127.0.0.1",),
            nacos_grpc=True,
            grpc_port=0,
            unhealthy_after=100,
            remove_after=200,
        )
        async with aiohttp.ClientSession() as http:
            fleet = Fleet(registry, http)
            fleet.operator = await registry.open_raw_session()
            await fleet.operator.attach("operator", kind="operator")
            await fleet.write("PUT", "", OLD)
            yield fleet
            for task in fleet.tasks:
                task.cancel()
            await asyncio.gather(*fleet.tasks, return_exceptions=True)


def count_clients(result):
    return [step["clients"] for step in result["steps"]]

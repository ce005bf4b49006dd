"""Clients that publish, read, watch, log in, and revoke credentials, and record the results in a history."""

import asyncio
import base64
import contextlib
import itertools
import json
import random
import time
from collections.abc import AsyncIterator
from typing import NamedTuple

import aiohttp
from tests.support.timeouts import TIMEOUT

from fleet import Fleet, until
from guarantees.history import VALID, History, Operation
from rollbook import Client, events
from rollbook.model.configs import compute_md5

ADMINISTRATOR, PASSWORD = "nacos", "a-long-password"

CONTENDED = ("first.txt", "second.txt")
"""The configurations that all clients write concurrently."""

MARKER = "marker.txt"
"""A configuration that only the faults publish, so that they know which content a replica has missed."""

REVOCATIONS = {
    "deleted-user": ("DELETE", "/users/{}", None),
    "deleted-role": ("DELETE", "/roles/{}", None),
    "changed-password": ("PUT", "/users/{}", {"password": "another-password"}),
    "ended-session": ("DELETE", "/users/{}/sessions", None),
}


class Credential(NamedTuple):
    """A user with a role of the same name and a token, and the way in which the access will be revoked."""

    name: str
    token: str
    revocation: str


class Watcher(NamedTuple):
    """The replicas that an SDK client has connected to, and the markers that it has delivered, in order."""

    replicas: list[int]
    markers: list[str]


class _KeepOrder(random.Random):
    """Makes the SDK try its addresses in the given order."""

    def shuffle(self, x) -> None:
        pass


class Clients:
    """Sends each request to a chosen replica, even if that replica is not ready."""

    def __init__(self, fleet: Fleet) -> None:
        self.history = History()
        self._fleet = fleet
        self._numbers = itertools.count(1)
        self._credentials: list[Credential] = []
        self._last_seen: dict[str, str] = {}
        self._token = ""
        self._stopping = False

    @contextlib.asynccontextmanager
    async def running(self, seed: int) -> AsyncIterator[None]:
        """Keep every replica under load for the duration of the block."""
        connector = aiohttp.TCPConnector(force_close=True)
        timeout = aiohttp.ClientTimeout(total=TIMEOUT)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as self._http:
            # By default, aiohttp retries a PUT after a connection error, which could apply it twice.
            self._http._retry_connection = False
            self._token = await until(lambda: self._fetch_token(ADMINISTRATOR))
            for key in (*CONTENDED, MARKER):
                await self.publish(0, key)
            async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
                for replica in range(3):
                    await self.wait_until_recovered(replica)
                for replica in range(3):
                    await stack.enter_async_context(self.watch(replica, (replica + 1) % 3, (replica + 2) % 3))
                    for work in (self._write_or_read, self._write_or_read, self._probe):
                        rng = random.Random(f"{seed}-{next(self._numbers)}")
                        group.create_task(self._repeat(work, replica, rng))
                yield
                # Let pending requests finish, because every write must be in the history.
                self._stopping = True

    async def _repeat(self, work, replica: int, rng: random.Random) -> None:
        while not self._stopping:
            op = await work(replica, rng)
            await asyncio.sleep(rng.random() * (0.1 if op.outcome in {"ok", "mismatch"} else 0.5))

    async def _write_or_read(self, replica: int, rng: random.Random) -> Operation:
        key, kind = rng.choice(CONTENDED), rng.choice(["read", "read", "write", "swap"])
        if kind == "read":
            return await self.read(replica, key)
        return await self.write(replica, key, expected=self._last_seen[key] if kind == "swap" else "")

    async def _probe(self, replica: int, rng: random.Random) -> Operation:
        if self._credentials:
            await self.use_token(replica, rng.choice(self._credentials))
        await self.read(replica, MARKER)
        return await self.ready(replica)

    # --- configurations ---

    async def write(self, replica: int, key: str, *, expected: str = "") -> Operation:
        """Publish a unique value, with a compare-and-swap if ``expected`` is given."""
        value = f"v{next(self._numbers)}"
        op = self._begin("swap" if expected else "write", replica, key=key, value=value, expected=expected)
        headers = {"If-Match": f'"{compute_md5(expected.encode())}"'} if expected else {}
        await self._record(op, "PUT", f"/configs/{key}", data=value, headers=headers, also={409, 412})
        if op.status == 412:
            op.outcome = "mismatch"
        elif op.status == 409:
            op.outcome = "failed"
        elif op.outcome == "ok":
            self._last_seen[key] = value
        return op

    async def publish(self, replica: int, key: str = MARKER) -> Operation:
        """Publish new values until the replica acknowledges one."""

        async def acknowledged() -> Operation | None:
            op = await self.write(replica, key)
            return op if op.outcome == "ok" else None

        return await until(acknowledged)

    async def read(self, replica: int, key: str) -> Operation:
        op = self._begin("read", replica, key=key)
        text = await self._record(op, "GET", f"/configs/{key}", also={404})
        if op.status == 200:
            op.value = self._last_seen[key] = text
        return op

    async def ready(self, replica: int) -> Operation:
        op = self._begin("ready", replica)
        await self._record(op, "GET", "/readyz")
        return op

    async def wait_until_recovered(self, replica: int) -> None:
        """Wait until a replica is ready and has proved that it can reach etcd."""
        await self._fleet[replica].ready()
        await self.publish(replica, CONTENDED[0])

    @contextlib.asynccontextmanager
    async def watch(self, *replicas: int) -> AsyncIterator[Watcher]:
        """Watch all configurations with an SDK client that starts on the first of the given replicas."""
        name = f"watcher {next(self._numbers)}"
        values = {
            key: self.history.deliveries.setdefault(f"{name} of {key}", []) for key in (*CONTENDED, MARKER)
        }
        watcher = Watcher([], values[MARKER])

        def record(event: events.Event) -> None:
            if isinstance(event, events.Connected):
                watcher.replicas.extend(r.ordinal for r in self._fleet if r.address in event.url)
            elif isinstance(event, events.ConfigChanged):
                delivered = values[event.config.key.data_id]
                if delivered[-1:] != [event.new.text]:
                    delivered.append(event.new.text)

        addresses = [self._fleet.sessions[replica] for replica in replicas]
        token = f"{ADMINISTRATOR}:{PASSWORD}"
        # A replica rejects sessions for a few seconds after it has redirected them, even if it is ready.
        async with asyncio.timeout(TIMEOUT), Client(addresses[0], token=lambda: token) as probe:
            await probe.wait_connected()
        client = Client(*addresses, token=lambda: token, rng=_KeepOrder())
        client.listen(record)
        async with client, contextlib.AsyncExitStack() as stack:
            for key in values:
                await stack.enter_async_context(client.config(key))
            assert watcher.replicas == [replicas[0]]
            yield watcher

    # --- credentials ---

    async def grant(self, revocation: str) -> Credential:
        """Create a user who can read configurations, and keep using the user's token on every replica."""
        name = f"{revocation}-{next(self._numbers)}"
        op = self._begin("grant", 0, key=name, value=VALID)
        await self._administer(op, "PUT", f"/users/{name}", {"password": PASSWORD})
        await self._administer(op, "PUT", f"/roles/{name}", {"users": [name], "grants": [{"access": "read"}]})
        self.history.operations.append(op)
        credential = Credential(name, await until(lambda: self._fetch_token(name)), revocation)
        for replica in range(3):

            async def accepted(replica=replica) -> bool:
                return (await self.use_token(replica, credential)).value == VALID

            await until(accepted)
        self._credentials.append(credential)
        return credential

    async def revoke(self, replica: int, credential: Credential) -> None:
        method, path, body = REVOCATIONS[credential.revocation]
        op = self._begin("revoke", replica, key=credential.name)
        await self._administer(op, method, path.format(credential.name), body)
        self.history.operations.append(op)

    async def use_token(self, replica: int, credential: Credential) -> Operation:
        return await self._authenticate("token", replica, credential.name, f"Bearer {credential.token}")

    async def log_in(self, replica: int, credential: Credential) -> Operation:
        """Use the original password. This is too slow for the constant load, because it computes a hash."""
        assert credential.revocation != "ended-session", "ending a session does not revoke the password"
        basic = base64.b64encode(f"{credential.name}:{PASSWORD}".encode()).decode()
        return await self._authenticate("login", replica, credential.name, f"Basic {basic}")

    async def _authenticate(self, kind: str, replica: int, name: str, authorization: str) -> Operation:
        op = self._begin(kind, replica, key=name)
        headers = {"Authorization": authorization}
        await self._record(op, "GET", f"/configs/{MARKER}", headers=headers, also={401, 403})
        op.value = VALID if op.status == 200 else ""
        return op

    async def _fetch_token(self, name: str) -> str:
        url = f"{self._fleet.urls[0]}/nacos/v1/auth/login"
        async with self._http.post(url, data={"username": name, "password": PASSWORD}) as response:
            return (await response.json())["accessToken"] if response.status == 200 else ""

    async def _administer(self, op: Operation, method: str, path: str, body: dict | None) -> None:
        """Repeat a request until it succeeds. A 404 means that an earlier attempt deleted the record."""
        attempts = itertools.count()

        async def done() -> bool:
            await self._send(op, method, path, json=body, also={404} if next(attempts) else ())
            return op.outcome == "ok"

        await until(done)

    # --- requests ---

    def _begin(self, kind: str, replica: int, **fields: str) -> Operation:
        return Operation(kind=kind, replica=replica, called=time.monotonic(), **fields)

    async def _record(self, op: Operation, method: str, path: str, **options) -> str:
        text = await self._send(op, method, path, **options)
        self.history.operations.append(op)
        return text

    async def _send(self, op: Operation, method: str, path: str, *, headers=None, also=(), **body) -> str:
        """Send a request, set the operation's result, and return the response body.

        Args:
            also: the error statuses that are definite answers.
        """
        url = self._fleet.urls[op.replica] + path
        headers = {"Authorization": f"Bearer {self._token}"} | (headers or {})
        text = ""
        try:
            async with self._http.request(method, url, headers=headers, **body) as response:
                text = await response.text()
        except aiohttp.ClientConnectorError:
            op.outcome = "failed"
        except aiohttp.ClientError, TimeoutError:
            op.outcome = "unknown"
        else:
            op.status, op.outcome = response.status, "ok"
            if op.status == 503:
                op.detail = text if op.kind == "ready" else json.loads(text)["detail"]
                op.outcome = "unknown" if "not acknowledged" in op.detail else "failed"
            else:
                assert op.status < 300 or op.status in also, f"{method} {url}: {op.status} {text}"
        op.returned = time.monotonic()
        return text

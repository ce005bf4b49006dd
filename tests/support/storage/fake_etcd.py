"""A fake of the etcd JSON gateway with fault injection.

It supports revisions, transactions, historical range reads, watches, compaction, and authentication.
"""

import asyncio
import base64
import contextlib
from typing import NamedTuple

from aiohttp import web
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT


class KeyRevision(NamedTuple):
    revision: int
    key: bytes
    value: bytes | None


def text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def data(encoded: str) -> bytes:
    return base64.b64decode(encoded or "")


class ScriptedEtcd:
    """A revision history that one or more fake members serve.

    Attributes:
        faults: A queue of faults for the next requests to each path. ``"cut"`` closes the connection before
            the request is processed, and ``"lose"`` closes it afterward. ``"hang"`` never responds, and a
            ``(status, code, message)`` tuple returns that error.
        asked: The member name and path of each request.
    """

    def __init__(self) -> None:
        self.cluster = "77"
        self.revision = 1
        self.compacted = 0
        self.history: list[KeyRevision] = []
        self.faults: dict[str, list] = {}
        self.asked: list[tuple[str, str]] = []
        self.watches: list[Watch] = []
        self.watches_stalled = False
        """Whether watches stay open without events."""
        self.password = ""
        self.tokens: set[str] = set()
        self._changed = asyncio.Event()
        self._released = asyncio.Event()
        self._watched = asyncio.Event()

    # --- history ---

    def at(self, revision: int = 0) -> dict[bytes, KeyRevision]:
        found = {}
        for one in self.history:
            if not revision or one.revision <= revision:
                if one.value is None:
                    found.pop(one.key, None)
                else:
                    found[one.key] = one
        return found

    def commit(self, changes: dict[bytes, bytes | None]) -> int:
        """Commit changes directly, as if another replica had written them."""
        there = self.at()
        changes = {key: value for key, value in changes.items() if value is not None or key in there}
        if changes:
            self.revision += 1
            self.history += [KeyRevision(self.revision, key, value) for key, value in changes.items()]
            self.wake_watches()
        return self.revision

    def wake_watches(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def compact(self) -> None:
        self.compacted = self.revision

    def release(self) -> None:
        """Unblock all hanging requests."""
        self._released.set()

    def cut_watches(self) -> None:
        for watch in list(self.watches):
            watch.cut()

    # --- responses ---

    def application(self, name: str = "m") -> web.Application:
        async def answer(request: web.Request) -> web.StreamResponse:  # noqa: PLR0911  # one per fault
            if request.path == "/v3/maintenance/status":
                return web.json_response({"header": self._header(), "dbSizeQuota": str(2**31)})
            self.asked.append((name, request.path))
            todo = self.faults.get(request.path, [])
            fault = todo.pop(0) if todo else None
            if fault == "cut":
                request.transport.abort()
                return web.Response()
            if fault == "hang":
                await self._released.wait()
                if request.transport is not None:  # the client may be gone
                    request.transport.abort()
                return web.Response()
            if isinstance(fault, tuple):
                return web.json_response({"code": fault[1], "message": fault[2]}, status=fault[0])
            if self.password and request.path != "/v3/auth/authenticate":
                token = request.headers.get("Authorization", "")
                if token not in self.tokens:
                    said = "etcdserver: invalid auth token" if token else "etcdserver: user name is empty"
                    return web.json_response({"code": 16 if token else 3, "message": said}, status=401)
            asked = await request.json()
            if request.path == "/v3/watch":
                return await self._watch(request, asked["create_request"])
            try:
                found = {
                    "/v3/kv/range": self._range, "/v3/kv/txn": self._txn,
                    "/v3/auth/authenticate": self._authenticate,
                }[request.path](asked)  # fmt: skip
            except RefusedError as error:
                return web.json_response({"code": error.code, "message": error.message}, status=400)
            if fault == "lose":
                request.transport.abort()
            return web.json_response(found)

        application = web.Application(client_max_size=4 * 1024 * 1024)
        application.router.add_post("/{path:.*}", answer)
        return application

    def _header(self) -> dict:
        return {"cluster_id": self.cluster, "revision": str(self.revision)}

    def _range(self, asked: dict) -> dict:
        revision = int(asked.get("revision", "0"))
        if revision and revision < self.compacted:
            raise RefusedError(11, "etcdserver: mvcc: required revision has been compacted")
        begin, end = data(asked["key"]), data(asked.get("range_end", ""))
        inside = [
            one for key, one in sorted(self.at(revision).items())
            if (key == begin if not end else begin <= key < end)
        ]  # fmt: skip
        found = [one for one in inside if one.revision >= int(asked.get("min_mod_revision", "0"))]
        limit = int(asked.get("limit", "0")) or len(found)
        kvs = [
            {"key": text(o.key), "mod_revision": str(o.revision)}
            | ({} if asked.get("keys_only") or not o.value else {"value": text(o.value)})
            for o in found[:limit]
        ]
        return {"header": self._header(), "kvs": kvs, "more": len(found) > limit, "count": str(len(inside))}

    def _txn(self, asked: dict) -> dict:
        changes: dict[bytes, bytes | None] = {}
        answer = self._transact(asked, self.at(), changes)
        self.commit(changes)
        return {"header": self._header(), **answer}

    def _transact(self, asked: dict, there: dict[bytes, KeyRevision], changes: dict) -> dict:
        """Add a transaction's writes to ``changes``, evaluating its conditions against the prior state."""

        def holds(compare: dict) -> bool:
            known = there.get(data(compare["key"]))
            if compare["target"] == "CREATE":
                return known is None
            if compare["target"] == "MOD":
                return known is not None and known.revision == int(compare["mod_revision"])
            return known is not None and known.value == data(compare.get("value", ""))

        if not all(map(holds, asked.get("compare", []))):
            found = [{"response_range": self._range(one["request_range"])} for one in asked["failure"]]
            return {"responses": found}
        done = []
        for operation in asked["success"]:
            if (inner := operation.get("request_txn")) is not None:
                done.append({"response_txn": self._transact(inner, there, changes)})
                continue
            put = operation.get("request_put")
            key = data((put or operation["request_delete_range"])["key"])
            if key in changes:
                raise RefusedError(3, "etcdserver: duplicate key given in txn request")
            changes[key] = data(put.get("value", "")) if put else None
            if put:
                done.append({"response_put": {}})
            else:
                done.append({"response_delete_range": {"deleted": "1"} if key in there else {}})
        return {"succeeded": True, "responses": done}

    def _authenticate(self, asked: dict) -> dict:
        if not self.password:
            raise RefusedError(9, "etcdserver: authentication is not enabled")
        if asked["password"] != self.password:
            raise RefusedError(3, "etcdserver: authentication failed, invalid user ID or password")
        token = f"token-{len(self.tokens)}-{self.revision}"
        self.tokens.add(token)
        return {"token": token}

    async def _watch(self, request: web.Request, asked: dict) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        watch = Watch(self, request, response, asked)
        self.watches.append(watch)
        self._watched.set()
        try:
            with contextlib.suppress(ConnectionError, asyncio.CancelledError):
                await watch.run()
        finally:
            self.watches.remove(watch)
        return response

    async def changed(self) -> None:
        await self._changed.wait()

    async def watched(self) -> None:
        """Wait until at least one watch is open."""
        async with asyncio.timeout(TIMEOUT):
            while not self.watches:
                self._watched.clear()
                await self._watched.wait()


class RefusedError(Exception):
    def __init__(self, code: int, message: str) -> None:
        self.code = code
        self.message = message


class Watch:
    """One watch stream."""

    def __init__(
        self, etcd: ScriptedEtcd, request: web.Request, response: web.StreamResponse, asked: dict
    ) -> None:
        self._etcd = etcd
        self._request = request
        self._response = response
        self._next = int(asked["start_revision"])
        self._range = data(asked["key"]), data(asked["range_end"])

    def cut(self) -> None:
        if self._request.transport is not None:  # the client may be gone
            self._request.transport.abort()

    async def say(self, **result) -> None:
        line = web.json_response({"result": {"header": self._etcd._header(), **result}}).body + b"\n"
        # Split the line to test that the client reassembles it.
        for piece in (line[:7], line[7:]):
            await self._response.write(piece)

    async def run(self) -> None:
        etcd = self._etcd
        await self.say(created=True)
        while True:
            if self._next <= etcd.compacted and self._next <= etcd.revision:
                await self.say(canceled=True, compact_revision=str(etcd.compacted))
                await etcd._released.wait()
                return
            begin, end = self._range
            news = [one for one in etcd.history if one.revision >= self._next and begin <= one.key < end]
            if news and not etcd.watches_stalled:
                self._next = news[-1].revision + 1
                await self.say(events=events(news))
            else:
                await etcd.changed()


def events(news: list[KeyRevision]) -> list[dict]:
    return [
        {
            **({"type": "DELETE"} if one.value is None else {}),
            "kv": {"key": text(one.key), "mod_revision": str(one.revision)}
            | ({"value": text(one.value)} if one.value else {}),
        }
        for one in news
    ]


@contextlib.asynccontextmanager
async def serve_scripted_etcd():
    """Start an empty fake etcd, and yield it together with its URL."""
    etcd = ScriptedEtcd()
    runner = web.AppRunner(etcd.application(), shutdown_timeout=0.1)
    await runner.setup()
    port = free_port()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    try:
        yield etcd, f"http://127.0.0.1:{port}"
    finally:
        etcd.release()
        await runner.cleanup()

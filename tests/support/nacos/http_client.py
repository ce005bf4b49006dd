"""A client for the Nacos HTTP APIs."""

import contextlib
import json
from typing import NamedTuple
from urllib.parse import urlencode

import aiohttp

TEXT = "text/plain;charset=UTF-8"
JAVA = "Nacos-Java-Client:v1.4.8"


class Answer(NamedTuple):
    """A response. A JSON body is decoded."""

    status: int
    body: object
    media: str


class Nacos:
    """Sends Nacos HTTP requests to a registry. ``version`` is the path prefix after ``/nacos``."""

    def __init__(self, registry, version="v1"):
        self._url = f"{registry.url}/nacos/{version}"

    async def ask(self, method, path, *, form=None, raw="", headers=None, **query):
        """Send a request with parameters in the query, in a form, or both."""
        text = raw or urlencode(query)
        data = urlencode(form).encode() if form is not None else None
        sent = {"Content-Type": "application/x-www-form-urlencoded"} if form is not None else {}
        async with (
            aiohttp.ClientSession() as session,
            session.request(
                method,
                aiohttp.client.URL(
                    f"{self._url}{path}?{text}" if text else f"{self._url}{path}", encoded=True
                ),
                data=data,
                headers={**sent, **(headers or {})},
            ) as response,
        ):
            body = await response.text()
            media = response.headers.get("Content-Type", "")
            return Answer(response.status, parse_body(body, media), media)

    async def ok(self, method, path, **options):
        """Send a request that must succeed, and return its body without the v2 or v3 envelope."""
        status, body, _ = await self.ask(method, path, **options)
        assert status == 200, body
        if isinstance(body, dict) and body.get("message") == "success":
            assert body["code"] == 0
            return body["data"]
        return body


class AccessCountingDict(dict):
    """A mapping that counts accesses to its values."""

    steps = 0

    def __contains__(self, key):
        self.steps += 1
        return super().__contains__(key)

    def __getitem__(self, key):
        self.steps += 1
        return super().__getitem__(key)

    def get(self, key, default=None):
        self.steps += 1
        return super().get(key, default)

    def values(self):
        self.steps += len(self)
        return super().values()

    def items(self):
        self.steps += len(self)
        return super().items()


def parse_body(body, media):
    # Nacos labels some plain-text responses as JSON.
    if "json" in media:
        with contextlib.suppress(ValueError):
            return json.loads(body)
    return body

"""Socket-level HTTP clients for testing slow, stalled, and malformed requests."""

import asyncio
import contextlib
import json

from tests.support.registry.catalog import an_entry
from tests.support.timeouts import TIMEOUT

GET = b"GET /services/orders HTTP/1.1\r\nHost: x\r\n\r\n"
HEALTH = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"


class Raw:
    """A client that sends raw bytes."""

    def __init__(self, reader, writer):
        self.reader = reader
        self.writer = writer

    @property
    def socket(self):
        return self.writer.get_extra_info("socket")

    async def say(self, data):
        self.writer.write(data)
        with contextlib.suppress(ConnectionError):
            await self.writer.drain()

    async def answer(self):
        """Read a response, and return its status, its body, and whether it closes the connection."""
        head = (await asyncio.wait_for(self.reader.readuntil(b"\r\n\r\n"), TIMEOUT)).decode()
        length = int(head.lower().split("content-length: ")[1].split("\r\n")[0])
        body = await asyncio.wait_for(self.reader.readexactly(length), TIMEOUT)
        return int(head.split()[1]), body, "connection: close" in head.lower() or "HTTP/1.0" in head

    async def problem(self):
        status, body, last = await self.answer()
        details = json.loads(body)
        assert details["status"] == status
        return details, last

    async def closed(self, timeout=TIMEOUT):
        """Read until the server closes the connection, and return the data."""
        try:
            return await asyncio.wait_for(self.reader.read(), timeout)
        except ConnectionError:
            return b""


def read_metric_value(registry, name, **labels):
    return registry.server.metrics.get_sample_value(name, labels)


def fill(registry, instances=500):
    registry.core.apply(
        lambda c, now: [
            c.http_instances.register_http_instance(
                f"http/10.0.{n // 250}.{n % 250}:80",
                an_entry(80, ip=f"10.0.{n // 250}.{n % 250}", metadata={"x": "y" * 2000}),
                term=0,
                now=now,
            )
            for n in range(instances)
        ]
    )


@contextlib.asynccontextmanager
async def connector(authority=None):
    """Yield a function that opens connections, and close them on exit. Passing a CA enables TLS."""
    opened = []

    async def connect(port, **options):
        if authority is not None:
            options.setdefault("ssl", authority.trusted())
        raw = Raw(*await asyncio.open_connection("127.0.0.1", port, **options))
        opened.append(raw)
        return raw

    try:
        yield connect
    finally:
        for raw in opened:
            raw.writer.close()

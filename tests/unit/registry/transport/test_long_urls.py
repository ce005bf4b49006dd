"""Long URLs in the Nacos API: their size limit, and the memory that they can use."""

import pytest
from tests.support.network.raw_clients import HEALTH
from tests.support.registry.tables import for_each
from tests.support.timeouts import until

from rollbook_registry.transport import long_urls
from rollbook_registry.transport.long_urls import MAX_URL_BYTES, RequestLineReader, UrlBudget

pytestmark = pytest.mark.timeout(300, method="thread")
TLS_TOO = True
LOOPS = ("uvloop",)

LIST = b"/nacos/v1/ns/instance/list?serviceName=orders&padding="
END = b" HTTP/1.1\r\nHost: x\r\n\r\n"


def make_request(url_bytes, start=LIST, padding=b"a"):
    return b"GET " + start.ljust(url_bytes, padding) + END


@pytest.fixture
def budgets(monkeypatch):
    """Collect the budgets of the registries that the test starts afterward."""
    created = []

    def create():
        created.append(UrlBudget())
        return created[-1]

    monkeypatch.setattr("rollbook_registry.transport.connection_monitor.UrlBudget", create)
    return created


@pytest.mark.slow
@for_each("size", [8170, 8191, MAX_URL_BYTES])
@for_each("first_piece", [0, 2, 8000])
async def test_long_url_is_served(registry, connect, size, first_piece):
    raw, request = await connect(registry.server.http_port), make_request(size)
    await raw.say(HEALTH)
    assert (await raw.answer())[0] == 200
    await raw.say(request[:first_piece])
    await registry.text("/readyz")  # lets the registry read the first piece separately
    await raw.say(request[first_piece:])
    status, body, _ = await raw.answer()
    assert (status, b"orders" in body) == (200, True)


@for_each(
    "sent",
    [
        make_request(MAX_URL_BYTES + 1),
        make_request(3 * MAX_URL_BYTES),
        make_request(400_000, b"/nacos/", b"/"),
        make_request(9000, b"/services?a="),
        make_request(9000, b"/")[: -len(END)],
    ],
)
async def test_url_beyond_the_limit_gets_an_error_that_names_it(registry, connect, caplog, sent):
    raw = await connect(registry.server.http_port)
    await raw.say(sent)
    problem, is_last = await raw.problem()
    assert (problem["status"], is_last) == (431, True)
    assert f"{MAX_URL_BYTES} bytes" in problem["detail"]
    assert "aaaa" not in problem["detail"]
    assert caplog.records == []


async def test_unencoded_text_and_a_body_accompany_a_long_url(registry, connect):
    content, raw = "上海" * 20_000, await connect(registry.server.http_port)
    await raw.say(
        f"POST /nacos/v1/cs/configs?content={content}&group=G HTTP/1.1\r\nHost: x\r\nContent-Length: 8\r\n"
        "Content-Type: application/x-www-form-urlencoded\r\n\r\ndataId=a".encode()
    )
    assert await raw.answer() == (200, b"true", True)
    await raw.closed()
    raw = await connect(registry.server.http_port)
    await raw.say(b"GET /nacos/v1/cs/configs?dataId=a&group=G" + END)
    assert (await raw.answer())[1] == content.encode()


@for_each("character", [b"\0", b"\r", b" ", b"\t"])
async def test_long_url_with_a_forbidden_character_is_rejected(registry, connect, character):
    raw = await connect(registry.server.http_port)
    await raw.say(make_request(9000).replace(END, character + b"a" + END))
    assert (await raw.answer())[0] == 400


async def test_slow_clients_cannot_exhaust_memory_or_block_others(budgets, start, connect, monkeypatch):
    monkeypatch.setattr(long_urls, "MAX_TOTAL_URL_BYTES", 250_000)
    registry = await start()
    slow = [await connect(registry.server.http_port) for _ in range(2)]
    await slow[0].say(make_request(100_000)[:-2])
    await until(lambda: budgets[0].total > 100_000)
    await slow[1].say(make_request(100_000)[: -len(END)])
    await until(lambda: budgets[0].total > 200_000)

    raw = await connect(registry.server.http_port)
    await raw.say(make_request(100_000))
    assert (await raw.answer())[0] == 200
    problem, _ = await slow[0].problem()
    assert (problem["status"], "250000 bytes" in problem["detail"]) == (503, True)
    slow[1].writer.close()
    await until(lambda: budgets[0].total == 0)


@pytest.mark.slow
async def test_incomplete_long_url_times_out(budgets, start, connect):
    registry = await start(request_timeout=0.2)
    raw = await connect(registry.server.http_port)
    await raw.say(make_request(100_000)[: -len(END)])
    assert (await raw.answer())[0] == 408
    await until(lambda: budgets[0].total == 0)


def test_requests_in_progress_are_not_displaced(monkeypatch):
    monkeypatch.setattr(long_urls, "MAX_TOTAL_URL_BYTES", 15_000)
    budget, rejected = UrlBudget(), []
    first, second = RequestLineReader(budget, pytest.fail), RequestLineReader(budget, rejected.append)
    assert first.feed(make_request(10_000))
    first.is_serving = True
    assert second.feed(make_request(10_000)) == b""
    assert [problem.code for problem in rejected] == ["registry_full"]

"""The shared HTTP probe, tested through each of its callers over loopback sockets."""

import asyncio
import contextlib
import itertools
import subprocess
import sys
import tracemalloc

import pytest
from tests.support.timeouts import TIMEOUT

from rollbook.model import Entry
from rollbook.model.records import Check
from rollbook_cli.services import register_and_run_app as running_instance
from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.net.http_probe import MAX_INTERIM_RESPONSES
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeTarget
from rollbook_registry.discovery.checks.probes import Prober
from rollbook_sidecar.configs.reload import ReloadError, send_reload_request
from rollbook_sidecar.lifecycle import health_checks
from rollbook_sidecar.settings import SidecarSettings

HOST = "127.0.0.1"

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </style.css>; rel=preload\r\n\r\n"


# Each caller returns the reason for a failure, or an empty string on success.


async def sidecar_check(port):
    settings = SidecarSettings(registry=("r",), service="orders", ports=str(port), health_check="http:/up")
    [target] = health_checks.list_check_targets(settings, [Entry(service="orders", ip=HOST, port=port)])
    return await target.check()


async def cli_check(port):
    entry = Entry(service="orders", ip=HOST, port=port)
    return await running_instance._choose_check(entry, Check(type="http", path="/up"))()


async def registry_check(port):
    with Prober(AddressFilter(allow=("127.0.0.0/8",))) as prober:
        result = await prober.probe_target(ProbeTarget("http", HOST, port, "/up"), timeout=TIMEOUT)
    return "" if result.outcome is ProbeOutcome.PASSED else f"{result.outcome}: {result.detail}"


async def reload_request(port):
    try:
        await send_reload_request(f"http://{HOST}:{port}/up")
    except ReloadError as error:
        return str(error)
    return ""


@pytest.fixture(params=[sidecar_check, cli_check, registry_check, reload_request])
def caller(request):
    return request.param


async def probe(caller, chunks, *, pause=0.0, requests=None):
    """Run ``caller`` against a server that sends ``chunks`` and then closes the connection."""
    finished = asyncio.Event()

    async def respond(reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            request = await reader.readuntil(b"\r\n\r\n")
            if requests is not None:
                requests.append(request.decode())
            for chunk in chunks:
                if writer.is_closing():
                    break
                writer.write(chunk)
                await writer.drain()
                await asyncio.sleep(pause)
        finished.set()

    async with await asyncio.start_server(respond, HOST, 0) as server, asyncio.timeout(TIMEOUT):
        failure = await caller(server.sockets[0].getsockname()[1])
        # An endless response finishes only if the caller has closed its connection.
        await finished.wait()
    return failure


@pytest.mark.parametrize(
    "interim",
    [
        pytest.param(b"", id="none"),
        pytest.param(HINTS, id="103"),
        pytest.param(CONTINUE + b"HTTP/1.1 102 Processing\r\n\r\n" + HINTS, id="several"),
        pytest.param(HINTS * (MAX_INTERIM_RESPONSES - 1), id="as many as allowed"),
        pytest.param(HINTS.replace(b"\r\n", b"\n"), id="bare line feeds"),
    ],
)
async def test_the_final_status_decides_the_result(caller, interim):
    assert await probe(caller, [interim + OK]) == ""
    assert "status 503" in await probe(caller, [interim + b"HTTP/1.1 503 Unavailable\r\n\r\n"])


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(b"HTTP/1.0 200 OK\r\n\r\nok", id="HTTP/1.0"),
        pytest.param(b"HTTP/1.1 200\r\n\r\n", id="no reason phrase"),
        pytest.param(b"HTTP/1.1 200\n\n", id="no reason phrase and bare line feeds"),
        pytest.param("HTTP/1.1 200 成功\r\n\r\n".encode("gbk"), id="non-ASCII reason phrase"),
        pytest.param(b"HTTP/1.1 200 OK\n", id="no blank line"),
        pytest.param(b"HTTP/1.1 200 OK\nall is well\n", id="body in place of the headers"),
        pytest.param(b"HTTP/1.1 200 OK\r\nContent Type : text\r\n\r\n", id="malformed header"),
        pytest.param(b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n", id="invalid length"),
        pytest.param(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\n", id="obsolete encoding"),
        pytest.param(b"HTTP/1.1 200 OK\r\nSet-Cookie: " + b"x" * 100_000 + b"\r\n\r\n", id="large header"),
    ],
)
async def test_a_sloppy_response_with_a_successful_status_passes(caller, response):
    assert await probe(caller, [response]) == ""


@pytest.mark.parametrize("line", [b"", b"HTTP/2.0 200 OK", b"HTTP/1.1 099 Low", b"HTTP/1.1 200OK"])
async def test_an_invalid_status_line_fails(caller, line):
    assert "not HTTP" in await probe(caller, [line + b"\r\n" + OK])


@pytest.mark.slow
async def test_a_response_may_arrive_one_byte_at_a_time(caller):
    assert await probe(caller, [bytes([byte]) for byte in CONTINUE + HINTS + OK], pause=0.001) == ""


async def test_switching_protocols_is_a_final_status(caller):
    assert "status 101" in await probe(caller, [b"HTTP/1.1 101 Switching Protocols\r\n\r\n" + OK])


@pytest.mark.parametrize("response", [b"", HINTS, HINTS[:-2], HINTS[:30], b"HTTP/1.1 103"])
async def test_closing_the_connection_before_the_final_response_fails(caller, response):
    assert "closed" in await probe(caller, [response])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "repeated", "reason"),
    [
        pytest.param(b"", HINTS, "too many interim", id="interim responses"),
        pytest.param(HINTS[:-2], b"Link: " + b"x" * 8000 + b"\r\n", "too many headers", id="headers"),
        pytest.param(HINTS[:-4], b"x", "exceeds the limit", id="header line"),
        pytest.param(b"HTTP/1.1 200 ", b"x", "exceeds the limit", id="status line"),
        pytest.param(HINTS + b"HTTP/1.1 200 OK\r\n\r\n", b"x", "", id="body"),
    ],
)
async def test_an_endless_response_is_abandoned_and_uses_bounded_memory(caller, start, repeated, reason):
    # Measure twice, because Python occasionally reallocates its table of interned strings. In a process that
    # has run many tests, that table alone exceeds the limit.
    peaks = []
    for _ in range(2):
        chunks = itertools.chain([start], itertools.repeat(repeated * (65536 // len(repeated))))
        tracemalloc.start()
        try:
            failure = await probe(caller, chunks)
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
        assert reason in failure
        assert bool(failure) is bool(reason)
    assert min(peaks) < 2 * 1024 * 1024


async def test_redirects_pass_a_health_check_but_fail_a_reload(caller):
    failure = await probe(caller, [HINTS + b"HTTP/1.1 302 Found\r\nLocation: /\r\n\r\n"])
    assert bool(failure) is (caller is reload_request)


async def test_only_the_registry_rejects_an_unterminated_status_line(caller):
    assert bool(await probe(caller, [b"HTTP/1.1 200"])) is (caller is registry_check)


async def test_only_local_health_checks_quote_an_invalid_response(caller):
    failure = await probe(caller, [b"SSH-2.0-OpenSSH_9.6\r\n"])
    assert "not HTTP" in failure
    assert ("OpenSSH" in failure) is (caller in {sidecar_check, cli_check})


async def test_the_request_identifies_its_sender(caller):
    requests = []
    await probe(caller, [OK], requests=requests)
    [request] = requests
    request_line, host, *headers = request.removesuffix("\r\n\r\n").split("\r\n")
    is_reload = caller is reload_request
    assert request_line == f"{'POST' if is_reload else 'GET'} /up HTTP/1.1"
    assert host.startswith(f"Host: {HOST}:")
    assert headers == [
        f"User-Agent: rollbook-{'registry' if caller is registry_check else 'sidecar'}",
        "Accept: */*",
        *(["Content-Length: 0"] if is_reload else []),
        "Connection: close",
    ]


@pytest.mark.slow
def test_the_sidecar_loads_the_probe_without_aiohttp():
    code = "import sys, rollbook_sidecar.cli, rollbook_sidecar.configs.reload; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "rollbook_common.net.http_probe" in modules
    assert "aiohttp" not in modules

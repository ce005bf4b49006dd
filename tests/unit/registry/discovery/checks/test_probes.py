"""Single health checks over real sockets, with asyncio's event loop and uvloop."""

import asyncio
import contextlib
import socket
import ssl
import struct
import time
from pathlib import Path

import pytest
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.platforms.markers import OTHER_LOOPBACK, requires_self_connections
from tests.support.programs.file_descriptors import no_descriptors
from tests.support.timeouts import TIMEOUT, until

from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.net.http_probe import MAX_INTERIM_RESPONSES
from rollbook_common.net.lag_tolerant_timeout import EventLoopLagError, lag_tolerant_timeout
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeResult, ProbeTarget
from rollbook_registry.discovery.checks.probes import MAX_LINE, Prober, is_self_connection

# An unclosed socket is a failure, even if it is garbage collected.
pytestmark = [
    pytest.mark.filterwarnings("error::ResourceWarning"),
    pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning"),
]

LOOPBACK = AddressFilter(allow=("127.0.0.0/8", "::1/128"))
SHORT = 0.1


class Service:
    """An instance that records its requests."""

    def __init__(self, handler):
        self._handler = handler
        self.requests = []
        self.open = 0
        self.seen = 0

    async def serve(self, reader, writer):
        self.open += 1
        self.seen += 1
        try:
            await self._handler(self, reader, writer)
        except OSError:
            pass  # reset by the checker
        finally:
            self.open -= 1
            writer.transport.abort()

    async def request(self, reader):
        self.requests.append((await reader.readuntil(b"\r\n\r\n")).decode())


def respond_with(answer):
    """Return a handler that reads one request, responds, and waits for the client to disconnect."""

    async def handler(service, reader, writer):
        await service.request(reader)
        writer.write(answer)
        await reader.read()

    return handler


async def silent(_service, reader, _writer):
    await reader.read()
    await reader.read()


@pytest.fixture
async def instance():
    """Provide a function that starts a server with the given connection handler."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(handler, *, host="127.0.0.1", kind="http", path="/", tls=None):
            service = Service(handler)
            server = await asyncio.start_server(service.serve, host, 0, ssl=tls)
            stack.callback(server.close)
            service.target = ProbeTarget(kind, host, server.sockets[0].getsockname()[1], path)
            return service

        yield start


async def run_probe(target, *, timeout=TIMEOUT, reach=LOOPBACK, lookup=None, tls=None):
    with Prober(reach, resolve=lookup, tls_context=tls) as probes:
        return await probes.probe_target(target, timeout=timeout)


def fake_resolver(**hosts):
    """Return a fake resolver for the given hosts, with underscores standing for dots."""

    async def lookup(host):
        found = hosts[host.replace(".", "_")]
        if isinstance(found, BaseException):
            raise found
        return found

    return lookup


# TCP


async def test_tcp_passes_if_the_connection_is_accepted(instance):
    service = await instance(silent, kind="tcp")
    assert await run_probe(service.target) == ProbeResult(ProbeOutcome.PASSED)
    await until(lambda: service.seen == 1 and service.open == 0)


@pytest.mark.parametrize("kind", ["tcp", "http"])
async def test_a_closed_port_is_refused(kind):
    answer = await run_probe(ProbeTarget(kind, "127.0.0.1", free_port(), "/"))
    assert answer.outcome is ProbeOutcome.REFUSED
    assert "refused" in answer.detail


@pytest.fixture
def full_backlog_port():
    """The port of a listener whose backlog is full."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(1)  # On macOS, 0 selects the maximum.
        port = listener.getsockname()[1]
        for _ in range(16):
            waiting = stack.enter_context(socket.socket())
            waiting.settimeout(SHORT)
            try:
                waiting.connect(("127.0.0.1", port))
            except TimeoutError:
                break
        else:
            pytest.fail("could not fill the listener's backlog")
        yield port


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["tcp", "http"])
async def test_an_unaccepted_connection_times_out(full_backlog_port, kind):
    answer = await run_probe(ProbeTarget(kind, "127.0.0.1", full_backlog_port, "/"), timeout=SHORT)
    assert answer == ProbeResult(ProbeOutcome.TIMED_OUT, "no response within 0.1 s")


@requires_self_connections
async def test_socket_connected_to_itself_is_detected():
    with socket.socket() as lonely:
        lonely.bind(("127.0.0.1", 0))
        lonely.connect(lonely.getsockname())
        assert is_self_connection(lonely)


async def test_other_sockets_are_not_mistaken_for_self_connections():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as connection,
    ):
        assert not is_self_connection(connection)
    with socket.socket() as unconnected:
        assert not is_self_connection(unconnected)


# HTTP


@pytest.mark.parametrize("status", [200, 204, 301, 302, 399])
async def test_http_passes_from_200_to_399_without_redirects(instance, status):
    elsewhere = await instance(silent)
    location = f"http://127.0.0.1:{elsewhere.target.port}/"
    service = await instance(respond_with(f"HTTP/1.1 {status} So\r\nLocation: {location}\r\n\r\n".encode()))
    assert await run_probe(service.target) == ProbeResult(ProbeOutcome.PASSED)
    assert elsewhere.seen == 0


@pytest.mark.parametrize("status", [101, 400, 404, 500, 503])
async def test_other_statuses_are_reported(instance, status):
    service = await instance(respond_with(f"HTTP/1.1 {status} So\r\n\r\n".encode()))
    assert await run_probe(service.target) == ProbeResult(ProbeOutcome.BAD_STATUS, f"status {status}")


async def test_each_check_is_one_request_on_its_own_connection(instance):
    service = await instance(
        respond_with(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"), path="/ready?deep=1%202"
    )
    for _ in range(3):
        assert (await run_probe(service.target)).outcome is ProbeOutcome.PASSED
    await until(lambda: service.open == 0)
    assert service.seen == 3
    [request] = set(service.requests)
    assert request == (
        "GET /ready?deep=1%202 HTTP/1.1\r\n"
        f"Host: 127.0.0.1:{service.target.port}\r\n"
        "User-Agent: rollbook-registry\r\n"
        "Accept: */*\r\n"
        "Connection: close\r\n\r\n"
    )


# HTTPS


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


def server_tls_context(authority, *names):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue(*names))
    return context


OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


@pytest.mark.parametrize("status", [200, 503])
async def test_https_accepts_any_certificate_by_default(instance, authority, status):
    answer = f"HTTP/1.1 {status} So\r\n\r\n".encode()
    service = await instance(
        respond_with(answer), kind="https", tls=server_tls_context(authority, "nobody.example.com")
    )
    found = await run_probe(service.target)
    assert found.outcome is (ProbeOutcome.PASSED if status == 200 else ProbeOutcome.BAD_STATUS)
    assert service.requests[0].startswith("GET / HTTP/1.1\r\n")


@pytest.mark.parametrize("name", ["127.0.0.1", "nobody.example.com"])
async def test_certificate_must_match_the_host_when_cas_are_configured(instance, authority, name):
    service = await instance(respond_with(OK), kind="https", tls=server_tls_context(authority, name))
    found = await run_probe(service.target, tls=authority.trusted)
    if name == "127.0.0.1":
        assert found == ProbeResult(ProbeOutcome.PASSED)
    else:
        assert found.outcome is ProbeOutcome.BAD_ANSWER
        assert "certificate" in found.detail.lower()


async def test_https_fails_without_tls(instance):
    async def handler(_service, reader, writer):
        await reader.read(1)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await reader.read()

    service = await instance(handler, kind="https")
    found = await run_probe(service.target)
    assert found.outcome is ProbeOutcome.BAD_ANSWER
    assert found.detail.startswith("TLS: ")


async def test_an_unfinished_handshake_times_out(instance):
    service = await instance(silent, kind="https")
    assert (await run_probe(service.target, timeout=SHORT)).outcome is ProbeOutcome.TIMED_OUT
    await until(lambda: service.open == 0)


async def test_a_slow_response_within_the_timeout_passes(instance):
    requested, go = asyncio.Event(), asyncio.Event()

    async def handler(service, reader, writer):
        await service.request(reader)
        requested.set()
        for part in (b"HTTP/", b"1.1 ", b"200 OK", b"\r\n"):
            await go.wait()
            writer.write(part)
            await writer.drain()
        await reader.read()

    service = await instance(handler)
    check = asyncio.create_task(run_probe(service.target))
    await requested.wait()
    assert not check.done()
    go.set()
    assert await check == ProbeResult(ProbeOutcome.PASSED)


@pytest.mark.slow
@pytest.mark.parametrize(
    "beginning", [b"", b"HTTP/1.1 200 OK", b"HTTP/1.1 100 Continue\r\nX: y\r\n"], ids=["none", "half", "1xx"]
)
async def test_a_missing_or_endless_response_times_out(instance, beginning):
    service = await instance(respond_with(beginning))
    answer = await run_probe(service.target, timeout=SHORT)
    assert answer == ProbeResult(ProbeOutcome.TIMED_OUT, "no response within 0.1 s")
    await until(lambda: service.open == 0)


@pytest.mark.parametrize(
    ("answer", "detail"),
    [
        (b"SSH-2.0-OpenSSH_9.6\r\n", "not HTTP"),
        (b"HTTP/2 200\r\n", "not HTTP"),
        (b"HTTP/1.1 999 So\r\n", "not HTTP"),
        (b"HTTP/1.1 2000 So\r\n", "not HTTP"),
        (b"\x16\x03\x01\x00\n", "not HTTP"),
        (b"x" * (MAX_LINE + 1), f"limit of {MAX_LINE} bytes"),
        (b"HTTP/1.1 102 Wait\r\n\r\n" * (MAX_INTERIM_RESPONSES + 1), "too many interim"),
        (b"HTTP/1.1 103 Hints\r\n" + b"Link: x\r\n" * 500, "too many headers"),
    ],
)
async def test_responses_other_than_http_are_reported(instance, answer, detail):
    found = await run_probe((await instance(respond_with(answer))).target)
    assert found.outcome is ProbeOutcome.BAD_ANSWER
    assert detail in found.detail


async def test_interim_responses_are_skipped(instance):
    hints = b"HTTP/1.1 103 Early Hints\r\nLink: </style>\r\n\r\n"
    service = await instance(respond_with(b"HTTP/1.1 100 Continue\r\n\r\n" + hints + b"HTTP/1.0 204\r\n\r\n"))
    assert await run_probe(service.target) == ProbeResult(ProbeOutcome.PASSED)


async def test_a_connection_closed_without_a_response_is_not_retried(instance):
    async def leave(service, reader, _writer):
        await service.request(reader)

    service = await instance(leave)
    answer = await run_probe(service.target)
    assert answer.outcome is ProbeOutcome.BAD_ANSWER
    assert service.seen == 1


async def test_a_reset_connection_is_a_bad_response(instance):
    async def reset(service, reader, writer):
        await service.request(reader)
        linger = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)

    answer = await run_probe((await instance(reset)).target)
    assert answer.outcome is ProbeOutcome.BAD_ANSWER
    assert "reset" in answer.detail.lower()


async def test_an_endless_body_is_not_read(instance):
    sent = []

    async def flood(service, reader, writer):
        await service.request(reader)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n")
        while True:
            writer.write(b"x" * 65536)
            await writer.drain()
            sent.append(65536)

    service = await instance(flood)
    assert await run_probe(service.target) == ProbeResult(ProbeOutcome.PASSED)
    await until(lambda: service.open == 0)
    # The server could send only as much as the kernel's socket buffers hold.
    assert sum(sent) < 100_000_000


# Names and addresses


async def test_ipv6_addresses_are_in_brackets(instance):
    try:
        service = await instance(respond_with(b"HTTP/1.1 200 OK\r\n\r\n"), host="::1")
    except OSError:
        pytest.skip("this machine has no IPv6")
    assert await run_probe(service.target) == ProbeResult(ProbeOutcome.PASSED)
    assert f"Host: [::1]:{service.target.port}\r\n" in service.requests[0]


async def test_host_header_contains_the_hostname(instance):
    service = await instance(respond_with(b"HTTP/1.1 200 OK\r\n\r\n"))
    target = service.target._replace(host="localhost")
    assert await run_probe(target) == ProbeResult(ProbeOutcome.PASSED)
    assert f"Host: localhost:{target.port}\r\n" in service.requests[0]


@pytest.mark.parametrize("kind", ["tcp", "http"])
async def test_probe_passes_if_any_resolved_address_responds(instance, kind):
    service = await instance(respond_with(b"HTTP/1.1 200 OK\r\n\r\n"), kind=kind)
    target = service.target._replace(host="db.example")
    lookup = fake_resolver(db_example=[OTHER_LOOPBACK, "127.0.0.1"])
    assert await run_probe(target, lookup=lookup) == ProbeResult(ProbeOutcome.PASSED)
    refused = await run_probe(target._replace(port=free_port()), lookup=lookup)
    assert refused.outcome is ProbeOutcome.REFUSED


@pytest.mark.parametrize(
    ("failure", "finding"),
    [
        (socket.gaierror(socket.EAI_NONAME, "Name or service not known"), ProbeOutcome.UNRESOLVED),
        (UnicodeError("label too long"), ProbeOutcome.UNRESOLVED),
        ([], ProbeOutcome.UNRESOLVED),
        (socket.gaierror(socket.EAI_AGAIN, "Temporary failure"), ProbeOutcome.NO_NAME_SERVER),
        (socket.gaierror(socket.EAI_FAIL, "Non-recoverable failure"), ProbeOutcome.NO_NAME_SERVER),
        (TimeoutError("the name server is slow"), ProbeOutcome.NO_NAME_SERVER),
    ],
)
async def test_unknown_hosts_fail_but_name_server_errors_are_inconclusive(failure, finding):
    answer = await run_probe(ProbeTarget("tcp", "db.example", 5432), lookup=fake_resolver(db_example=failure))
    assert answer.outcome is finding
    assert "db.example" in answer.detail


async def test_dns_timeout_is_inconclusive():
    async def hang(_host):
        await asyncio.Event().wait()

    answer = await run_probe(ProbeTarget("tcp", "db.example", 5432), lookup=hang, timeout=SHORT)
    assert answer == ProbeResult(
        ProbeOutcome.NO_NAME_SERVER, "DNS lookup of db.example timed out after 0.1 s"
    )


@pytest.mark.parametrize("kind", ["tcp", "http"])
@pytest.mark.parametrize("host", ["127.0.0.1", "rebound.example"])
async def test_forbidden_addresses_are_never_connected_to(instance, kind, host):
    service = await instance(respond_with(b"HTTP/1.1 200 OK\r\n\r\n"), kind=kind)
    lookup = fake_resolver(rebound_example=["127.0.0.1", "::ffff:127.0.0.1"])
    answer = await run_probe(service.target._replace(host=host), reach=AddressFilter(), lookup=lookup)
    assert answer.outcome is ProbeOutcome.FORBIDDEN
    assert "127.0.0.0/8" in answer.detail
    assert "--check-allow" in answer.detail
    # This allowed probe must be the first connection that the server sees.
    assert (await run_probe(service.target)).outcome is ProbeOutcome.PASSED
    await until(lambda: service.seen == 1)


async def test_only_allowed_addresses_are_tried(instance):
    service = await instance(silent, kind="tcp")
    reach = AddressFilter(allow=(OTHER_LOOPBACK,))
    target = service.target._replace(host="db.example")
    answer = await run_probe(
        target, reach=reach, lookup=fake_resolver(db_example=["127.0.0.1", OTHER_LOOPBACK])
    )
    assert answer.outcome is ProbeOutcome.REFUSED
    assert service.seen == 0


# Inconclusive results


async def test_file_descriptor_exhaustion_is_inconclusive(instance):
    service = await instance(silent, kind="tcp")
    with no_descriptors():
        assert (await run_probe(service.target)).outcome is ProbeOutcome.OWN_FAULT
    assert (await run_probe(service.target)).outcome is ProbeOutcome.PASSED


async def test_event_loop_stall_does_not_count_toward_the_timeout(instance):
    """A check that was blocked beyond its timeout still gets the response."""

    async def handler(service, reader, writer):
        time.sleep(2 * SHORT)  # Blocks the checker too, because both share one event loop.
        await service.request(reader)
        for part in (b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 200 OK\r\n"):
            writer.write(part)
            await asyncio.sleep(0)
        await reader.read()

    service = await instance(handler)
    assert await run_probe(service.target, timeout=SHORT) == ProbeResult(ProbeOutcome.PASSED)


class LateClock:
    """A clock that jumps ahead on every read, so that every timer appears to fire late."""

    def __init__(self):
        self.now = 0.0

    def __call__(self):
        self.now += 1.0
        return self.now


async def test_persistent_event_loop_lag_raises_a_lag_error():
    with pytest.raises(EventLoopLagError):
        async with lag_tolerant_timeout(0.01, clock=LateClock()):
            await asyncio.Event().wait()


async def test_lag_tolerant_timeout_propagates_other_errors():
    with pytest.raises(TimeoutError) as ended:
        async with lag_tolerant_timeout(0.01, clock=lambda: 0.0):
            await asyncio.Event().wait()
    assert not isinstance(ended.value, EventLoopLagError)
    with pytest.raises(ZeroDivisionError):
        async with lag_tolerant_timeout(0.01):
            raise ZeroDivisionError
    async with lag_tolerant_timeout(TIMEOUT):
        pass


async def test_lag_tolerant_timeout_propagates_cancellation():
    entered = asyncio.Event()

    async def wait():
        async with lag_tolerant_timeout(TIMEOUT):
            entered.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(wait())
    await entered.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


# Resources


def count_descriptors():
    return sum(1 for _ in Path("/dev/fd").iterdir())


@pytest.mark.slow
async def test_probes_do_not_leak_sockets(instance, full_backlog_port):
    services = [
        await instance(respond_with(b"HTTP/1.1 200 OK\r\n\r\n")),
        await instance(respond_with(b"HTTP/1.1 500 No\r\n\r\n")),
        await instance(respond_with(b"no http\r\n")),
        await instance(silent),
        await instance(silent, kind="tcp"),
    ]
    targets = [service.target for service in services]
    targets += [
        ProbeTarget("tcp", "127.0.0.1", full_backlog_port),
        ProbeTarget("tcp", "127.0.0.1", free_port()),
    ]
    named = ProbeTarget("tcp", "db.example", services[-1].target.port)
    lookup = fake_resolver(db_example=["127.1.2.3", "127.0.0.1", "127.0.0.2"])
    await run_probe(targets[0])
    before = count_descriptors()
    with Prober(LOOPBACK, resolve=lookup) as probes:
        for _ in range(2):
            await asyncio.gather(
                *(probes.probe_target(target, timeout=SHORT) for target in [*targets, named])
            )
        # Canceling a probe at any stage must not leak a socket either.
        for turns in range(12):
            tasks = [
                asyncio.create_task(probes.probe_target(target, timeout=TIMEOUT))
                for target in [*targets, named]
            ]
            for _ in range(turns):
                await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
    await until(lambda: all(service.open == 0 for service in services))
    await until(lambda: count_descriptors() <= before)

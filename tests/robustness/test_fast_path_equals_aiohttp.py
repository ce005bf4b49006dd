"""The fast path and aiohttp respond identically to any input, however it is fragmented.

Two registries receive the same chunks of bytes. One uses the fast path, and the other uses only aiohttp.
Their responses must match byte for byte, and their catalogs must end up identical. This also shows that both
parsers agree on request boundaries, which prevents request smuggling.
"""

import asyncio
import re

import pytest
import uvloop
from hypothesis import HealthCheck, event, example, given, settings
from hypothesis import strategies as st
from tests.support.registry.catalog import an_entry
from tests.support.registry.servers import starter

from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.transport.core.connection_limits import HttpPortKind

HOST = b"Host: x\r\n"
GET = b"GET /services/orders HTTP/1.1\r\n" + HOST + b"\r\n"
BEAT = b"PUT /services/orders/instances/10.0.0.1:80/beat HTTP/1.1\r\n" + HOST + b"\r\n"
POST = b"POST /services/orders/instances HTTP/1.1\r\n" + HOST
SMUGGLING_HEAD = POST + b"Content-Length: %d\r\n\r\n" % (len(GET) + 10)
UNDECLARED_PORT_BODY = b'{"ip":"10.0.0.9","port":80,"owner":"u"}'
BODY = b'{"ip":"10.0.0.%d","port":80}'


class RecordingTransport(asyncio.Transport):
    """A transport that records all written data."""

    def __init__(self):
        super().__init__({"peername": ("10.9.9.9", 1)})
        self.sent = bytearray()
        self.closed = False
        self.reading = True

    def write(self, data):
        if not self.closed:
            self.sent += data

    def writelines(self, pieces):
        self.write(b"".join(pieces))

    def can_write_eof(self):
        return False

    def is_closing(self):
        return self.closed

    def close(self):
        self.closed = True

    abort = close

    def pause_reading(self):
        self.reading = False

    def resume_reading(self):
        self.reading = True


class ConnectedRegistry:
    """A registry with one connection."""

    def __init__(self, registry, *, direct):
        self.registry = registry
        self.uses_fast_path = direct
        self.wire = self.connection = None
        self.answered = 0

    def connect(self):
        self.wire, self.unread = RecordingTransport(), []
        self.connection = self.registry.server._ports.connections[HttpPortKind.HTTP]()
        try_handle_request = self.connection._try_handle_request

        def handle_request(request):
            response = try_handle_request(request) if self.uses_fast_path else None
            self.answered += response is not None
            return response

        self.connection._try_handle_request = handle_request
        self.connection.connection_made(self.wire)

    def receive(self, *pieces):
        """Deliver chunks to the connection, buffering them like a socket while reading is paused."""
        self.unread += pieces
        while self.unread and self.wire.reading and not self.wire.closed:
            piece = self.unread.pop(0)
            self.connection.data_received(piece.replace(b"@BOOT@", self.registry.core.boot.encode()))

    def responses(self):
        text = bytes(self.wire.sent).replace(self.registry.core.boot.encode(), b"@BOOT@")
        text = re.sub(rb"Date: [^\r]+", b"Date: @", text)
        # Mask the timestamps in response bodies as well.
        text = re.sub(rb'"lastRefTime":\d{13}', b'"lastRefTime":@', text)
        return re.sub(rb'"timestamp":"[^"]+"', b'"timestamp":"@"', text)

    def udp_subscribers(self):
        return [w for source in self.registry.server.nacos_context.subscription_sources for w in source()]

    def counts(self):
        events, heartbeats = self.registry.core.metrics.events, self.registry.server.api.metrics.heartbeats
        return dict(events.counts), dict(heartbeats.counts)

    def contents(self):
        services = self.registry.catalog.services.services_in("public")
        return {s.key: (s.version, dict(s.instances)) for s in services}


async def run_until_idle(*sides):
    """Run the event loop until only I/O and timers are pending."""
    idle_rounds, before = 0, None
    while idle_rounds < 12:
        await asyncio.sleep(0)
        for side in sides:
            side.receive()
        now = [(len(s.wire.sent), s.wire.closed) for s in sides]
        idle_rounds = idle_rounds + 1 if now == before else 0
        before = now


def register_by_operator(catalog, now):
    """Have an operator register one port of a pod."""
    catalog.registrations.attach_lease(
        "o", kind=LeaseKind.OPERATOR, term=0, holder=object(), now=now, epoch=1
    )
    catalog.registrations.register_entries("o", [an_entry(8080, ip="10.0.0.9", owner="u", ready=True)], now)


class RegistryPair:
    """Two registries that are reused across examples and stay in sync by receiving the same requests."""

    def __init__(self):
        self.runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self.stack = None
        self.sides = ()

    def open(self, directory):
        self.runner.run(self._open(directory))

    async def _open(self, directory):
        sides = []
        self.stack = []
        for name, direct in (("direct", True), ("aiohttp", False)):
            (directory / name).mkdir()
            starting = starter(directory / name)
            start = await starting.__aenter__()
            self.stack.append(starting)
            # Use long timeouts, so that nothing expires between comparisons.
            registry = await start(
                request_timeout=600.0,
                unhealthy_after=3600.0,
                remove_after=3600.0,
                udp_time_to_live=600.0,
                udp_retry=60.0,
                udp_tries=100,
            )
            registry.core.apply(register_by_operator)
            sides.append(ConnectedRegistry(registry, direct=direct))
        self.sides = tuple(sides)

    def close(self):
        async def end():
            for starting in reversed(self.stack):
                await starting.__aexit__(None, None, None)

        self.runner.run(end())
        self.runner.close()

    def send_and_compare(self, pieces, *, back_to_back=()):
        """Send the chunks to both registries, and assert that they behave identically.

        Chunks whose index is in ``back_to_back`` are sent without first yielding to the event loop. Returns
        the responses and the number of requests that the fast path handled.
        """

        async def send_and_compare():
            for side in self.sides:
                side.connect()
                side.answered = 0
            await run_until_idle(*self.sides)
            for number, piece in enumerate(pieces):
                for side in self.sides:
                    side.receive(piece)
                if number + 1 not in back_to_back:
                    await run_until_idle(*self.sides)
            await run_until_idle(*self.sides)
            a, b = self.sides
            assert a.responses() == b.responses()
            assert a.wire.closed == b.wire.closed
            assert a.contents() == b.contents()
            assert a.counts() == b.counts()
            assert a.udp_subscribers() == b.udp_subscribers()
            assert not b.answered
            for side in self.sides:
                side.connection.connection_lost(None)
            await run_until_idle(*self.sides)
            return a.responses(), a.answered

        return self.runner.run(send_and_compare())


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    pair = RegistryPair()
    pair.open(tmp_path_factory.mktemp("both"))
    try:
        yield pair
    finally:
        pair.close()


def make_request(line, *headers, body=b"", end=b"\r\n"):
    lines = [line, *headers, *([b"Content-Length: %d" % len(body)] if body else []), b""]
    return end.join(lines) + end + body


NACOS = b"/nacos/v1/ns/instance"
FORM = b"application/x-www-form-urlencoded"
SERVICE_NAME_PARAMETERS = (
    b"serviceName=orders",
    b"serviceName=DEFAULT_GROUP%40%40orders",
    b"serviceName=G@@orders",
    b"serviceName=b%20c",
    b"serviceName=%C3%A9",
    b"serviceName=%E9",
    b"serviceName=%zz",
    b"serviceName=",
    b"serviceName",
)
PARAMETERS = (
    b"ip=10.0.0.1",
    b"ip=10.0.0.2",
    b"ip=10.0.0.9",
    b"ip=x+y",
    b"port=80",
    b"port=81",
    b"port=0",
    b"port=%38%30",
    b"clusterName=DEFAULT",
    b"clusterName=eu",
    b"clusters=DEFAULT%2Ceu",
    b"clusters=a%0d%0ab",
    b"healthyOnly=true",
    b"udpPort=50000",
    b"udpPort=53",
    b"udpPort=x",
    b"namespaceId=public",
    b"namespaceId=dev",
    b"weight=2",
    b"weight=-1",
    b"enable=false",
    b"healthy=false",
    b"ephemeral=true",
    b"metadata=%7B%22a%22%3A%221%22%7D",
    b"metadata=a%3D1,b=2",
    b"metadata={}",
    b"heartBeat=true",
    b"beat=%7B%22ip%22%3A%2210.0.0.3%22%2C%22port%22%3A80%7D",
    b"beat={",
    b"accessToken=abc",
    b"&",
    b"a=b=c",
    b"a#b",
    b"a;b",
    b"%00=%00",
)


def encoded_parameters():
    """Generate URL-encoded parameters for a query string or a form."""
    return st.builds(
        lambda named, others: b"&".join([named, *others]),
        st.sampled_from(SERVICE_NAME_PARAMETERS[:3] * 3 + SERVICE_NAME_PARAMETERS),
        st.lists(st.sampled_from(PARAMETERS[:8] * 3 + PARAMETERS), max_size=6),
    )


def nacos_lines():
    """Generate request lines for the Nacos API."""
    calls = st.sampled_from(
        [
            (b"PUT", NACOS + b"/beat"),
            (b"GET", NACOS + b"/list"),
            (b"POST", NACOS),
            (b"PUT", b"/nacos/v2/ns/instance/beat"),
            (b"GET", b"/nacos/v2/ns/instance/list"),
            (b"POST", b"/nacos/v3/client/ns/instance"),
            (b"DELETE", NACOS),
            (b"HEAD", NACOS + b"/list"),
            (b"GET", b"/nacos/v1/ns/operator/metrics"),
            (b"GET", b"/nacos/v1/ns/%69nstance/list"),
            (b"GET", b"/nacos/v1/ns/instance/list/"),
            (b"GET", b"/nacos/v1/ns/x/../instance/list"),
            (b"GET", b"//nacos/v1/ns/instance/list"),
            (b"GET", b"/nacos"),
            (b"GET", b"http://x/nacos/v1/ns/instance/list"),
            (b"POST", b"/nacos/v2/ns/service/list"),
        ]
    )
    return st.builds(
        lambda call, query: b"%b %b%b HTTP/1.1" % (*call, query),
        calls,
        st.one_of(
            encoded_parameters().map(lambda t: b"?" + t),
            encoded_parameters().map(lambda t: b"?" + t),
            st.just(b""),
            st.just(b"?"),
        ),
    )


def request_lines():
    """Generate common, unusual, and invalid request lines."""
    number = st.integers(1, 4)
    key = number.map(lambda n: b"10.0.0.%d:80" % n)
    service = st.sampled_from(
        [b"orders", b"users", b"a:b", b"..", b"", b"or%64ers", b"or+ders", b"b@@c", b"%00"]
    )
    query = st.sampled_from(
        [
            b"",
            b"?",
            b"?healthy=true",
            b"?healthy=maybe",
            b"?healthy=true&healthy=true",
            b"?cluster=DEFAULT,other",
            b"?selector=version=1",
            b"?selector=version%3D1",
            b"?namespace=public&group=DEFAULT_GROUP",
            b"?namespace=",
            b"?group",
            b"?&&group=DEFAULT_GROUP",
            b"?term=1",
            b"?term=77",
            b"?wait=0s",
            b"?wait=1s",
            b"?unknown=1",
            b"?healthy=true#part",
            b"?healthy=true;x=1",
        ]
    )
    lists = st.builds(lambda s, q: b"GET /services/%b%b HTTP/1.1" % (s, q), service, query)
    beats = st.builds(
        lambda s, k, q: b"PUT /services/%b/instances/%b/beat%b HTTP/1.1" % (s, k, q), service, key, query
    )
    deletions = st.builds(lambda k: b"DELETE /services/orders/instances/%b HTTP/1.1" % k, key)
    odd = st.sampled_from(
        [
            b"GET /healthz HTTP/1.1",
            b"HEAD /services/orders HTTP/1.1",
            b"OPTIONS /services/orders HTTP/1.1",
            b"get /services/orders HTTP/1.1",
            b"GET  /services/orders HTTP/1.1",
            b"GET /services/orders HTTP/1.0",
            b"GET /services/orders HTTP/1.2",
            b"GET /services/orders HTTP/2.0",
            b"GET /services/orders",
            b"GET //services/orders HTTP/1.1",
            b"GET /services/orders/ HTTP/1.1",
            b"GET /services/./orders HTTP/1.1",
            b"GET /services/../services/orders HTTP/1.1",
            b"GET http://x/services/orders HTTP/1.1",
            b"GET services/orders HTTP/1.1",
            b"GET * HTTP/1.1",
            b"GET /services/orders\x00 HTTP/1.1",
            b"GET /services/orders\tHTTP/1.1",
            b" GET /services/orders HTTP/1.1",
            b"\r\nGET /services/orders HTTP/1.1",
            b"GET /services/[::1] HTTP/1.1",
            b"PUT /services/orders/instances/[::1]:80/beat HTTP/1.1",
            b"CONNECT x:80 HTTP/1.1",
            b"TRACE /services/orders HTTP/1.1",
            b"GET /nothing HTTP/1.1",
            b"POST /services/orders HTTP/1.1",
        ]
    )
    return st.one_of(lists, beats, lists, beats, deletions, odd, nacos_lines(), nacos_lines())


HEADERS = st.sampled_from(
    [
        b"Accept: */*",
        b"User-Agent: a test",
        b"X-Request-Id: 1",
        b"x-empty:",
        b"Connection: keep-alive",
        b"Connection: close",
        b"Connection: Upgrade",
        b"Connection: keep-alive, Upgrade",
        b"Upgrade: websocket",
        b"Upgrade: h2c",
        b"Expect: 100-continue",
        b"Expect: something",
        b"Transfer-Encoding: chunked",
        b"Transfer-Encoding: identity",
        b"transfer-encoding : chunked",
        b"Transfer-Encoding:\tchunked",
        b"X-A: b\r\n Transfer-Encoding: chunked",
        b"Content-Length: 0",
        b"Content-Length: 5",
        b"Content-Length: +5",
        b"Content-Length: 05",
        b"Content-Length: 5, 5",
        b"Content-Length: -1",
        b"Content-Length : 5",
        b"Content-Length: 0x5",
        b"Content-Length: 99999999999999999999",
        b"Content-Encoding: gzip",
        b"Content-Type: application/json",
        b"Content-Type: application/x-www-form-urlencoded",
        b"Content-Type: Application/X-WWW-Form-Urlencoded ; charset=UTF-8",
        b"User-Agent: Nacos-Java-Client:v1.4.8",
        b"Client-Version: Nacos-Java-Client:v1.4.8",
        b"RequestId: 1a-2b",
        b"requestid: 3",
        b"accessToken: abc",
        b"Host: y",
        b"X-\x00: a",
        b"X-A: \x00",
        b"X-A: \xff",
        b"X-A: a\nX-B: b",
        b"X-A: a\rX-B: b",
        b"no colon",
        b": no name",
        b"X A: b",
        b"Authorization: Bearer abc",
        b'If-None-Match: "@BOOT@.0"',
        b'If-None-Match: "@BOOT@.0.unsettled"',
        b'If-None-Match: "@BOOT@.1.unsettled"',
        b"If-None-Match: *",
        b"Range: bytes=0-1",
        b"Trailer: x",
        b"TE: trailers",
    ]
)


@st.composite
def bodies(draw):
    """Generate a body and its headers, which may describe it incorrectly."""
    data = BODY % draw(st.integers(1, 4))
    bad = draw(st.sampled_from([b"{", b"null", b'{"ip":"x y","port":80}', b'{"port":1}', b"\xff{}"]))
    form = draw(encoded_parameters())
    chunked = b"%x\r\n%b\r\n0\r\n\r\n" % (len(data), data)
    length = b"Content-Length: %d"
    coding = b"Transfer-Encoding: chunked"
    return draw(
        st.sampled_from(
            [
                ([], b""),
                ([length % len(data)], data),
                ([length % len(data)], data),
                ([length % len(bad)], bad),
                ([length % len(form), b"Content-Type: " + FORM], form),
                ([length % len(form), b"Content-Type: " + FORM], form),
                ([coding], chunked),
                ([length % 4, coding], chunked),
                ([length % len(chunked), coding], chunked),
                ([length % (len(data) + 20)], data),
                ([length % (len(data) - 5)], data),
                ([length % len(data)], data + b"\r\n"),
            ]
        )
    )


@st.composite
def requests(draw):
    line = draw(
        st.one_of(
            request_lines(),
            st.sampled_from([b"orders", b"users"]).map(lambda s: b"POST /services/%b/instances HTTP/1.1" % s),
            st.just(b"POST %b?serviceName=orders&ip=10.0.0.1 HTTP/1.1" % NACOS),
        )
    )
    headers = [b"Host: x"] if draw(st.integers(0, 9)) else []
    headers += draw(st.lists(HEADERS, max_size=2)) if draw(st.booleans()) else []
    announced, body = (
        draw(bodies()) if line.startswith((b"POST", b"PUT")) or not draw(st.integers(0, 5)) else ([], b"")
    )
    headers = draw(st.permutations([*headers, *announced]))
    end = b"\n" if not draw(st.integers(0, 19)) else b"\r\n"
    return end.join([line, *headers, b"", b""]) + body


def frequent_requests():
    """Generate valid requests of the most common types."""
    number = st.integers(1, 4)
    return st.one_of(
        st.sampled_from([b"", b"?healthy=true", b"?cluster=DEFAULT", b"?group=DEFAULT_GROUP"]).map(
            lambda q: make_request(b"GET /services/orders%b HTTP/1.1" % q, b"Host: x")
        ),
        number.map(
            lambda n: make_request(
                b"PUT /services/orders/instances/10.0.0.%d:80/beat HTTP/1.1" % n, b"Host: x"
            )
        ),
        number.map(lambda n: make_request(POST.split(b"\r\n")[0], b"Host: x", body=BODY % n)),
        number.map(
            lambda n: make_request(b"DELETE /services/orders/instances/10.0.0.%d:80 HTTP/1.1" % n, b"Host: x")
        ),
        frequent_nacos_requests(),
    )


def frequent_nacos_requests():
    """Generate valid requests that Nacos clients commonly send."""
    where = st.integers(1, 4).map(
        lambda n: b"serviceName=DEFAULT_GROUP%%40%%40orders&ip=10.0.0.%d&port=80" % n
    )
    agent = b"User-Agent: Nacos-Java-Client:v1.4.8"
    asks = st.sampled_from([(b"PUT", b"/beat"), (b"GET", b"/list"), (b"POST", b""), (b"DELETE", b"")])
    queried = st.builds(
        lambda ask, w, n: make_request(
            b"%b %b%b?%b&udpPort=50000 HTTP/1.1" % (ask[0], NACOS, ask[1], w),
            b"Host: x",
            agent,
            b"RequestId: %d" % n,
            b"Content-Length: 0",
        ),
        asks,
        where,
        st.integers(1, 3),
    )
    formed = where.map(
        lambda w: make_request(b"POST %b HTTP/1.1" % NACOS, b"Host: x", b"Content-Type: " + FORM, body=w)
    )
    return st.one_of(queried, queried, formed)


@st.composite
def streams(draw):
    """Generate a sequence of requests as chunks that may split or span request boundaries."""
    wanted = draw(
        st.lists(st.one_of(frequent_requests(), frequent_requests(), requests()), min_size=1, max_size=5)
    )
    pieces = []
    for text in wanted:
        cuts = sorted(draw(st.sets(st.integers(0, len(text)), max_size=2))) if draw(st.booleans()) else []
        pieces += [text[a:b] for a, b in zip([0, *cuts], [*cuts, len(text)], strict=True) if a < b]
    joined = [pieces[0]]
    for piece in pieces[1:]:
        if draw(st.integers(0, 3)):
            joined.append(piece)
        else:
            joined[-1] += piece
    back_to_back = draw(st.sets(st.integers(1, max(1, len(joined) - 1)), max_size=2))
    return joined, frozenset(back_to_back)


@given(stream=streams())
@settings(max_examples=2000, suppress_health_check=list(HealthCheck), deadline=None)
# A body that looks like a request arrives with its headers, in the next chunk, or after split headers.
@example(stream=([SMUGGLING_HEAD + b" " * 10 + GET], frozenset()))
@example(stream=([SMUGGLING_HEAD + b" " * 10, GET], frozenset()))
@example(stream=([SMUGGLING_HEAD[:30], SMUGGLING_HEAD[30:] + b" " * 10, GET], frozenset()))
# The second half of a pipelined request arrives after the response to the first.
@example(stream=([GET + SMUGGLING_HEAD + b" " * 10, GET, GET], frozenset()))
# A simple request follows one that aiohttp has not answered yet.
@example(stream=([b"OPTIONS /services/orders HTTP/1.1\r\n" + HOST + b"\r\n", GET], frozenset({1})))
# The rest of a body arrives together with the beginning of the next request.
@example(
    stream=([SMUGGLING_HEAD + b" " * 10, GET + b"GET /nothing HTTP/1.1\r\nX-A: ", GET, GET], frozenset())
)
# Contradictory headers, and older HTTP versions.
@example(stream=([GET.replace(HOST, HOST * 2), GET], frozenset()))
@example(stream=([SMUGGLING_HEAD.replace(HOST, HOST + b"Content-Length: 2\r\n") + b"{}", GET], frozenset()))
@example(stream=([GET.replace(b"1.1", b"1.0"), GET], frozenset()))
@example(stream=([GET.replace(b"1.1", b"1.2"), GET], frozenset()))
# After CONNECT, the bytes are not the body that the headers describe.
@example(stream=([b"CONNECT /x HTTP/1.1\r\n" + HOST + b"Content-Length: 5\r\n\r\nGET /", GET], frozenset()))
# A pod registers a port that the operator has not registered for it.
@example(
    stream=([make_request(POST.split(b"\r\n")[0], b"Host: x", body=UNDECLARED_PORT_BODY), GET], frozenset())
)
# After a declined upgrade, aiohttp parses the following bytes again.
@example(stream=([GET[:-2] + b"Connection: Upgrade\r\nUpgrade: h2c\r\n\r\n" + GET, GET], frozenset()))
def test_fast_path_and_aiohttp_respond_identically(pair, stream):
    pieces, back_to_back = stream
    _, fast_path_count = pair.send_and_compare(pieces, back_to_back=back_to_back)
    event("fast path used" if fast_path_count else "aiohttp only")


def test_frequent_nacos_requests_take_the_fast_path(pair):
    query = b"serviceName=DEFAULT_GROUP%40%40shop&ip=10.0.0.1&port=80"
    agent = b"User-Agent: Nacos-Java-Client:v1.4.8"

    def ask(line, *headers, body=b""):
        return make_request(line, b"Host: x", agent, *headers, body=body)

    form = b"Content-Type: " + FORM
    responses, fast_path_count = pair.send_and_compare(
        [
            ask(b"POST %b?%b HTTP/1.1" % (NACOS, query), b"Content-Length: 0", b"RequestId: a-1"),
            ask(b"POST %b HTTP/1.1" % NACOS, form, body=query.replace(b"=80", b"=81")),
            ask(b"PUT %b/beat?%b HTTP/1.1" % (NACOS, query), b"Content-Length: 0", b"RequestId: a-2"),
            ask(b"PUT %b/beat?%b HTTP/1.1" % (NACOS, query), b"RequestId: a-3"),
            ask(
                b"PUT %b/beat HTTP/1.1" % NACOS,
                form,
                body=b"serviceName=a@@shop&beat=%7B%22ip%22%3A%221.1.1.1%22%2C%22port%22%3A1%7D",
            ),
            ask(b"GET %b/list?%b&udpPort=50001&clientIP=1.2.3.4&healthyOnly=true HTTP/1.1" % (NACOS, query)),
            ask(b"GET /nacos/v2/ns/instance/list?serviceName=shop HTTP/1.1"),
            ask(b"POST /nacos/v3/client/ns/instance?%b&heartBeat=true HTTP/1.1" % query),
        ]
    )
    assert fast_path_count == 8
    assert re.findall(rb"HTTP/1.1 (\d+)", responses) == [b"200"] * 8
    assert responses.count(b'"code":10200') == 3


@pytest.mark.parametrize(
    "line",
    [
        b"POST %b?serviceName=shop&ip=10.0.0.1 HTTP/1.1" % NACOS,
        b"GET /nacos/v1/ns/instance/nothing HTTP/1.1",
        b"GET %b/list?serviceName=%%zz HTTP/1.1" % NACOS,
    ],
)
def test_nacos_errors_come_from_aiohttp(pair, line):
    _, fast_path_count = pair.send_and_compare([make_request(line, b"Host: x", b"Content-Length: 0"), GET])
    assert fast_path_count == 1


def test_simple_requests_take_the_fast_path(pair):
    new = make_request(b"POST /services/orders/instances HTTP/1.1", b"Host: x", body=BODY % 1)
    held = GET[:-2] + b'If-None-Match: "@BOOT@.0.unsettled"\r\n\r\n'
    full = make_request(BEAT.split(b"\r\n")[0], b"Host: x", body=BODY % 1)
    responses, fast_path_count = pair.send_and_compare(
        [new, GET, BEAT, full, GET, held.replace(b"orders", b"nobody")]
    )
    assert fast_path_count == 6
    assert re.findall(rb"HTTP/1.1 (\d+)", responses) == [b"201", b"200", b"202", b"202", b"200", b"304"]


@pytest.mark.parametrize(
    ("first", "then"),
    [
        (b"OPTIONS /services/orders HTTP/1.1\r\n" + HOST + b"\r\n", 1),
        (b"GET /services/or%64ers HTTP/1.1\r\n" + HOST + b"\r\n", 1),
        (BEAT.replace(b"0.0.1", b"9.9.9"), 1),
        (GET.replace(HOST, HOST + b"TE: trailers\r\n"), 0),
        (GET[:20], 0),
    ],
    ids=["another method", "an escape", "a rejected request", "an unknown header", "split headers"],
)
def test_connection_returns_to_the_fast_path_only_after_a_simple_request(pair, first, then):
    rest = GET[20:] if first == GET[:20] else b""
    _, fast_path_count = pair.send_and_compare([first, *([rest] if rest else []), GET])
    assert fast_path_count == then


def test_connection_returns_to_the_fast_path_after_a_split_body(pair):
    new = make_request(b"POST /services/orders/instances HTTP/1.1", b"Host: x", body=BODY % 2)
    head, body = new[: -len(BODY % 2)], BODY % 2
    responses, fast_path_count = pair.send_and_compare([head, body[:3], body[3:], GET])
    assert re.findall(rb"HTTP/1.1 (\d+)", responses) == [b"201", b"200"]
    assert fast_path_count == 1

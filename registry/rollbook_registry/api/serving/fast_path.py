"""Serves frequent requests directly from the connection, without the overhead of aiohttp.

A route opts in with the `fast_path_for` decorator. Its fast path handler and its aiohttp handler
call the same underlying functions, so they behave identically.

The fast path covers only the common, successful case. Unusual or invalid requests fall back to aiohttp, which
processes them from the start and builds any error response. The exception is a handler that has returned an
awaitable: it may already have had side effects, so its errors are encoded here.
"""

import re
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import lru_cache
from typing import Final, Protocol

import structlog

from rollbook.caches import bounded_cache
from rollbook.errors import Problem
from rollbook_common.net.aiohttp_internals import SERVER_HEADER
from rollbook_common.net.http_fast_path import FastPathRequest, ResponseEncoder
from rollbook_registry.api.declarations.route_types import FastPathReply, HttpReply, ImmediateHandler, Route
from rollbook_registry.api.serving.middleware import make_problem_reply
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, UNRESTRICTED_CLIENT, ClientIdentity
from rollbook_registry.runtime.availability import Availability

log = structlog.get_logger("rollbook.api")

REQUEST_LINE_CACHE_SIZE: Final = 4096
REPLY_CACHE_SIZE: Final = 64
MAX_CACHED_BODY: Final = 100
"""The largest body, in bytes, whose encoded response is cached. Short replies tend to be identical."""

# Excludes percent signs, plus signs, and other characters that URL parsers interpret differently.
_ROUTED_REQUEST_LINE = re.compile(
    rb"([A-Z]+ (?:/[0-9A-Za-z_.:@~\-\[\]]+)+)(?:\?([0-9A-Za-z_.:,@~=&\-]+))? HTTP/1\.1"
)
_PATH_VARIABLE = re.compile(r"\{(\w+)\}")

_HTTP_VERSION_LENGTH: Final = len(b" HTTP/1.1")


class FastPathCallable(Protocol):
    def __call__(self, request: FastPathRequest, /) -> FastPathReply: ...


class CustomFastPath(Protocol):
    """The fast path of an API that parses its own paths and queries, such as the Nacos API.

    Attributes:
        uncached_prefixes: Prefixes of request lines that rarely repeat, so their handlers are not worth
            caching.
    """

    prefixes: tuple[bytes, ...]
    uncached_prefixes: tuple[bytes, ...]

    def handle_uncached_request(self, request: FastPathRequest) -> FastPathReply: ...

    def find_fast_path_handler(self, method_and_path: str, query: str) -> FastPathCallable | None: ...

    def make_error_reply(self, path: str, problem: Problem) -> HttpReply: ...


class FastPath:
    """Dispatches requests to fast path handlers, which are cached by request line."""

    def __init__(
        self,
        routes: Iterable[Route],
        authenticator: Authenticator | None,
        *,
        custom: CustomFastPath | None,
        availability: Availability,
        count_refusal: Callable[[str], None],
        record_rejection: Callable[[Problem, str, str], None],
    ) -> None:
        self._routes = [
            (re.compile(f"{route.method} " + _PATH_VARIABLE.sub(r"(?P<\1>[^/]+)", route.path)), route)
            for route in routes
            if route.make_fast_path_handler is not None
        ]
        self._authenticator = authenticator
        self._custom = custom
        self._count_refusal = count_refusal
        self._record_rejection = record_rejection
        self._availability = availability
        self._uncached_prefixes = custom.uncached_prefixes if custom is not None else ()
        # Send aiohttp's Server header, so that responses look the same on both paths.
        self._encoder = ResponseEncoder(f"Server: {SERVER_HEADER}\r\n")
        # Responses contain a Date header, so the cache key includes the current second.
        self._encode_cached_reply = lru_cache(REPLY_CACHE_SIZE)(self._encode_reply)
        self._cached_find_handler = bounded_cache(REQUEST_LINE_CACHE_SIZE)(self._find_handler)

    def try_handle_request(self, request: FastPathRequest) -> bytes | Awaitable[bytes] | None:
        """Return the encoded response, an awaitable for it, or ``None`` to fall back to aiohttp.

        A fallback normally has no side effects. If a handler raises an unexpected exception, the exception is
        logged and aiohttp processes the request again.
        """
        line = request.request_line
        if self._availability.reason:
            return None
        try:
            if self._custom is not None and line.startswith(self._uncached_prefixes):
                reply = self._custom.handle_uncached_request(request)
            else:
                handler = self._cached_find_handler(line)
                reply = handler(request) if handler is not None else None
        except Problem:
            return None
        except Exception:
            # The aiohttp handler will hit the same error and send the response. Do not log the query, which
            # may contain tokens or passwords.
            log.exception("fast_path_failed", line=line.partition(b"?")[0].decode(errors="replace"))
            return None
        if isinstance(reply, HttpReply):
            if len(reply.body) <= MAX_CACHED_BODY:
                return self._encode_cached_reply(reply, int(time.time()))
            return self._encode_reply(reply)
        return None if reply is None else self.encode_later(reply, request)

    async def encode_later(self, pending: Awaitable[HttpReply | None], request: FastPathRequest) -> bytes:
        """Encode a handler's reply or error. A handler that has sent its own response returns ``None``."""
        line = request.request_line
        try:
            reply = await pending
        except Problem as problem:
            self._record_rejection(problem, request.peer, request.head.user_agent)
            reply = self._refuse(problem, line)
        except Exception:
            log.exception("fast_path_failed", line=line.partition(b"?")[0].decode(errors="replace"))
            reply = self._refuse(
                Problem("internal", "internal error; see the registry's log for details"), line
            )
        return b"" if reply is None else self._encode_reply(reply)

    def _refuse(self, problem: Problem, line: bytes) -> HttpReply:
        self._count_refusal(problem.code)
        target = line.split(b" ")[1]
        if self._custom is not None and target.startswith(self._custom.prefixes):
            return self._custom.make_error_reply(target.partition(b"?")[0].decode(), problem)
        return make_problem_reply(problem)

    def _find_handler(self, request_line: bytes) -> FastPathCallable | None:
        custom = self._custom
        if custom is not None and request_line.partition(b" ")[2].startswith(custom.prefixes):
            return self._find_custom_handler(request_line)
        found = _ROUTED_REQUEST_LINE.fullmatch(request_line)
        if found is None:
            return None
        method_and_path, query = found[1].decode(), (found[2] or b"").decode()
        for pattern, route in self._routes:
            path = pattern.fullmatch(method_and_path)
            if path is None or route.make_fast_path_handler is None:
                continue
            parts = query.split("&") if query else []
            # Query parsers disagree about anything other than name=value pairs, so leave it to aiohttp.
            if any(part.count("=") != 1 for part in parts):
                return None
            pairs = [part.partition("=")[::2] for part in parts]
            try:
                values = route.parse_parameters(path.groupdict(), pairs)
            except Problem:
                return None
            return self._add_authentication(route.make_fast_path_handler(values))
        return None

    def _find_custom_handler(self, request_line: bytes) -> FastPathCallable | None:
        method_and_path, _, query = request_line[:-_HTTP_VERSION_LENGTH].decode().partition("?")
        # URL parsers treat "#" as the end of the query, so leave such requests to aiohttp.
        if self._custom is None or "#" in query:
            return None
        try:
            return self._custom.find_fast_path_handler(method_and_path, query)
        except Problem:
            return None

    def _add_authentication(self, handler: ImmediateHandler) -> FastPathCallable:
        authenticate = self._authenticate_from_cache

        def handle(request: FastPathRequest, /) -> FastPathReply:
            identity = authenticate(request.head.authorization)
            return handler(request, identity) if identity is not None else None

        return handle

    def _authenticate_from_cache(self, authorization: str) -> ClientIdentity | None:
        if self._authenticator is None:
            return UNRESTRICTED_CLIENT
        if not authorization:
            return None if self._authenticator.reads_need_login else ANONYMOUS_CLIENT
        return self._authenticator.authenticate_from_cache(authorization)

    def _encode_reply(self, reply: HttpReply, _second: int = 0) -> bytes:
        status, body, etag, content_type, more = reply
        headers = f"ETag: {etag}\r\n" if etag else ""
        for name, value in more:
            headers += f"{name}: {value}\r\n"
        if body:
            headers += f"Content-Type: {content_type}\r\n"
        return self._encoder.encode_response(status, headers, body)

"""A response type and helpers that work with both the HTTP fast path and aiohttp."""

from collections.abc import Awaitable
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from rollbook.errors import PROBLEM_CONTENT_TYPE, Problem

log = structlog.get_logger("rollbook.sidecar")

JSON_HEADER: Final = "Content-Type: application/json\r\n"

_RETRY_AFTER_STATUSES: Final = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)

type PendingResponse = SidecarResponse | Awaitable[SidecarResponse]


class SidecarResponse(NamedTuple):
    status: int
    header_lines: str  # CRLF-terminated lines, excluding Content-Length and Date
    body: bytes


def respond_with_json(value: Any, header_lines: str = "") -> SidecarResponse:
    return SidecarResponse(200, header_lines + JSON_HEADER, msgspec.json.encode(value))


def respond_with_problem(problem: Problem, header_lines: str = "") -> SidecarResponse:
    if problem.status in _RETRY_AFTER_STATUSES:
        header_lines += "Retry-After: 1\r\n"
    header_lines += f"Content-Type: {PROBLEM_CONTENT_TYPE}\r\n"
    return SidecarResponse(problem.status, header_lines, msgspec.json.encode(problem.details()))


def respond_unknown_route(method: str, path: str) -> SidecarResponse:
    if method in {"GET", "HEAD"}:
        return respond_with_problem(Problem("not_found", f"no such endpoint: {path}"))
    problem = Problem(
        "method_not_allowed",
        f"the sidecar does not support {method} here; use the registry to change instances or configurations",
        accepted="GET, HEAD",
    )
    return respond_with_problem(problem, "Allow: GET, HEAD\r\n")


def respond_with_error(error: Exception, request_target: str) -> SidecarResponse:
    if isinstance(error, Problem):
        return respond_with_problem(error)
    log.error("request_failed", what=request_target, exc_info=error)
    return respond_with_problem(Problem("internal", "internal error; see the sidecar log for details"))


async def await_response(
    pending_response: Awaitable[SidecarResponse], request_target: str
) -> SidecarResponse:
    try:
        return await pending_response
    except Exception as error:  # noqa: BLE001
        return respond_with_error(error, request_target)

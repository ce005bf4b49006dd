"""Makes a double click or a reload show the result of the first submission instead of repeating it.

Every rendered form has its own token, so two requests with the same URL and fields are one submission. A
handler reads its form only after it has checked permissions and waited for its turn, which bounds memory. A
repetition is therefore detected when the handler checks the token, and `Submissions.run_once` takes over from
there. aiohttp does not cancel a handler when the browser abandons its request, so the first submission always
runs to completion.

Results are kept in memory, so a repetition that reaches another replica runs again.
"""

import asyncio
import copy
import hashlib
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from aiohttp import web

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.api.serving.multipart_forms import UPLOAD_KEY
from rollbook_registry.auth.audit import get_audited_request
from rollbook_registry.console.framework.page_types import FIELDS_KEY

KEEP_SECONDS: Final = 900.0
MAX_KEPT_BYTES: Final = 16 * 1024 * 1024
_OVERHEAD_BYTES: Final = 8192
"""An allowance for the headers, cookies, and bookkeeping of a result."""

_DIGEST_KEY: Final = web.RequestKey("submission", bytes)


class _Result(NamedTuple):
    """A response, and the permissions that its viewer had once the submission was complete."""

    response: web.Response
    access: frozenset[str]


class _RepetitionError(Exception):
    def __init__(self, first: asyncio.Future[_Result], *, is_own: bool) -> None:
        self.first, self.is_own = first, is_own


class Submissions:
    def __init__(self) -> None:
        self._results: dict[bytes, asyncio.Future[_Result]] = {}
        self._kept: dict[bytes, tuple[int, asyncio.TimerHandle]] = {}
        """The size and the expiry timer of each complete result, oldest first."""

    def claim(self, request: web.Request, *, is_own: bool) -> None:
        """Interrupt the handler if the request repeats an earlier submission.

        ``is_own`` is true if the form's token matches one of the request's cookies.
        """
        digest = hashlib.sha256(request.raw_path.encode(errors="replace"))
        for name, value in get_submitted_fields(request).items():
            digest.update(f"{name!r} {len(value)} ".encode())
            digest.update(value.encode() if isinstance(value, str) else value)
        key = digest.digest()
        if _DIGEST_KEY in request:
            return
        if key in self._results:
            raise _RepetitionError(self._results[key], is_own=is_own)
        if is_own:
            request[_DIGEST_KEY] = key
            self._results[key] = asyncio.get_running_loop().create_future()

    async def run_once(
        self,
        request: web.Request,
        submit: Callable[[], Awaitable[web.StreamResponse]],
        list_access: Callable[[], frozenset[str]],
    ) -> web.StreamResponse:
        """Call ``submit``, or return the response to an identical submission."""
        try:
            response = await submit()
        except _RepetitionError as repetition:
            first, is_own = repetition.first, repetition.is_own
        except BaseException as error:
            if _DIGEST_KEY in request:
                failed = self._results.pop(request[_DIGEST_KEY])
                failed.set_exception(error)
                failed.exception()  # otherwise, asyncio logs the error if no repetition is waiting
            raise
        else:
            if _DIGEST_KEY in request:
                assert isinstance(response, web.Response)  # noqa: S101  # forms do not stream
                self._finish(request[_DIGEST_KEY], _Result(_copy_response(response), list_access()))
            return response
        finally:
            # An idle connection holds on to its last request, and these values can be large.
            request.pop(FIELDS_KEY, None)
            request.pop(UPLOAD_KEY, None)
        result = await asyncio.shield(first)
        if not is_own or not result.access <= list_access():
            detail = Phrase(
                "this form has already been submitted. Its result cannot be shown, because your session has "
                "ended or your permissions have changed"
            )
            raise Problem("forbidden", detail)
        return _copy_response(result.response)

    def _finish(self, key: bytes, result: _Result) -> None:
        self._results[key].set_result(result)
        # A preview or a rejected form has changed nothing, so a reload must run it again.
        if not get_audited_request().has_effect and result.response.status != web.HTTPSeeOther.status_code:
            del self._results[key]
            return
        size = _OVERHEAD_BYTES + (result.response.content_length or 0)
        self._kept[key] = size, asyncio.get_running_loop().call_later(KEEP_SECONDS, self._forget, key)
        while sum(size for size, _ in self._kept.values()) > MAX_KEPT_BYTES:
            self._forget(next(iter(self._kept)))

    def _forget(self, key: bytes) -> None:
        _, timer = self._kept.pop(key)
        timer.cancel()
        del self._results[key]


def get_submitted_fields(request: web.Request) -> dict[str, str | bytes]:
    """Return the fields of the form or upload that has been read from the request, if any."""
    files, texts = request.get(UPLOAD_KEY, ({}, {}))
    return {**request.get(FIELDS_KEY, {}), **texts, **files}


def _copy_response(response: web.Response) -> web.Response:
    """Return a copy, because aiohttp can send a response only once."""
    copied = web.Response(status=response.status, headers=response.headers.copy(), body=response.body)
    copied.cookies.update(copy.deepcopy(response.cookies))
    return copied

"""Preserves a submitted form that was rejected because of the viewer's session or permissions.

The response is a page that contains the submitted fields and posts them to the same URL again. The viewer
logs in from another tab, so this works with every login method and on any replica. A login invalidates the
page's token, so the viewer sees the page once more, with the name of the account that will make the change.
"""

import contextlib
import functools
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.limits import MAX_BODY_BYTES
from rollbook_registry.api.nacos.http.configs.zip_uploads import read_upload
from rollbook_registry.api.serving.middleware import IDENTITY_KEY
from rollbook_registry.api.serving.multipart_forms import MULTIPART
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
from rollbook_registry.console.framework.forms import MAX_CONTENT_FORM_BYTES, read_form
from rollbook_registry.console.framework.rendering import Renderer
from rollbook_registry.console.framework.sessions_and_csrf import (
    ENDED_SESSION_KEY,
    FORM_TOKEN_FIELD,
    BrowserSessions,
    comes_from_own_page,
)
from rollbook_registry.console.framework.submissions import get_submitted_fields

_MAX_FIELDS: Final = 10_000
"""This limit is higher than any form needs. The form's own limits apply when the draft is resubmitted."""

_PASSWORD_FIELDS: Final = ("current_password", "password", "confirmation")
"""The names of all password inputs. A request does not state the types of its fields."""


class DraftView(NamedTuple):
    """The data for ``draft.html``.

    Attributes:
        problem: The error, or ``None`` if the form itself has asked for a login.
        ended: The reason why the session ended, if it is known.
        passwords: The fields that must be typed again, because a page must never contain a password.
        needs_file: Whether a file must be chosen again, because a page cannot fill in a file input.
    """

    problem: Problem | None
    ended: str
    fields: dict[str, str]
    passwords: list[str]
    is_upload: bool
    needs_file: bool
    form_token: str


class Drafts:
    def __init__(self, renderer: Renderer, sessions: BrowserSessions) -> None:
        self._renderer = renderer
        self._sessions = sessions
        self._queue = RequestQueue("submissions without access")

    async def submit_or_keep(
        self, request: web.Request, submit: Callable[[], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Call ``submit``, and return the draft's page if access is denied."""
        # A cross-site request has no session cookie, just like a request from an expired session. Returning
        # its fields with a valid token would invite the viewer to complete the forged request.
        if not comes_from_own_page(request):
            return await submit()
        try:
            response = await submit()
        except Problem as problem:
            if problem.status not in {web.HTTPUnauthorized.status_code, web.HTTPForbidden.status_code}:
                raise
            return await self._keep(request, problem)
        if response.status == web.HTTPUnauthorized.status_code and self._sessions.login_kinds.any:
            return await self._keep(request, None)
        return response

    async def _keep(self, request: web.Request, problem: Problem | None) -> web.Response:
        async with self._queue.take_turn():
            submitted = get_submitted_fields(request) or await _read_any_form(request)
            # The request may repeat a submission that ended the session, such as a change of password.
            with contextlib.suppress(Problem):
                self._sessions.check_form_token(request, str(submitted.pop(FORM_TOKEN_FIELD, "")))
            needs_file = submitted.pop("file", None) is not None
            size = sum(map(len, submitted.values()))
            if size > MAX_CONTENT_FORM_BYTES:
                raise web.HTTPRequestEntityTooLarge(MAX_CONTENT_FORM_BYTES)
            view = DraftView(
                problem=problem,
                ended=request.get(ENDED_SESSION_KEY, ""),
                fields={
                    name: value if isinstance(value, str) else value.decode(errors="replace")
                    for name, value in submitted.items()
                    if name not in _PASSWORD_FIELDS
                },
                passwords=[name for name in submitted if name in _PASSWORD_FIELDS],
                is_upload=request.content_type == MULTIPART,
                needs_file=needs_file,
                form_token=self._sessions.make_form_token(request),
            )
            status = problem.status if problem is not None else web.HTTPUnauthorized.status_code
            render = functools.partial(
                self._renderer.render_page, viewer=request[IDENTITY_KEY], path=request.path, status=status
            )
            # Rendering in a thread also suspends this task, so waiting forms cannot run back to back.
            return await run_by_size(size, render, "draft.html", view)


async def _read_any_form(request: web.Request) -> dict[str, str | bytes]:
    if request.content_type == MULTIPART:
        await read_upload(request, ("file", "shown_file"))
    elif request.can_read_body:
        has_content = (request.content_length or 0) > MAX_BODY_BYTES  # only the editor's form is this large
        await read_form(request, content_field="text" if has_content else "", max_fields=_MAX_FIELDS)
    return get_submitted_fields(request)

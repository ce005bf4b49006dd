"""The generic form page used by most console actions.

Other modules describe an operation as an `Action`. This module renders its form, explains its effect, shows
the equivalent ``curl`` command, and executes it on submission. The action is rebuilt from the current state
for every request, so a changed version reveals that someone else has edited the record. The version is
compared with this replica's copy, so the API call also needs a precondition to cover a change that is still
being committed or replicated (see `ApiCall.if_unchanged`).

After a conflict, the form returns with the viewer's edits applied to the current record. To tell which fields
the viewer has edited, the form carries a fingerprint of each value that it started with.
"""

import hashlib
import re
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, urlencode

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.phrases import Phrase
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.console.framework.allowed_actions import find_refusal
from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller
from rollbook_registry.console.framework.forms import MAX_FIELDS, FormField, FormValues, read_form
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import Renderer, reject_unintended_title
from rollbook_registry.console.framework.sessions_and_csrf import (
    FORM_TOKEN_FIELD,
    BrowserSessions,
    get_scheme,
)
from rollbook_registry.console.views.config_text import DiffLine
from rollbook_registry.storage.core.preconditions import IF_MATCH, IF_NONE_MATCH

STEP_FIELD: Final = "step"
PREVIEW_STEP: Final = "preview"
VERSION_FIELD: Final = "version"
BASELINE_FIELD: Final = "baseline"
ADD_ROW_STEP: Final = "add"
REMOVE_ROW_STEP: Final = "remove-{}"

_OUTDATED: Final = (IF_MATCH, IF_NONE_MATCH)
"""The values of `Problem.field` with which both the API and `_check_version` report a concurrent change."""

_FIELD_PART: Final = re.compile(r"[\[.]")


@dataclass(frozen=True, kw_only=True)
class Action:
    """An operation that a viewer can confirm through a form.

    Attributes:
        effect: The explanation shown above the form, describing what will happen and who is affected.
        make_call: Builds the API call, or a list of calls to execute in order. Raises a `Problem` that names
            the field if a value is invalid.
        check_permission: Raises the `Problem` that the API would return if the viewer lacks permission.
        result: The confirmation message shown on success, or a function that derives it from the new state.
        back: The path to redirect to on success, or a function that derives it from the form.
        version: A fingerprint of the record being edited, used to detect concurrent changes. If it becomes
            ``compute_version(None)`` while the form is open, the form refuses to recreate the record.
        deletion: The path of the page that deletes the same record, if there is one.
        difference: A diff of the content that the action changes.
        notices: Warnings about changes that the diff does not show.
        instances: The instances to list on the form, if the action changes several.
        namespaces: The affected namespaces, if the path does not name one.
        check_new: Raises a `Problem` if the name in a form that creates a record is already taken.
        check_password: Raises a `Problem` unless the form contains the viewer's current password.
    """

    title: str
    effect: str
    button: str
    make_call: Callable[[FormValues], ApiCall | list[ApiCall]]
    check_permission: Callable[[ClientIdentity], None]
    result: str | Callable[[], str]
    back: str | Callable[[FormValues], str]
    fields: tuple[FormField, ...] = ()
    version: str = ""
    notices: Sequence[Phrase] = ()
    deletion: str = ""
    difference: Sequence[DiffLine] = ()
    instances: Sequence[EntryRef] = ()
    namespaces: Sequence[str] = ()
    is_destructive: bool = False
    check_new: Callable[[FormValues], None] = lambda _: None
    check_password: Callable[[FormValues], Awaitable[None]] | None = None


class ActionView(NamedTuple):
    """The data for ``action.html``.

    Attributes:
        refusal: The reason why the viewer is not allowed to perform the action.
        problem: The error from the last attempt. It is shown next to its field if the form has that field.
        command: The equivalent ``curl`` command, or an empty string while a value is invalid.
        is_outdated: Whether the last attempt failed because someone else had changed the record.
        conflicts: The current value of each field that both the viewer and someone else have changed.
    """

    action: Action
    values: FormValues
    form_token: str
    refusal: Problem | None
    problem: Problem | None
    problem_field: str
    command: str
    is_outdated: bool
    conflicts: dict[str, str]


class ActionPages:
    """Creates the routes that display and execute actions."""

    def __init__(self, renderer: Renderer, sessions: BrowserSessions, api: ApiCaller) -> None:
        self._renderer = renderer
        self._sessions = sessions
        self._api = api

    def make_pages(
        self,
        path: str,
        open_action: Callable[[PageRequest], Awaitable[Action]],
        *,
        max_fields: int = MAX_FIELDS,
    ) -> list[Page]:
        """Return a GET route that displays an action's form and a POST route that executes it."""

        async def show_form(request: PageRequest) -> web.Response:
            action = await open_action(request)
            values = _mark_as_current(action, FormValues.from_fields(action.fields))
            return await self._render(request, action, values)

        async def handle_form(request: PageRequest) -> web.Response:
            values = await read_form(request.http, max_fields=max_fields)
            self._sessions.check_form_token(request.http, values.get_text(FORM_TOKEN_FIELD))
            action = await open_action(request)
            if (edited := _add_or_remove_row(action, values)) is not None:
                return await self._render(request, action, edited)
            try:
                await reject_unintended_title(request, values.get_text("namespace"), "namespace")
                if values.get_text(STEP_FIELD) == PREVIEW_STEP:
                    action.make_call(values.restore_unedited(action.fields))
                    return await self._render(request, action, values)
                action.check_permission(request.viewer)
                calls = _make_calls(action, values.restore_unedited(action.fields))
                _check_version(values, action)
                action.check_new(values)
                if action.check_password is not None:
                    await action.check_password(values)
                for call in calls:
                    await self._api.call_api(request.http, call, request.viewer)
            except Problem as problem:
                return await self._render(request, action, values, problem)
            back = action.back if isinstance(action.back, str) else action.back(values)
            result = action.result if isinstance(action.result, str) else action.result()
            return self._sessions.redirect_with_notice(request.http, back, result)

        return [Page("GET", path, show_form), Page("POST", path, handle_form)]

    async def _render(
        self, request: PageRequest, action: Action, values: FormValues, problem: Problem | None = None
    ) -> web.Response:
        # Keep the form's original version until the viewer has seen the conflict error. Otherwise, adding a
        # row or correcting a value would hide a concurrent change.
        is_outdated = problem is not None and problem.field in _OUTDATED
        conflicts: dict[str, str] = {}
        has_changed = values.get_text(VERSION_FIELD) != action.version
        if is_outdated and has_changed and not _is_deleted(values, action):
            values, conflicts = _merge_edits(action, values)
        view = ActionView(
            action=action,
            values=values,
            form_token=self._sessions.make_form_token(request.http),
            refusal=find_refusal(lambda: action.check_permission(request.viewer)),
            problem=problem,
            problem_field=_find_problem_field(action, problem),
            command=self._format_command(request, action, values),
            is_outdated=is_outdated,
            conflicts=conflicts,
        )
        if action.difference:
            return await self._renderer.render_large_page(
                request, "action.html", view, diff=action.difference, problem=problem
            )
        return self._renderer.render_for(request, "action.html", view, problem=problem)

    def _format_command(self, request: PageRequest, action: Action, values: FormValues) -> str:
        try:
            calls = _make_calls(action, values.make_example(action.fields))
        except Problem:
            return ""
        base_url = f"{get_scheme(request.http)}://{request.http.host}"
        login = self._sessions.format_curl_login(request.viewer)
        return "\n".join(self._api.format_curl(call, base_url=base_url, login=login) for call in calls)


def _make_calls(action: Action, values: FormValues) -> list[ApiCall]:
    calls = action.make_call(values)
    return calls if isinstance(calls, list) else [calls]


def _add_or_remove_row(action: Action, values: FormValues) -> FormValues | None:
    """Return the new values if the form was submitted with a button that adds or removes a row."""
    step = values.get_text(STEP_FIELD)
    for field in action.fields:
        if field.columns and step not in {"", PREVIEW_STEP}:
            rows = [row for n, row in enumerate(values.get_rows(field)) if step != REMOVE_ROW_STEP.format(n)]
            if step == ADD_ROW_STEP:
                rows.append(tuple(column.value for column in field.columns))
            return values.replace_rows(field, rows)
    return None


def check_name_is_free(field: str, name: str, taken: Container[str]) -> None:
    if name in taken:
        raise make_exists_error(field, name)


def make_exists_error(field: str, name: str) -> Problem:
    return Problem(
        "conflict", Phrase("%(field)s %(name)s already exists", field=field, name=name), field=field
    )


def _mark_as_current(action: Action, values: FormValues) -> FormValues:
    """Record in a form that its values are based on the current state of the record."""
    current = FormValues.from_fields(action.fields)
    texts = {field.name: current.format_field(field) for field in action.fields}
    baseline = urlencode({name: compute_version(text) for name, text in texts.items() if text})
    return values.replace(version=action.version, baseline=baseline)


def _merge_edits(action: Action, values: FormValues) -> tuple[FormValues, dict[str, str]]:
    """Apply the viewer's edits to the current record, and return the form's values and its conflicts."""
    baseline = dict(parse_qsl(values.get_text(BASELINE_FIELD)))
    current = FormValues.from_fields(action.fields)
    conflicts = {}
    for field in action.fields:
        original = baseline.get(field.name, compute_version(""))
        typed, stored = values.format_field(field), current.format_field(field)
        if typed == stored:
            continue
        if compute_version(typed) == original:
            values = values.reset_field(field)
        elif compute_version(stored) != original:
            conflicts[field.name] = stored
    return _mark_as_current(action, values), conflicts


def _is_deleted(values: FormValues, action: Action) -> bool:
    return action.version == compute_version(None) and values.get_text(VERSION_FIELD) != action.version


def _check_version(values: FormValues, action: Action) -> None:
    # A repeated submission that reaches another replica also ends up here, so these messages must not claim
    # that the viewer's change has failed.
    if _is_deleted(values, action):
        detail = Phrase("this record has been deleted since you opened the form")
        raise Problem("conflict", detail, field=IF_MATCH)
    if values.get_text(VERSION_FIELD) != action.version:
        detail = Phrase(
            "this record has changed since you opened the form, because someone else edited it or the form "
            "was submitted twice. Review the updated form, and submit it again if you still need your change"
        )
        raise Problem("conflict", detail, field=IF_MATCH)


def _find_problem_field(action: Action, problem: Problem | None) -> str:
    """Return the form field that an error belongs to, such as ``grants`` for ``grants[0].namespace``.

    A form can also edit a part of a record, so ``check.path`` matches ``clusters.east.check.path``.
    """
    if problem is None or not problem.field:
        return ""
    names = {field.name for field in action.fields}
    parts = _FIELD_PART.split(problem.field)
    candidates = (problem.field, parts[0], ".".join(parts[-2:]))
    return next((name for name in candidates if name in names), "")


def require_administrator(action: str) -> Callable[[ClientIdentity], None]:
    """Return the permission check used by the API's administrator-only routes."""
    return lambda viewer: permissions.check_is_administrator(viewer, action)


def compute_version(record: object) -> str:
    return hashlib.sha256(msgspec.json.encode(record)).hexdigest()[:16]

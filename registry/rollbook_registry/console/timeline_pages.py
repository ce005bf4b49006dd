"""The timeline, and the page that undoes a burst of configuration changes."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

from aiohttp import web

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_common.api.timeline import Timeline
from rollbook_common.program.pacing import paced
from rollbook_registry.api.http.timeline import parse_time
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.configs.core.records import FORMAL, HistoryKey, VersionKey
from rollbook_registry.configs.core.write_validation import MAX_NOTE_LENGTH, check_note
from rollbook_registry.configs.history_reader import HistoryReader
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue
from rollbook_registry.console.configs.bulk_changes import (
    MAX_CHANGES,
    MAX_PREVIEW_CHARACTERS,
    Outcome,
    PlannedChange,
    apply_selected,
    explain_refusal,
)
from rollbook_registry.console.configs.pages import compare_versions, parse_config_name
from rollbook_registry.console.framework.api_calls import make_config_call
from rollbook_registry.console.framework.forms import read_form
from rollbook_registry.console.framework.page_types import Page
from rollbook_registry.console.framework.sessions_and_csrf import FORM_TOKEN_FIELD
from rollbook_registry.incidents.timeline import TimelineFilter

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook.model.configs import ConfigKey
    from rollbook_common.api.timeline import TimelineEntry
    from rollbook_registry.configs.core.records import ConfigRecord
    from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller
    from rollbook_registry.console.framework.context import ConsoleContext
    from rollbook_registry.console.framework.page_types import PageRequest
    from rollbook_registry.console.framework.rendering import Renderer
    from rollbook_registry.console.framework.sessions_and_csrf import BrowserSessions

TIMELINE_PATH: Final = "/console/timeline"
UNDO_PATH: Final = "/console/undo-configs"
ROWS_PER_PAGE: Final = 50


class TimelineView(NamedTuple):
    timeline: Timeline
    query: dict[str, str]
    problem: Problem | None


class UndoView(NamedTuple):
    """The data for the undo page. ``unlisted`` counts the configurations that do not fit in the preview."""

    burst: list[TimelineEntry]
    changes: list[PlannedChange]
    unlisted: int
    outcomes: Sequence[Outcome]
    form_token: str
    max_note_length: int = MAX_NOTE_LENGTH


class TimelinePages:
    def __init__(
        self, context: ConsoleContext, renderer: Renderer, sessions: BrowserSessions, api: ApiCaller
    ) -> None:
        self._reader = context.timeline
        self._center = context.configs
        self._renderer = renderer
        self._sessions = sessions
        self._api = api
        self._history = HistoryReader(context.configs.catalog)
        self._queue = RequestQueue("previews")

    def make_pages(self) -> list[Page]:
        return [
            Page("GET", TIMELINE_PATH, self.show_timeline),
            Page("GET", UNDO_PATH, self.handle_undo),
            Page("POST", UNDO_PATH, self.handle_undo),
        ]

    async def show_timeline(self, request: PageRequest) -> web.Response:
        query = {name: request.get_text(name) for name in ("service", "author", "since", "until")}
        view = TimelineView(Timeline(), query | {"namespace": request.namespace}, None)
        try:
            since = parse_time("since", query["since"]) if query["since"] else 0.0
            end = request.get_text("next") or query["until"]
            until = parse_time("until", end) if end else math.inf
        except Problem as problem:
            view = view._replace(problem=problem)
        else:
            wanted = TimelineFilter(request.namespace, query["service"], query["author"], since, until)
            timeline = await self._reader.read_timeline(
                request.viewer, request.can_read, wanted, limit=ROWS_PER_PAGE
            )
            view = view._replace(timeline=timeline)
        status = web.HTTPBadRequest.status_code if view.problem else web.HTTPOk.status_code
        return await self._renderer.render_large_page(
            "timeline.html", view, viewer=request.viewer, path=TIMELINE_PATH, status=status
        )

    async def handle_undo(self, request: PageRequest) -> web.Response:
        """Undo the selected changes if the form was submitted, and then show the undo preview."""
        self._center.check_enabled()
        values = await read_form(request.http) if request.http.method == "POST" else None
        if values is not None:
            self._sessions.check_form_token(request.http, values.get_text(FORM_TOKEN_FIELD))
        key, number = parse_config_name(request.get_text("config")), request.get_text("version")[:15]
        await self._center.authorize(request.viewer, key, READ)
        async with self._queue.take_turn():
            version = int(number) if number.isdecimal() else 0
            burst = await self._reader.find_burst(request.viewer, key, version, request.get_text("within"))
            if not burst:
                raise Problem("not_found", Phrase("these changes are no longer in the history"))
            versions: dict[ConfigKey, list[int]] = {}
            for entry in reversed(burst):
                versions.setdefault(entry.config, []).append(entry.version)
            outcomes: list[Outcome] = []
            if values is not None:
                note = check_note(values.get_text("note"))

                async def make_call(config: ConfigKey, record: ConfigRecord) -> ApiCall:
                    return self._make_call(config, record, versions.get(config, []), note)

                outcomes = await apply_selected(self._center, self._api, request, values, make_call)
            done = {outcome.key for outcome in outcomes}
            remaining = {config: numbers for config, numbers in versions.items() if config not in done}
            changes = await self._preview(request, remaining)
            token = self._sessions.make_form_token(request.http)
            view = UndoView(burst, changes, len(remaining) - len(changes), outcomes, token)
            diff = [line for change in changes for line in change.lines]
            return await self._renderer.render_large_page(
                "config_undo.html", view, diff=diff, viewer=request.viewer, path=TIMELINE_PATH
            )

    def _find_restored_version(self, key: ConfigKey, versions: list[int]) -> int:
        """Return the version that preceded a burst, or 0 if the configuration did not exist then.

        Raises:
            Problem: 409 if undoing the burst would also undo another change, or if that version is gone.
        """
        catalog = self._center.catalog
        current = catalog.find_record(VersionKey(key))
        if current is None or not versions or versions != list(range(versions[0], current.version + 1)):
            raise Problem("conflict", Phrase("it has changed again since"))
        before = next(
            (old for old in catalog.history(VersionKey(key)) if old.version == versions[0] - 1), None
        )
        if before is None and versions[0] > 1:
            raise Problem("conflict", Phrase("the previous version is no longer in the history"))
        if before is not None and not before.is_deleted:
            return before.version
        if catalog.gray_versions(key):
            raise Problem("conflict", Phrase("deleting it would also delete its gray releases"))
        return 0

    def _make_call(self, key: ConfigKey, record: ConfigRecord, versions: list[int], note: str) -> ApiCall:
        if restored := self._find_restored_version(key, versions):
            query = {"version": str(restored)} | ({"note": note} if note else {})
            call = make_config_call("roll_back_config", key, query=query)
        else:
            call = make_config_call("delete_config", key)
        return (
            call._replace(must_be_new=True)
            if record.is_deleted
            else call._replace(if_match=f'"{record.md5}"')
        )

    async def _preview(
        self, request: PageRequest, versions: dict[ConfigKey, list[int]]
    ) -> list[PlannedChange]:
        changes: list[PlannedChange] = []
        refused, size = [], 0
        async for key, numbers in paced(versions.items()):
            change = PlannedChange(key, numbers[-1], refusal=explain_refusal(self._center, request, key))
            try:
                restored = self._find_restored_version(key, numbers)
            except Problem as problem:
                change, restored = change._replace(refusal=problem.detail_phrase), 0
            if change.refusal:
                refused.append(change)
            elif len(changes) < MAX_CHANGES and size < MAX_PREVIEW_CHARACTERS:
                old = (
                    await self._history.restore_version(HistoryKey(key, FORMAL, restored))
                    if restored
                    else None
                )
                current = self._center.catalog.find_version(VersionKey(key))
                lines = await compare_versions(self._center, request, current, old)
                size += sum(len(line.text) for line in lines)
                effect = (
                    Phrase("will be restored")
                    if current is None
                    else None
                    if old
                    else Phrase("will be deleted")
                )
                changes.append(change._replace(lines=lines, effect=effect))
        return refused[:MAX_CHANGES] + changes

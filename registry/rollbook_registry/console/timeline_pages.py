"""The timeline, and the page that undoes a burst of configuration changes."""

import contextlib
import math
import re
from collections.abc import Sequence
from datetime import UTC, timedelta, timezone, tzinfo
from functools import partial
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.phrases import Phrase
from rollbook_common.api.failures import Failure
from rollbook_common.api.timeline import KINDS, Timeline, TimelineEntry
from rollbook_common.program.pacing import paced
from rollbook_registry.api.http.timeline import parse_time
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.configs.core.records import FORMAL, HistoryKey, VersionKey
from rollbook_registry.configs.core.write_validation import MAX_NOTE_LENGTH, check_note
from rollbook_registry.configs.history_reader import HistoryReader
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue
from rollbook_registry.console.configs.actions import describe_restored_details
from rollbook_registry.console.configs.bulk_changes import (
    MAX_CHANGES,
    MAX_PREVIEW_CHARACTERS,
    UNDO_PATH,
    Outcome,
    PlannedChange,
    apply_selected,
    count_changed,
    explain_refusal,
    list_excluded,
)
from rollbook_registry.console.configs.pages import compare_versions, parse_config_name, parse_version
from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller, make_config_call
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.framework.forms import FormValues, read_form
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import Renderer
from rollbook_registry.console.framework.sessions_and_csrf import FORM_TOKEN_FIELD, BrowserSessions
from rollbook_registry.incidents.timeline import TimelineFilter
from rollbook_registry.incidents.undo import find_restored_version, group_versions

TIMELINE_PATH: Final = "/console/timeline"
ROWS_PER_PAGE: Final = 50
_ZONE_NAME: Final = re.compile(r"[A-Z][\w+-]*(/[A-Z][\w+-]*){0,2}")


class TimelineView(NamedTuple):
    timeline: Timeline
    query: dict[str, str]
    problem: Problem | None
    failures: Sequence[Failure] = ()


class UndoView(NamedTuple):
    """The data for the undo page. ``unlisted`` and ``pending`` have the same meaning as in `ReplaceView`."""

    burst: list[TimelineEntry]
    outcomes: Sequence[Outcome]
    form_token: str
    excluded: set[str]
    values: FormValues
    problem: Problem | None
    changes: Sequence[PlannedChange] = ()
    unlisted: int = 0
    pending: int = 0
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
        query = {
            name: request.get_text(name) for name in ("service", "author", "since", "until", "zone", "offset")
        }
        query["kind"] = request.get_choice("kind", ("", *KINDS))
        zone = _find_time_zone(query["zone"], query["offset"])
        view = TimelineView(Timeline(), query | {"namespace": request.namespace}, None)
        try:
            since = parse_time("since", query["since"], zone) if query["since"] else 0.0
            end = request.get_text("next") or query["until"]
            until = parse_time("until", end, zone) if end else math.inf
        except Problem as problem:
            view = view._replace(problem=problem)
        else:
            wanted = TimelineFilter(
                request.namespace, query["service"], query["author"], since, until, kind=query["kind"]
            )
            timeline = await self._reader.read_timeline(
                request.viewer, request.can_read, wanted, limit=ROWS_PER_PAGE
            )
            # An application that exits cleanly leaves no failure event, so mark the current failures too.
            report, _ = await self._reader.suspects.explain_failures(
                request.viewer, request.can_read, namespace=request.namespace, limit=0
            )
            failures = [f for f in report.failures if f.since < until and wanted.selects_service(f.key)]
            view = view._replace(timeline=timeline, failures=failures[:ROWS_PER_PAGE])
        return await self._renderer.render_large_page(
            request, "timeline.html", view, path=TIMELINE_PATH, problem=view.problem
        )

    async def handle_undo(self, request: PageRequest) -> web.Response:
        """Undo the selected changes if the form was submitted, and then show the undo preview."""
        self._center.check_enabled()
        is_submitted = request.http.method == "POST"
        values = await read_form(request.http) if is_submitted else FormValues({})
        if is_submitted:
            self._sessions.check_form_token(request.http, values.get_text(FORM_TOKEN_FIELD))
        async with self._queue.take_turn():
            burst = await self._find_changes(request)
            if not burst:
                raise Problem("not_found", Phrase("these changes are no longer in the history"))
            versions = group_versions(burst)
            outcomes: list[Outcome] = []
            problem = None
            if is_submitted:
                try:
                    make_call = partial(self._make_call, versions, check_note(values.get_text("note")))
                    outcomes = await apply_selected(self._center, self._api, request, values, make_call)
                except Problem as error:
                    problem = error
            values = values.replace(changed=str(count_changed(values, outcomes)))
            token = self._sessions.make_form_token(request.http)
            view = UndoView(burst, outcomes, token, list_excluded(values, outcomes), values, problem)
            view = await self._add_preview(request, view, versions)
            diff = [line for change in view.changes for line in change.lines]
            return await self._renderer.render_large_page(
                request, "config_undo.html", view, diff=diff, path=TIMELINE_PATH, problem=problem
            )

    async def _find_changes(self, request: PageRequest) -> list[TimelineEntry]:
        """Return the changes of a replacement, which are given by ``periods``, or those of a burst."""
        if texts := request.get_text("periods").split():
            await self._center.confirm_current()
            self._center.access.check_reads_any(request.viewer)
            periods = [[parse_time("periods", time) for time in text.split("-")] for text in texts]
            return await self._reader.find_parts(request.viewer, periods)
        key = parse_config_name(request.get_text("config"))
        await self._center.authorize(request.viewer, key, READ)
        return await self._reader.find_burst(request.viewer, key, parse_version(request.get_text("version")))

    def _make_call(self, versions: dict[ConfigKey, list[int]], note: str, key: ConfigKey) -> ApiCall:
        if restored := find_restored_version(self._center.catalog, key, versions.get(key, [])):
            query = {"version": str(restored)} | ({"note": note} if note else {})
            return make_config_call("roll_back_config", key, query=query)
        return make_config_call("delete_config", key)

    async def _add_preview(
        self, request: PageRequest, view: UndoView, versions: dict[ConfigKey, list[int]]
    ) -> UndoView:
        changes: list[PlannedChange] = []
        refused, size, unlisted, pending = [], 0, 0, 0
        # Excluded configurations come last, to make room for those that did not fit in the previous preview.
        async for key, numbers in paced(sorted(versions.items(), key=lambda v: str(v[0]) in view.excluded)):
            change = PlannedChange(key, numbers[-1], refusal=explain_refusal(self._center, request, key))
            try:
                restored = find_restored_version(self._center.catalog, key, numbers)
            except Problem as problem:
                change, restored = change._replace(refusal=problem.detail_phrase), 0
            pending += not change.refusal and str(key) not in view.excluded
            if change.refusal:
                if str(key) not in view.excluded:  # Otherwise, an earlier part of the undo handled it.
                    refused.append(change)
            elif len(changes) >= MAX_CHANGES or size >= MAX_PREVIEW_CHARACTERS:
                unlisted += 1
            else:
                history_key = HistoryKey(key, FORMAL, restored)
                old = await self._history.restore_version(history_key) if restored else None
                current = self._center.catalog.find_version(VersionKey(key))
                change = change._replace(lines=await compare_versions(self._center, request, current, old))
                size += sum(len(line.text) for line in change.lines)
                if current is None:
                    change = change._replace(effect=Phrase("will be restored"))
                elif old is None:
                    change = change._replace(effect=Phrase("will be deleted"), deletes=True)
                notices = describe_restored_details(current, old)
                changes.append(change._replace(notices=notices, result_md5=old.record.md5 if old else ""))
        return view._replace(changes=refused + changes, unlisted=unlisted, pending=pending)


def _find_time_zone(name: str, offset_minutes: str) -> tzinfo:
    """Return the zone in which the browser shows times. Without JavaScript, it shows them in UTC."""
    if _ZONE_NAME.fullmatch(name):
        with contextlib.suppress(ZoneInfoNotFoundError, ValueError, OSError):
            return ZoneInfo(name)
    # Browsers report some names, such as Asia/Calcutta, that the system's time zone database may lack.
    with contextlib.suppress(ValueError, OverflowError):
        return timezone(timedelta(minutes=int(offset_minutes)))
    return UTC

"""Replaces a string in many configurations, after a preview of every changed line."""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Final, NamedTuple

from aiohttp import web

from rollbook.errors import Problem, missing_value
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook.phrases import Phrase
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.text_replacement import Replacement
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.configs.core.search import ConfigFilter
from rollbook_registry.configs.core.write_validation import MAX_NOTE_LENGTH, check_note
from rollbook_registry.configs.gray_and_corrupted_search import search_gray_releases
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
from rollbook_registry.console.configs.bulk_changes import (
    MAX_CHANGES,
    MAX_PREVIEW_CHARACTERS,
    TAKE_PREFIX,
    Outcome,
    PlannedChange,
    apply_selected,
    count_changed,
    explain_refusal,
    list_excluded,
)
from rollbook_registry.console.configs.pages import CONFIGS_PATH, ConfigFormContext, make_unreviewed_error
from rollbook_registry.console.framework.action_form import compute_version
from rollbook_registry.console.framework.api_calls import ApiCall, make_config_call
from rollbook_registry.console.framework.forms import FormValues, read_form
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.recent_searches import get_search_text
from rollbook_registry.console.framework.sessions_and_csrf import FORM_TOKEN_FIELD, SEARCH_PATH
from rollbook_registry.console.views.config_text import compare_texts

REPLACE_PATH: Final = "/console/replace-configs"


class ReplaceView(NamedTuple):
    """The data for the page.

    Attributes:
        changes: The preview, or ``None`` if the form has not been submitted yet.
        unlisted: The number of further configurations that contain the string.
        gray: The gray releases that contain the string. They are not changed.
        digest: Identifies the strings that the preview is based on.
        excluded: The names of the configurations that are not selected.
        pending: The number of configurations that are still to be changed, whether listed or not.
    """

    values: FormValues
    form_token: str
    problem: Problem | None = None
    outcomes: Sequence[Outcome] = ()
    changes: list[PlannedChange] | None = None
    unlisted: int = 0
    gray: Sequence[VersionKey] = ()
    digest: str = ""
    excluded: Collection[str] = ()
    pending: int = 0
    max_note_length: int = MAX_NOTE_LENGTH


class ConfigReplacement:
    def __init__(self, context: ConfigFormContext) -> None:
        self._center, self._renderer, self._sessions, self._api = context
        self._queue = RequestQueue("replacements")

    def make_pages(self) -> list[Page]:
        return [
            Page("GET", REPLACE_PATH, self.show_form),
            # The browser sends the cookie with the search term only to paths under SEARCH_PATH, so the form
            # is also served there.
            Page("GET", f"{SEARCH_PATH}/replace", self.show_form),
            Page("POST", REPLACE_PATH, self.handle_form),
        ]

    async def show_form(self, request: PageRequest) -> web.Response:
        self._center.check_enabled()
        old = request.get_text("old") or get_search_text(request)
        values = FormValues({"old": old, "namespace": request.namespace})
        return await self._render(request, ReplaceView(values, self._sessions.make_form_token(request.http)))

    async def handle_form(self, request: PageRequest) -> web.Response:
        self._center.check_enabled()
        values = await read_form(request.http)
        self._sessions.check_form_token(request.http, values.get_text(FORM_TOKEN_FIELD))
        self._center.access.check_reads_any(request.viewer)
        replacement = Replacement(values.get_raw("old"), values.get_raw("new"))
        digest = compute_version([*replacement, values.get_text("namespace")])
        is_reviewed = values.get_text("reviewed") == digest
        if not is_reviewed:  # If the strings have changed, this is a new replacement.
            values = values.replace(periods="", changed="")
        view = ReplaceView(values, self._sessions.make_form_token(request.http))
        async with self._queue.take_turn():
            try:
                if not replacement.old or replacement.old == replacement.new:
                    raise missing_value("old", Phrase("a string that differs from its replacement"))
                if values.get_text("step") == "publish":
                    if not is_reviewed:
                        raise make_unreviewed_error()
                    make_call = partial(self._make_call, replacement, check_note(values.get_text("note")))
                    outcomes = await apply_selected(self._center, self._api, request, values, make_call)
                    view = view._replace(outcomes=outcomes, values=_record_part(values, outcomes))
            except Problem as problem:
                view = view._replace(problem=problem)
            view = view._replace(excluded=list_excluded(values, view.outcomes))
            # After a publish, the preview shows the remaining configurations that contain the string.
            if replacement.old and replacement.old != replacement.new:
                view = await self._add_preview(request, view._replace(digest=digest), replacement)
            return await self._render(request, view)

    def _make_call(self, replacement: Replacement, note: str, key: ConfigKey) -> ApiCall:
        config = self._center.catalog.find_version(VersionKey(key))
        call = make_config_call("publish_config", key, query={"note": note} if note else {})
        content = replacement.apply(config.content if config is not None else b"")
        return call._replace(text=content)

    async def _add_preview(
        self, request: PageRequest, view: ReplaceView, replacement: Replacement
    ) -> ReplaceView:
        old = replacement.old.encode()
        wanted = ConfigFilter(view.values.get_text("namespace") or None, text=old, allows_escapes=True)
        published = {outcome.key for outcome in view.outcomes if not outcome.failure}
        found = await self._center.search_configs(wanted, request.viewer)
        found = [c for c in found if not c.record.encrypted_data_key and c.key.config not in published]
        # Make room for the configurations that did not fit in the previous preview.
        found.sort(key=lambda c: str(c.key.config) in view.excluded)
        # Configurations that cannot be changed come last, so that they cannot crowd out the others.
        refusals = {c.key: explain_refusal(self._center, request, c.key.config) for c in found[:2000]}
        changes, size = [], 0
        found.sort(key=lambda c: bool(refusals.get(c.key, True)) or old not in c.content)
        for config in found[:MAX_CHANGES]:
            if size > MAX_PREVIEW_CHARACTERS:
                break
            change = PlannedChange(config.key.config, config.record.version, refusal=refusals.get(config.key))
            if not change.refusal:
                reveal = view.values.has_flag("reveal")
                change = await run_by_size(
                    len(config.content), _preview, change, config, replacement, reveal=reveal
                )
            changes.append(change)
            size += sum(len(line.text) for line in change.lines)
        gray = await search_gray_releases(self._center, wanted, request.viewer)
        keys = [config.key for config in gray]
        # A change with a warning stays selected only if the viewer selected it for these same strings.
        is_reviewed = view.values.get_text("reviewed") == view.digest
        accepted = view.values.get_flags(TAKE_PREFIX) if is_reviewed else []
        warned = {str(change.key) for change in changes if change.warning}
        excluded = warned.difference(accepted).union(view.excluded)
        skipped = {str(change.key) for change in changes if change.refusal}.union(view.excluded)
        pending = sum(not refusals.get(c.key) and str(c.key.config) not in skipped for c in found)
        return view._replace(
            changes=changes, unlisted=len(found) - len(changes), gray=keys, excluded=excluded, pending=pending
        )

    async def _render(self, request: PageRequest, view: ReplaceView) -> web.Response:
        return await self._renderer.render_large_page(
            request,
            "config_replace.html",
            view,
            diff=[line for change in view.changes or () for line in change.lines],
            path=CONFIGS_PATH,
            problem=view.problem,
        )


def _record_part(values: FormValues, outcomes: Sequence[Outcome]) -> FormValues:
    """Add a published part of the replacement to the form, so that the count and the undo cover all parts."""
    periods = values.get_text("periods").split()
    if times := [outcome.written.changed_at for outcome in outcomes if outcome.written is not None]:
        periods.append(f"{min(times)}-{max(times)}")
    return values.replace(periods=" ".join(periods), changed=str(count_changed(values, outcomes)))


def _preview(
    change: PlannedChange, config: StoredConfig, replacement: Replacement, *, reveal: bool
) -> PlannedChange:
    config_type = select_format(change.key.data_id, config.record.type)
    try:
        content = replacement.apply(config.content)
    except Problem as problem:
        return change._replace(refusal=problem.detail_phrase)
    lines = compare_texts(config.content, content, config_type, reveal=reveal)
    if lines and lines[-1].tone == "range":
        return change._replace(refusal=Phrase("too many lines would change; use rollbook config replace"))
    return change._replace(
        lines=[line for line in lines if line.tone in {"added", "removed"}],
        warning=replacement.find_warning(config.content, content, config_type),
        notices=replacement.list_notices(config.content, content, config_type),
        result_md5=compute_md5(content),
    )

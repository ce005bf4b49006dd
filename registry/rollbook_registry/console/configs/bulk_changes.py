"""Previews changes to many configurations, and makes the selected changes one at a time.

The checkbox of each configuration carries the previewed version and the MD5 of the result, so the registry
stores nothing between the two requests. A configuration that has changed in the meantime is left alone, and a
failure does not stop the remaining changes.

Browsers do not submit cleared checkboxes, so the form also carries the names of the configurations that it
has offered. This is how the next preview tells an excluded configuration from a new one.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.records import ConfigRecord, VersionKey
from rollbook_registry.console.configs.pages import find_write_refusal, parse_config_name, parse_version
from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller
from rollbook_registry.console.framework.forms import FormValues
from rollbook_registry.console.framework.page_types import PageRequest
from rollbook_registry.console.views.config_text import DiffLine
from rollbook_registry.incidents.undo import find_numbered_record

TAKE_PREFIX: Final = "take."
OFFERED_FIELD: Final = "offered"
UNDO_PATH: Final = "/console/undo-configs"
MAX_CHANGES: Final = 100
MAX_PREVIEW_CHARACTERS: Final = 500_000
"""A preview ends when its diffs reach this size. It never shows only a part of a selectable change."""


class PlannedChange(NamedTuple):
    """A row of a preview.

    Attributes:
        refusal: The reason why the change cannot be selected.
        warning: The reason why it is not selected by default.
        effect: A description of the outcome, if it is anything other than an ordinary update.
        result_md5: The MD5 of the resulting content, which is empty after a deletion.
    """

    key: ConfigKey
    version: int
    lines: Sequence[DiffLine] = ()
    refusal: str | Phrase | None = None
    warning: Phrase | None = None
    effect: Phrase | None = None
    deletes: bool = False
    notices: Sequence[Phrase] = ()
    result_md5: str = ""


class Outcome(NamedTuple):
    """The result for one configuration. ``written`` is the version that contains a successful change."""

    key: ConfigKey
    failure: str | Phrase | None = None
    written: ConfigRecord | None = None


def count_changed(values: FormValues, outcomes: Sequence[Outcome]) -> int:
    """Count the successful changes, including those in the earlier parts of the same operation."""
    return parse_version(values.get_text("changed")) + sum(not outcome.failure for outcome in outcomes)


def list_excluded(values: FormValues, outcomes: Sequence[Outcome]) -> set[str]:
    """Return the names that the next preview must not select, because they were cleared or submitted."""
    cleared = set(values.get_text(OFFERED_FIELD).split()).difference(values.get_flags(TAKE_PREFIX))
    return cleared | {str(outcome.key) for outcome in outcomes}


def explain_refusal(center: ConfigCenter, request: PageRequest, key: ConfigKey) -> Phrase | None:
    """Return the reason why the viewer cannot change a configuration, if there is one."""
    record = center.catalog.find_record(VersionKey(key))
    if record is not None and record.source:
        return Phrase("managed by %(name)s", name=record.source)
    return Phrase("no write permission") if find_write_refusal(center, request, key) else None


async def apply_selected(
    center: ConfigCenter,
    api: ApiCaller,
    request: PageRequest,
    values: FormValues,
    make_call: Callable[[ConfigKey], ApiCall],
) -> list[Outcome]:
    """Change each selected configuration that is still at its previewed version, and return the outcomes."""
    selected = {parse_config_name(name): name for name in values.get_flags(TAKE_PREFIX)}
    if not selected:
        raise Problem("bad_value", Phrase("nothing was published because no configurations were selected"))

    async def write(key: ConfigKey, version: int) -> None:
        record = center.catalog.find_record(VersionKey(key))
        if record is None or record.version != version:
            raise Problem("conflict", Phrase("it has changed since the preview"))
        call = make_call(key).if_config_unchanged(center.catalog.find_version(VersionKey(key)))
        await api.call_api(request.http, call, request.viewer)

    async def apply(key: ConfigKey, version: int, result_md5: str) -> ConfigRecord | None:
        await center.authorize(request.viewer, key, READ)
        try:
            await write(key, version)
        except Problem as problem:
            if problem.code not in {"conflict", "precondition_failed", "not_found"}:
                raise
            # The same form may have been submitted to another replica, even at the same time.
            await center.confirm_current()
            if not _is_applied(center.catalog, key, version, result_md5):
                raise
        return find_numbered_record(center.catalog, key, version + 1)

    outcomes = []
    for key, name in selected.items():
        version, _, result_md5 = values.get_text(TAKE_PREFIX + name).partition(" ")
        try:
            outcomes.append(Outcome(key, written=await apply(key, parse_version(version), result_md5)))
        except Problem as problem:
            outcomes.append(Outcome(key, problem.detail_phrase))
    return outcomes


def _is_applied(catalog: ConfigCatalog, key: ConfigKey, version: int, result_md5: str) -> bool:
    """Return whether the only change since the previewed version has produced the intended content."""
    previewed, current = find_numbered_record(catalog, key, version), catalog.find_record(VersionKey(key))
    if previewed is None or current is None:
        return False
    return current.version == version + 1 and current.md5 == result_md5 != previewed.md5

"""Previews changes to many configurations, and makes the selected changes one at a time.

The checkbox of each configuration carries the version that was previewed, so the registry stores nothing
between the two requests. A configuration that has changed in the meantime is left alone, and a failure does
not stop the remaining changes.

Browsers do not submit cleared checkboxes, so the form also carries the names of the configurations that it
has offered. This is how the next preview tells an excluded configuration from a new one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.console.configs.pages import find_write_refusal, parse_config_name
from rollbook_registry.incidents.undo import find_numbered_record

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from rollbook.model.configs import ConfigKey
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.configs.core.records import ConfigRecord
    from rollbook_registry.console.framework.api_calls import ApiCall, ApiCaller
    from rollbook_registry.console.framework.forms import FormValues
    from rollbook_registry.console.framework.page_types import PageRequest
    from rollbook_registry.console.views.config_text import DiffLine

TAKE_PREFIX: Final = "take."
OFFERED_FIELD: Final = "offered"
UNDO_PATH: Final = "/console/undo-configs"
MAX_CHANGES: Final = 100
MAX_PREVIEW_CHARACTERS: Final = 500_000
"""A preview ends when its diffs reach this size. It never shows only a part of a selectable change."""
_CONFLICT_CODES: Final = {"conflict", "precondition_failed", "not_found"}


class PlannedChange(NamedTuple):
    """A row of a preview.

    Attributes:
        refusal: The reason why the change cannot be selected.
        warning: The reason why it is not selected by default.
        effect: A description of the outcome, if it is anything other than an ordinary update.
    """

    key: ConfigKey
    version: int
    lines: Sequence[DiffLine] = ()
    refusal: str | Phrase | None = None
    warning: Phrase | None = None
    effect: Phrase | None = None
    deletes: bool = False
    notices: Sequence[Phrase] = ()


class Outcome(NamedTuple):
    """The result for one configuration.

    Attributes:
        written: The version that contains the change, if it succeeded.
        is_repeated: Whether an earlier submission had already made the change.
    """

    key: ConfigKey
    failure: str | Phrase | None = None
    written: ConfigRecord | None = None
    is_repeated: bool = False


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
    make_call: Callable[[ConfigKey, ConfigRecord], Awaitable[ApiCall]],
    is_applied: Callable[[ConfigKey, int], Awaitable[bool]],
) -> list[Outcome]:
    """Change each selected configuration, and return the outcomes.

    ``make_call`` receives the record that was previewed. It must return an API call with a precondition on
    that record, so that the call fails if the configuration changes in the meantime. ``is_applied`` receives
    the number of the previewed version, and returns whether the current version is the intended result.
    """
    selected = {parse_config_name(name): name for name in values.get_flags(TAKE_PREFIX)}
    if not selected:
        raise Problem("bad_value", Phrase("nothing was published because no configurations were selected"))

    async def write(key: ConfigKey, version: int) -> None:
        record = center.catalog.find_record(VersionKey(key))
        if record is None or record.version != version:
            raise Problem("conflict", Phrase("it has changed since the preview"))
        await api.call_api(request.http, await make_call(key, record), request.viewer)

    async def apply(key: ConfigKey, version: int) -> Outcome:
        await center.authorize(request.viewer, key, READ)
        is_repeated = False
        try:
            await write(key, version)
        except Problem as problem:
            if problem.code not in _CONFLICT_CODES:
                raise
            # The same form may have been submitted to another replica, even at the same time.
            await center.confirm_current()
            is_repeated = await is_applied(key, version)
            if not is_repeated:
                raise
        written = find_numbered_record(center.catalog, key, version + 1)
        return Outcome(key, written=written, is_repeated=is_repeated)

    outcomes = []
    for key, name in selected.items():
        try:
            outcomes.append(await apply(key, parse_version(values.get_text(TAKE_PREFIX + name))))
        except Problem as problem:
            outcomes.append(Outcome(key, problem.detail_phrase))
    return outcomes


def parse_version(text: str) -> int:
    """Return a version number, or 0, which matches no version, if the text is not a number."""
    return int(text[:15]) if text.isdecimal() else 0

"""Previews changes to many configurations, and makes the selected changes one at a time.

The checkbox of each configuration carries the version that was previewed, so the registry stores nothing
between the two requests. A configuration that has changed in the meantime is left alone, and a failure does
not stop the remaining changes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.config_access import READ
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.console.configs.pages import find_write_refusal, parse_config_name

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
MAX_CHANGES: Final = 100
MAX_PREVIEW_CHARACTERS: Final = 500_000
"""A preview ends when its diffs reach this size. It never shows only a part of a selectable change."""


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
    key: ConfigKey
    failure: str | Phrase | None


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
) -> list[Outcome]:
    """Change each selected configuration, and return the outcomes.

    ``make_call`` receives the record that was previewed. It must return an API call with a precondition on
    that record, so that the call fails if the configuration changes in the meantime.
    """
    selected = {parse_config_name(name): name for name in values.get_flags(TAKE_PREFIX)}
    if not selected:
        raise Problem("bad_value", Phrase("nothing was published because no configurations were selected"))
    outcomes = []
    for key, name in selected.items():
        failure: str | Phrase | None = None
        try:
            await center.authorize(request.viewer, key, READ)
            record = center.catalog.find_record(VersionKey(key))
            if record is None or str(record.version) != values.get_text(TAKE_PREFIX + name):
                failure = Phrase("it has changed since the preview")
            else:
                await api.call_api(request.http, await make_call(key, record), request.viewer)
        except Problem as problem:
            failure = problem.detail_phrase
        outcomes.append(Outcome(key, failure))
    return outcomes

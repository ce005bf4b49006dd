"""Translates the API's codes and field names that pages show as words. Unlike messages, they never change."""

from typing import Final

from rollbook.phrases import gettext_noop
from rollbook_registry.console.text.translation import gettext

_LABELS: Final = frozenset(
    {
        # Delivery states
        gettext_noop("write failed"),
        gettext_noop("reload failed"),
        gettext_noop("write pending"),
        gettext_noop("reload pending"),
        gettext_noop("file kept"),
        # Fields of a configuration
        gettext_noop("type"),
        gettext_noop("description"),
        gettext_noop("tags"),
        gettext_noop("app"),
        gettext_noop("recipients"),
        # Permissions
        gettext_noop("read"),
        gettext_noop("propose"),
        gettext_noop("write"),
        gettext_noop("write-only"),
        gettext_noop("configurations"),
        gettext_noop("services"),
        gettext_noop("configurations and services"),
        gettext_noop("administrator"),
        # Errors
        gettext_noop("not found"),
        gettext_noop("bad value"),
        gettext_noop("forbidden"),
        gettext_noop("conflict"),
        gettext_noop("unknown instance"),
        gettext_noop("too large"),
    }
)


def translate_code(code: str) -> str:
    label = code.replace("_", " ")
    return gettext(label) if label in _LABELS else label

"""Chooses the language of a request and translates the console's messages into it.

Messages are written in English, with named placeholders such as ``%(service)s``. ``make translations``
extracts them, along with the phrases that the console shares with the API (see `rollbook.phrases`), and
compiles the catalogs in ``locales``. A catalog is loaded when a viewer first needs it.
"""

import re
from contextvars import ContextVar
from functools import cache
from gettext import NullTranslations, translation
from pathlib import Path
from typing import Final

from rollbook.phrases import Phrase, gettext_noop

ENGLISH: Final = "en"
LANGUAGES: Final = {ENGLISH: "English", "zh-CN": "简体中文"}
LANGUAGE_COOKIE: Final = "rollbook-language"
LOCALE_DIRECTORY: Final = Path(__file__).parents[1] / "locales"

LANGUAGE: Final = ContextVar("language", default=ENGLISH)
"""The language of the current request."""

_BY_PRIMARY_TAG: Final = {tag.partition("-")[0]: tag for tag in LANGUAGES} | {"*": ENGLISH}
_LANGUAGE_RANGE: Final = re.compile(r"([a-z]+|\*)(?:-[a-z0-9-]+)?(?:\s*;\s*q=([01](?:\.[0-9]*)?))?")
_PLACEHOLDER: Final = re.compile(r"%\((\w+)\)s")
_ROLES_FLAG: Final = re.compile(r" ?[(\uff08]--(?:service-roles|administrator-accounts)[)\uff09]")
_WORD: Final = re.compile(r"[a-z']+[,:;]?(?: |$)")

_FIELD_WORDS: Final = {
    **dict.fromkeys(("content", "text"), gettext_noop("content")),
    **dict.fromkeys(("dataId", "data_id"), gettext_noop("data ID")),
    "app": gettext_noop("application"),
    "description": gettext_noop("description"),
    "group": gettext_noop("group"),
    "namespace": gettext_noop("namespace"),
    "note": gettext_noop("change note"),
    "password": gettext_noop("password"),
    "percent": gettext_noop("percentage"),
    "service": gettext_noop("service"),
    "tags": gettext_noop("tags"),
    "username": gettext_noop("username"),
}
"""The fields whose errors can appear away from their inputs. Any other field is called "value"."""


def choose_language(chosen: str, accept_language: str) -> str:
    """Return the viewer's choice, or else the best match for ``Accept-Language``, ignoring regions."""
    if chosen in LANGUAGES:
        return chosen
    best, best_quality = ENGLISH, 0.0
    for item in accept_language.lower().split(","):
        found = _LANGUAGE_RANGE.fullmatch(item.strip())
        if found and found[1] in _BY_PRIMARY_TAG and (quality := float(found[2] or 1)) > best_quality:
            best, best_quality = _BY_PRIMARY_TAG[found[1]], quality
    return best


@cache
def _load_catalog(language: str) -> NullTranslations:
    if language == ENGLISH:
        return NullTranslations()
    return translation("console", LOCALE_DIRECTORY, [language.replace("-", "_")])


def gettext(message: str, /, **values: object) -> str:
    """Translate a message and fill in its placeholders. The result is plain text, which templates escape."""
    text = message and _load_catalog(LANGUAGE.get()).gettext(message)  # the empty ID is the catalog's header
    return text % values if values else text


def ngettext(singular: str, plural: str, count: int, /, **values: object) -> str:
    text = _load_catalog(LANGUAGE.get()).ngettext(singular, plural, count)
    return text % values if values else text


class _StartsWithName(str):
    """A message that `capitalize_first` must leave alone, because names are case-sensitive."""

    __slots__ = ()


def translate(text: str | Phrase) -> str:
    """Render a phrase in the current language. A plain string may be user text, so it is never translated.

    The placeholder ``field`` contains the name of an API field, which is replaced with a readable label.
    """
    if not isinstance(text, Phrase):
        return text
    values = dict(text.values)
    if "field" in values:
        name = str(values["field"]).rpartition(".")[2]
        values["field"] = Phrase(_FIELD_WORDS.get(name, gettext_noop("value")))
    texts = {name: translate(value) for name, value in values.items() if isinstance(value, Phrase)}
    message = _ROLES_FLAG.sub("", gettext(text.template, **values | texts))  # Users cannot set these flags.
    first = _PLACEHOLDER.match(gettext(text.template))
    if first and (first[1] not in texts or isinstance(texts[first[1]], _StartsWithName)):
        return _StartsWithName(message)
    return message


def capitalize_first(text: str) -> str:
    """Capitalize a message, unless it starts with a name or with something other than a word."""
    if isinstance(text, _StartsWithName) or not _WORD.match(text):
        return text
    return text[:1].upper() + text[1:]


def ngettext_noop(singular: str, plural: str) -> tuple[str, str]:
    return singular, plural


_COUNTS: Final = {
    "address": ngettext_noop("%(count)s address", "%(count)s addresses"),
    "character": ngettext_noop("%(count)s character", "%(count)s characters"),
    "client": ngettext_noop("%(count)s client", "%(count)s clients"),
    "configuration": ngettext_noop("%(count)s configuration", "%(count)s configurations"),
    "instance": ngettext_noop("%(count)s instance", "%(count)s instances"),
    "item": ngettext_noop("%(count)s item", "%(count)s items"),
    "minute": ngettext_noop("%(count)s minute", "%(count)s minutes"),
    "more configuration": ngettext_noop("%(count)s more configuration", "%(count)s more configurations"),
    "more item": ngettext_noop("%(count)s more item", "%(count)s more items"),
    "override": ngettext_noop("%(count)s override", "%(count)s overrides"),
    "pod": ngettext_noop("%(count)s pod", "%(count)s pods"),
    "request": ngettext_noop("%(count)s request", "%(count)s requests"),
    "service": ngettext_noop("%(count)s service", "%(count)s services"),
    "subscriber": ngettext_noop("%(count)s subscriber", "%(count)s subscribers"),
}


def format_quantity(count: int, noun: str) -> str:
    """Format a count and a noun, such as ``2 clients``, in the current language."""
    singular, plural = _COUNTS[noun]
    return ngettext(singular, plural, count, count=format(count, ","))

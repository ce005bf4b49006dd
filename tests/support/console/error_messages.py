"""Provokes the errors of a form, and finds wording that is not meant for the person who reads it."""

import re
from functools import cache
from pathlib import Path

from tests.support.console import catalogs

_SCRIPT = Path(__file__).with_suffix(".js").read_text()

_API_NAME = re.compile(
    r"\b(?:[a-z]+[A-Z]\w*|\w*[a-z]_[a-z]\w*|[a-z]+\.[a-z]{4,}|If-[\w-]+|omitted)\b", re.ASCII
)
"""Matches ``newPassword``, ``end_sessions``, ``check.path``, and the terms of HTTP preconditions."""


async def provoke_errors(button, values=()):
    """Return the English and Chinese messages that the values cause in the fields of a button's form."""
    return await button.evaluate(_SCRIPT, list(values))


def _find_words(text):
    return set(re.findall(r"(?<![\w-])[A-Za-z]{2,}(?![\w-])", text, re.ASCII))


@cache
def _list_terms():
    """Return the English words that the Chinese translation uses on purpose, such as "Nacos"."""
    texts = [str(message.string) for message in catalogs.read_catalog(catalogs.CATALOGS[0]) if message.id]
    return _find_words(re.sub(r"%\(\w+\)s|\{\w+\}|<code.*?</code>|<.*?>", " ", " ".join(texts)))


def find_wording_faults(english, chinese, names):
    """Return a description of each fault in a message that can mention ``names``."""
    faults = set()
    for text in (english, chinese):
        for name in names:
            mentions = re.findall(rf"\b{re.escape(name)}\b", text, re.ASCII | re.IGNORECASE)
            faults |= {f"changed case of {name}: {text:.300}" for mention in mentions if mention != name}
        faults |= {f"API name {name}: {text:.300}" for name in _API_NAME.findall(text)}
    if words := _find_words(chinese) - _list_terms() - _find_words(" ".join(names)):
        faults.add(f"English {sorted(words)}: {chinese:.300}")
    return faults

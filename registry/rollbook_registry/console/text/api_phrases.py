"""Translates phrases that the console shares with the API, such as the reasons for an instance's health.

The API must stay in English, so these phrases are recognized and translated only when a page shows them. A
phrase can contain either a ``name``, which is kept as it is, or another ``phrase``. Anything that is not
listed here, such as an error from the operating system, is shown in English.
"""

from __future__ import annotations

from typing import Final

from rollbook_registry.console.text.translation import ENGLISH, LANGUAGE, gettext, gettext_noop

PHRASES: Final = (
    # Instance health
    gettext_noop("its heartbeats and health check are passing"),
    gettext_noop("its publisher has stopped sending heartbeats"),
    gettext_noop("its heartbeats are arriving, but its health check is failing"),
    gettext_noop("its publisher has not reported a passing health check yet"),
    gettext_noop("its sidecar has not run a health check yet, but its readiness probe is passing"),
    gettext_noop("its sidecar has not run a health check yet, and its readiness probe is missing or failing"),
    gettext_noop("its sidecar is sending heartbeats for the pod, but does not check this port"),
    gettext_noop("its sidecar has stopped sending heartbeats and does not check this port"),
    gettext_noop("it is registered only by the operator"),
    gettext_noop("it is registered only by the operator, which has stopped sending heartbeats"),
    gettext_noop("it is a persistent instance with no health check result"),
    gettext_noop("the registry's last health check passed"),
    gettext_noop("the registry's last health check failed"),
    gettext_noop("its sidecar is not sending heartbeats"),
    gettext_noop("the operator has excluded its pod from all services"),
    gettext_noop("the operator registered its pod with a different address"),
    gettext_noop("this entry reports the health of a pod that the operator registered"),
    gettext_noop("a newer entry for the same instance takes precedence"),
    gettext_noop("an identical entry is already registered"),
    gettext_noop("its replica is unreachable, and another publisher has registered the same instance"),
    gettext_noop("it is an imported copy, and a persistent instance takes precedence"),
    gettext_noop("this entry holds the result of a health check"),
    gettext_noop("the registry that it was imported from reports it as unhealthy"),
    gettext_noop("its pod is not ready"),
    gettext_noop("it is disabled"),
    gettext_noop("it is not registered now, and the registry has no recent record of its removal"),
    gettext_noop("not listed: %(phrase)s"),
    gettext_noop("its pod is confirmed gone, so its registrations are rejected"),
    gettext_noop("its pod is terminating, so its registrations are rejected"),
    gettext_noop("an override set by %(phrase)s takes precedence over its registered settings"),
    gettext_noop("it was imported from %(name)s"),
    # Removals and their authors
    gettext_noop("its publisher deregistered it"),
    gettext_noop("its publisher shut down"),
    gettext_noop("its publisher disconnected without deregistering it"),
    gettext_noop("an administrator removed it"),
    gettext_noop("its heartbeats stopped"),
    gettext_noop("its pod was terminating"),
    gettext_noop("its pod was gone"),
    gettext_noop("the pod at its address was gone"),
    gettext_noop("a newer publisher replaced it"),
    gettext_noop("its publisher did not reconnect after a registry replica was lost"),
    gettext_noop("its registration ended while this replica was restarting"),
    gettext_noop("its persistent registration was deleted"),
    gettext_noop("it was removed because %(phrase)s"),
    gettext_noop("%(phrase)s removed it"),
    gettext_noop("a client at %(name)s"),
    gettext_noop("a Nacos client"),
    gettext_noop("an administrator"),
    # Outages, drift, and rejected clients
    gettext_noop("its last instance stopped sending heartbeats"),
    gettext_noop("its last instance disconnected without deregistering"),
    gettext_noop("its last pod ended without deregistering"),
    gettext_noop("its last instance did not reconnect after a registry replica was lost"),
    gettext_noop("it has subscribers but no instances"),
    gettext_noop("it has subscribers but no healthy instance"),
    gettext_noop("it has subscribers, but all its healthy instances are offline"),
    gettext_noop("the pod is ready but is not sending heartbeats"),
    gettext_noop("the pod is confirmed gone, but requests are still being made on its behalf"),
    gettext_noop("the pod has been terminating for too long"),
    gettext_noop("Raise the limit, or find out why clients need more than it allows."),
    gettext_noop("Set it to true if these clients need configurations."),
    gettext_noop("Give these clients credentials, or set it to read or write. Dubbo needs write access."),
    gettext_noop(
        "Give these clients a username and password. Logins are required if this is true or --auth is users."
    ),
    gettext_noop(
        "Set it to true, along with --nacos (registry.nacos.enabled), if these clients need the Nacos API."
    ),
    gettext_noop("Enable TLS in these clients, or set it to false while you migrate them."),
    gettext_noop("Add a rule for these clients, or move them to a namespace that they are allowed to use."),
    gettext_noop("Give these clients a role that covers their services."),
    gettext_noop(
        "Port 9848 needs TCP forwarding. Switch the proxy or service mesh in front of it from HTTP/2 to TCP."
    ),
    # Configurations
    gettext_noop("up to date"),
    gettext_noop("out of date"),
    gettext_noop("not received"),
    gettext_noop("write failed"),
    gettext_noop("reload failed"),
    gettext_noop("write pending"),
    gettext_noop("reload pending"),
    gettext_noop("file kept"),
    gettext_noop("type"),
    gettext_noop("description"),
    gettext_noop("tags"),
    gettext_noop("app"),
    gettext_noop("recipients"),
    gettext_noop("managed by %(name)s"),
    gettext_noop("no write permission"),
    gettext_noop("The gray releases of %(name)s are not included"),
    # Permissions
    gettext_noop("read"),
    gettext_noop("write"),
    gettext_noop("write-only"),
    gettext_noop("configurations"),
    gettext_noop("services"),
    gettext_noop("configurations and services"),
    gettext_noop("administrator"),
    gettext_noop("role %(name)s"),
    # Headings of error pages
    gettext_noop("not found"),
    gettext_noop("bad value"),
    gettext_noop("forbidden"),
    gettext_noop("conflict"),
    gettext_noop("unknown instance"),
    gettext_noop("too large"),
)
_PATTERNS: Final = [
    (phrase, field, *phrase.split(f"%({field})s"))
    for phrase in PHRASES
    for field in ("phrase", "name")
    if f"%({field})s" in phrase
]
_MAX_LENGTH: Final = 1000
"""Bounds the recursion, because clients control parts of a phrase."""


def translate_phrase(text: str) -> str:
    """Translate a phrase, or several that are separated by semicolons. The result is plain text."""
    if LANGUAGE.get() == ENGLISH or len(text) > _MAX_LENGTH:
        return text
    return gettext("; ").join(map(_translate_part, text.split("; ")))


def translate_unless_name(text: str) -> str:
    """Translate a phrase such as "an administrator", but not a username, even if it is "app"."""
    return translate_phrase(text) if " " in text else text


def _translate_part(text: str) -> str:
    for separator in (" (", ": "):
        known, found, details = text.partition(separator)
        if known in PHRASES:
            return gettext(known) + found + details
    for phrase, field, before, after in _PATTERNS:
        if text.startswith(before) and text.endswith(after):
            value = text.removeprefix(before).removesuffix(after)
            return gettext(phrase, **{field: translate_unless_name(value) if field == "phrase" else value})
    return text

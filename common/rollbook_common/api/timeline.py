"""The responses of the timeline, and of the search for changes that may have caused an outage."""

from __future__ import annotations

from typing import Final

import msgspec

from rollbook.model.configs import FORMAL, ConfigKey
from rollbook.model.identifiers import ServiceKey

CONFIG: Final = "config"
SERVICE: Final = "service"

SUSPECT_SECONDS: Final = 30 * 60
"""The length of the period before an outage in which a change is considered a possible cause."""


class TimelineEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A change to a configuration, or an event of a service. `kind` is `config` or `service`.

    For a configuration, `name` is the data ID, and `action` is `published`, `deleted`, or `rolled_back`. For
    a service, `action` is `offline`, `online`, `split_changed`, `split_removed`, or the reason of an event,
    and `instance` is the key of the affected instance. `at` is a Unix timestamp.
    """

    at: float
    kind: str
    namespace: str
    group: str
    name: str
    action: str
    author: str = ""
    note: str = ""
    version: int = 0
    restored_version: int = 0
    gray: str = FORMAL
    instance: str = ""

    @property
    def config(self) -> ConfigKey:
        return ConfigKey(self.namespace, self.group, self.name)

    @property
    def service(self) -> ServiceKey:
        return ServiceKey(self.namespace, self.group, self.name)


class TimelineRow(msgspec.Struct, kw_only=True):
    """A single entry or a burst of related entries, newest first. `actions` counts the entries by action."""

    entries: list[TimelineEntry]
    actions: dict[str, int]


class Horizon(msgspec.Struct, frozen=True, kw_only=True):
    """The time before which entries of one `kind` may be missing.

    If `name` is set, the horizon applies only to that service or configuration, whose history is shorter.
    """

    kind: str
    since: float
    name: str = ""


class Timeline(msgspec.Struct, kw_only=True):
    """One page of the timeline, newest first. To fetch the next page, pass `next` as `until`.

    `next` is empty on the last page. `silent_replicas` lists the replicas that did not respond when asked
    which configurations the selected service uses.
    """

    rows: list[TimelineRow] = []
    next: str = ""
    horizons: list[Horizon] = []
    silent_replicas: list[int] = []


class Suspect(msgspec.Struct, kw_only=True):
    """A change to a configuration that a service's instances were watching shortly before its outage.

    `previous_version` is the version to roll back to, or 0 if there is none. `is_current` is false if the
    configuration has changed again since, and `is_undone` is true if it has its earlier content again.
    """

    change: TimelineEntry
    previous_version: int
    is_current: bool
    is_undone: bool


class Suspects(msgspec.Struct, kw_only=True):
    """The changes in the 30 minutes before an outage, newest first. They are leads, not proven causes.

    The list is empty if the service is not down. It can lack changes from before `recorded_since`, which is
    usually the last restart, and changes whose clients were connected to one of the `silent_replicas`.
    """

    suspects: list[Suspect] = []
    recorded_since: float = 0.0
    silent_replicas: list[int] = []

"""Tests which version of a configuration is the suspect, and which version to roll back to."""

from __future__ import annotations

import math

import pytest

from rollbook_registry.configs.core.records import ConfigRecord
from rollbook_registry.incidents.core.suspect_rules import FailureTimes, choose_version

NOW = 1_000_000
DAY = 86_400
RUNNING = FailureTimes(NOW, NOW + 100, ready_at=NOW - 3 * DAY, created_at=NOW - 3 * DAY - 10)
STARTING = RUNNING._replace(created_at=NOW - 10)

CASES = {
    "a running pod worked with the previous version": (RUNNING, {300: "b", 60: "c"}, (3, 2)),
    "a starting pod has tested neither version": (STARTING, {300: "b", 60: "c"}, (3, 1)),
    "a restart exposes an old change": (STARTING, {2 * DAY: "b", DAY: "c"}, (3, 2)),
    "an old change does not explain a running pod": (RUNNING, {DAY: "b"}, None),
    "rolled back content is skipped": (RUNNING, {300: "b", 200: "a", 60: "c"}, (4, 3)),
    "the same mistake is made again": (RUNNING, {300: "b", 200: "a", 60: "b"}, (4, 3)),
    "a rollback is not reverted": (RUNNING, {400: "b", 300: "c", 60: "b"}, (4, 0)),
    "a successful fix is not a suspect": (RUNNING._replace(ready_at=NOW - 99), {300: "b", 200: "a"}, None),
    "broken content is skipped": (RUNNING, {300: "broken", 60: "c"}, (3, 1)),
    "the same content is not a change": (RUNNING, {60: "a"}, None),
    "a deletion is restored": (RUNNING, {60: ""}, (2, 1)),
    "a deletion has been restored": (RUNNING, {60: "", -20: "a"}, (2, "undone")),
    "a failed fix does not become the suspect": (RUNNING, {60: "b", -20: "c"}, (2, 1)),
    "a second mistake prolongs the failure": (RUNNING, {60: "b", -20: "a", -40: "c"}, (4, 3)),
    "a change after the last crash is ignored": (RUNNING, {-200: "b"}, None),
}


@pytest.mark.parametrize(("times", "changes", "expected"), CASES.values(), ids=CASES)
def test_the_suspect_and_its_rollback(times, changes, expected):
    """``changes`` maps the seconds before the failure to the content. Version 1 has the content `a`."""
    versions = [
        ConfigRecord(version=number, md5=content, changed_at=NOW - age)
        for number, (age, content) in enumerate(({4 * DAY: "a"} | changes).items(), 1)
    ]
    found = choose_version(versions[::-1], times, (0, math.inf), lambda record: record.md5 == "broken")
    assert (found and (found.record.version, "undone" if found.is_undone else found.roll_back_to)) == expected

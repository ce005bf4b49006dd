"""Tests which version of a configuration is the suspect, and which version to roll back to."""

import math

import pytest

from rollbook_common.api.timeline import Suspect, Suspects, TimelineEntry
from rollbook_registry.configs.core.records import Annotation, ConfigRecord
from rollbook_registry.incidents.core.suspect_rules import NEVER, FailureTimes, choose_version

NOW = 1_000_000
DAY = 86_400
RUNNING = FailureTimes(NOW, NOW + 100, cleared_at=NOW - 3 * DAY)
RESTARTED = RUNNING._replace(cleared_at=NOW - 99)
RESTARTED_TWICE = RESTARTED._replace(starts=[RUNNING.cleared_at, RESTARTED.cleared_at])
UNKNOWN = RUNNING._replace(cleared_at=0)

FLAPPING = RUNNING._replace(failures=[NOW - 200])
STARTED_WITH_C = RUNNING._replace(cleared_at=NOW - 250)
HEALTHY = RUNNING._replace(since=NEVER, latest=NEVER, window=math.inf)

CASES = {
    "the previous version need not be cleared": (
        RUNNING,
        {300: "b", 60: "c"},
        (3, 2),
    ),
    "an untested change is a suspect at any age": (RUNNING, {2 * DAY: "b", DAY: "c"}, (3, 2)),
    "a recent cleared change is a suspect": (RESTARTED, {300: "b"}, (2, 0)),
    "a cleared change leads to a version that worked": (RESTARTED_TWICE, {300: "b"}, (2, 1)),
    "a cleared fix does not lead to the mistake": (RESTARTED_TWICE, {400: "b", 300: "c"}, (3, 1)),
    "a cleared rollback does not lead to a failed rollback": (
        RESTARTED_TWICE._replace(latest=NOW + 200),
        {600: "b", 500: "c", 400: "restore b", 300: "restore c", -20: "d", -40: "restore c"},
        (7, 1),
    ),
    "an old cleared change is not": (RESTARTED, {DAY: "b"}, None),
    "without pods, the previous version is restored": (UNKNOWN, {300: "b", 60: "c"}, (3, 2)),
    "without pods, an old change is not a suspect": (UNKNOWN, {DAY: "b"}, None),
    "a rollback that fails leads to the next version": (RUNNING, {300: "b", 60: "c", -20: "b"}, (4, 1)),
    "a brief recovery does not lead back": (FLAPPING, {400: "b", 300: "c", 60: "restore b"}, (4, 1)),
    "every version has been tried": (RUNNING, {300: "b", 60: "c", -20: "b", -40: "a"}, (5, 0)),
    "a bad version repeats older content": (STARTED_WITH_C, {400: "b", 300: "c", 60: "b"}, (4, 3)),
    "a rollback breaks a working service": (STARTED_WITH_C, {400: "b", 300: "c", 60: "restore b"}, (4, 3)),
    "the same mistake is made again": (FLAPPING, {300: "b", 150: "restore a", 60: "b"}, (4, 3)),
    "broken content is skipped": (RESTARTED, {300: "broken", 60: "c"}, (3, 1)),
    "the same content is not a change": (RUNNING, {60: "a"}, None),
    "a deletion is restored": (RUNNING, {60: ""}, (2, 1)),
    "a deletion has been restored": (RUNNING, {60: "", -200: "a"}, (2, "undone")),
    "a failed fix is rolled back first": (RUNNING, {60: "b", -20: "c"}, (3, 2)),
    "a second mistake prolongs the failure": (RUNNING, {60: "b", -20: "a", -40: "c"}, (4, 3)),
    "a change after the last crash is ignored": (RUNNING, {-200: "b"}, None),
    "a later mistake skips the undone versions": (RUNNING, {500: "b", 400: "c", 300: "a", 60: "d"}, (5, 4)),
    "a rollback to a bad version has a way back": (RUNNING, {500: "b", 400: "a", -20: "restore b"}, (4, 3)),
    "a recovery ends the search": (RESTARTED, {500: "b", 400: "c", 300: "restore b"}, (4, 0)),
    "without pods, a minute ends the search": (UNKNOWN, {500: "b", 400: "c", 300: "b"}, (4, 0)),
    "without pods, a brief recovery does not": (UNKNOWN, {500: "b", 400: "c", 30: "b"}, (4, 1)),
    "a service that is not failing has recovered": (HEALTHY, {500: "b", 400: "c", 300: "b"}, (4, 0)),
    "unless an instance fails after the rollback": (
        HEALTHY._replace(failures=[NOW - 200]),
        {500: "b", 400: "c", 300: "b"},
        (4, 1),
    ),
    "a rollback of a rollback has worked": (RESTARTED, {500: "b", 400: "a", 300: "b"}, (4, 0)),
    "a version that started but then failed is not a way back": (
        STARTED_WITH_C._replace(failures=[NOW - 100]),
        {400: "b", 300: "c", 60: "restore b"},
        (4, 1),
    ),
    "a failed rollback of a rollback is skipped": (
        RUNNING,
        {500: "b", 400: "restore a", 10: "restore b", -20: "c"},
        (5, 3),
    ),
    "it is also skipped without pods": (
        UNKNOWN,
        {500: "b", 400: "restore a", 10: "restore b", -20: "c"},
        (5, 3),
    ),
    "it is also skipped at a later failure": (
        UNKNOWN,
        {DAY + 500: "b", DAY + 400: "a", DAY + 300: "b", DAY: "c", 60: "d", -20: "c"},
        (7, 3),
    ),
    "restored content that has worked is a way back": (
        UNKNOWN,
        {DAY + 500: "b", DAY + 400: "a", DAY: "b", 60: "c"},
        (5, 4),
    ),
    "so is restored content that pods have started with": (
        FLAPPING,
        {500: "b", 400: "restore a", 300: "restore b", 150: "restore a", 60: "c"},
        (6, 5),
    ),
    "an old rollback has not broken the service": (
        RUNNING._replace(cleared_at=NOW - 2 * DAY),
        {3 * DAY: "b", DAY: "restore a"},
        (3, 0),
    ),
}


def make_record(number, age, content):
    md5 = content.removeprefix("restore ")
    annotation = Annotation(version=number, restored_version=1) if md5 != content else None
    return ConfigRecord(version=number, md5=md5, changed_at=NOW - age, annotation=annotation)


@pytest.mark.parametrize(("times", "changes", "expected"), CASES.values(), ids=CASES)
def test_the_suspect_and_its_rollback(times, changes, expected):
    """``changes`` maps the seconds before the failure to the content. Version 1 has the content `a`."""
    versions = [
        make_record(number, age, content)
        for number, (age, content) in enumerate(({4 * DAY: "a"} | changes).items(), 1)
    ]
    found = choose_version(versions[::-1], times, (0, math.inf), lambda record: record.md5 == "broken")
    assert (found and (found.record.version, "undone" if found.is_undone else found.roll_back_to)) == expected


@pytest.mark.parametrize("times", [RUNNING, RESTARTED, UNKNOWN, FLAPPING, HEALTHY])
@pytest.mark.parametrize("how", ["", "restore "], ids=["published", "restored"])
@pytest.mark.parametrize("sequence", ["bca", "bcba", "baca", "baba", "bacaa", "bcaca"])
@pytest.mark.parametrize("last_age", [600, 20, -20])
def test_a_version_that_was_rolled_back_is_never_offered(times, how, sequence, last_age):
    versions = [make_record(1, 4 * DAY, "a")]
    for n, content in enumerate(sequence):
        is_repeated = any(each.md5 == content for each in versions)
        age = last_age + len(sequence) - n
        versions.insert(0, make_record(n + 2, age, how * is_repeated + content))
    found = choose_version(versions, times, (0, math.inf), lambda _: False)
    assert found.roll_back_to == 0
    assert all(each.is_undone for each in found.earlier)


def test_a_rollback_is_recognized_after_its_target_has_left_the_history():
    versions = [make_record(4, 60, "c"), make_record(3, 200, "restore a"), make_record(2, 300, "b")]
    found = choose_version(versions, RUNNING, (0, math.inf), lambda _: False)
    assert [(each.version, each.is_undone) for each in found.earlier] == [(3, False), (2, True)]


@pytest.mark.parametrize("is_cleared", [True, False])
def test_a_rollback_that_has_worked_needs_no_remedy(is_cleared):
    change = TimelineEntry(
        at=NOW, kind="config", namespace="n", group="g", name="a", action="rolled_back", restored_version=2
    )
    latest = Suspect(
        change=change, previous_version=1, is_current=True, is_undone=False, is_cleared=is_cleared
    )
    assert Suspects(instance_failed_at=NOW + 3).needs_remedy(latest) != is_cleared

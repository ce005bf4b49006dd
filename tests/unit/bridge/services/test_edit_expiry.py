"""The rules that decide when the bridge restarts the timer with which Nacos expires an edit."""

import msgspec
import pytest

from rollbook.model import Instance
from rollbook_bridge.services.edit_expiry import EDIT_LIFETIME, PUSH_DELAY, RENEWAL_INTERVAL, ServiceEdits
from rollbook_common.nacos_client.copy_marks import mark_export

COPY = mark_export(Instance(key="10.0.0.1:80:A", ip="10.0.0.1", port=80, metadata={"sourceClusterId": "a"}))
COPIES = {COPY.key: COPY}
EDITED_LISTS = [[], *([msgspec.structs.replace(COPY, **edit)] for edit in ({"weight": 5}, {"metadata": {}}))]


def observe(*steps, edits=None, now=0):
    edits = edits or ServiceEdits()
    for copies, listed in steps:
        edits.observe(copies, listed, is_starting=False, now=now)
    return edits


def test_an_unedited_copy_needs_a_timer_only_when_it_is_withdrawn():
    edits = observe((COPIES, []), (COPIES, [COPY]))
    assert edits.take_due(1000) == {}
    observe(({}, [COPY]), edits=edits)
    assert [edits.take_due(0), edits.take_due(1000)] == [COPIES, {}]
    assert edits.is_obsolete(0)


@pytest.mark.parametrize("listed", EDITED_LISTS)
def test_the_timer_of_an_edited_copy_is_restarted_before_it_runs_out(listed):
    edits = observe((COPIES, [COPY]), (COPIES, listed))
    restarts = [now for now in range(100) if edits.take_due(now)]
    assert restarts == list(range(2, 100, int(RENEWAL_INTERVAL)))


@pytest.mark.parametrize("listed", EDITED_LISTS)
def test_the_edit_of_an_earlier_instance_is_left_to_expire(listed):
    assert observe((COPIES, listed), (COPIES, listed)).take_due(1000) == {}


def test_the_edit_of_an_offline_native_instance_is_not_taken_over():
    edits = ServiceEdits()
    edits.observe(COPIES, [], is_starting=True, now=0)
    assert edits.take_due(PUSH_DELAY) == COPIES
    edits.disown(COPY.key)
    assert observe((COPIES, []), edits=edits).take_due(1000) == {}


@pytest.mark.parametrize(("absence", "expected"), [(10, COPIES), (EDIT_LIFETIME, {})])
def test_a_copy_that_returns_soon_keeps_its_edit(absence, expected):
    edits = observe((COPIES, [COPY]), (COPIES, []), ({}, []))
    edits.take_due(0)
    assert edits.is_obsolete(absence) == (not expected)
    assert observe((COPIES, []), edits=edits, now=absence).take_due(absence + PUSH_DELAY) == expected

"""Tests for recording Kubernetes Events on pods."""

import asyncio
import datetime as dt
import re
from unittest import mock

import pytest
from tests.support.programs.retained_memory import measure_retained_mib

from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator import retry
from rollbook_operator.kube_clients import event_recorder
from rollbook_operator.kube_clients.event_recorder import (
    EventRecorder,
    ObjectReference,
    make_event_name,
    make_kubernetes_event,
)
from rollbook_operator.pods.controller import TrackedPod
from rollbook_operator.pods.silent_sidecars import MAX_SILENT_PODS, MIN_SILENCE, warn_silent_pods

NOW = dt.datetime(2026, 1, 2, 3, 4, 5, 678, tzinfo=dt.UTC)
SUBDOMAIN = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")


async def wait_until_posted(recorder):
    await recorder._queue.join()


@pytest.mark.parametrize(
    "name", ["site", "a" * 199 + "-b", "a" * 199 + ".b", "a" * 197 + "--.b", "a.b-" * 60]
)
def test_event_name_is_valid_after_truncating_the_pod_name(name):
    made = make_event_name(name, "0123456789abcdef")
    assert SUBDOMAIN.fullmatch(made)
    assert len(made) <= 253


def test_event_refers_to_the_pod_within_kubernetes_limits():
    event = make_kubernetes_event(
        ObjectReference("v1", "Pod", "shop", "p" * 253, "u"),
        reason="BadAnnotation",
        note="€" * 2000,
        is_warning=True,
        instance="me",
        now=NOW,
        suffix="abc",
    )
    assert event["regarding"] == {
        "apiVersion": "v1",
        "kind": "Pod",
        "namespace": "shop",
        "name": "p" * 253,
        "uid": "u",
    }
    assert len(event["note"].encode()) <= 1024
    assert event["note"].endswith("…")
    assert len(event["metadata"]["name"]) <= 253
    assert event["eventTime"] == "2026-01-02T03:04:05.000678Z"


async def test_each_warning_is_posted_once_despite_errors(kube, kube_server, monkeypatch):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    monkeypatch.setattr(event_recorder, "MAX_REMEMBERED_WARNINGS", 2)
    kube_server.failures["POST", "/apis/events.k8s.io/v1/namespaces/shop/events"] = [500]
    recorder = EventRecorder(kube, instance="me")
    task = asyncio.create_task(recorder.post_queued_events())

    def warn(uid, note):
        return recorder.record_pod_warning(
            namespace="shop", name="a", uid=uid, reason="BadAnnotation", note=note
        )

    assert [warn("u1", "x"), warn("u1", "x"), warn("u1", "y"), warn("u2", "x")] == [True, False, True, True]
    await wait_until_posted(recorder)
    task.cancel()
    assert [(e["regarding"]["uid"], e["note"]) for e in kube_server.events] == [
        ("u1", "x"),
        ("u1", "y"),
        ("u2", "x"),
    ]
    # The deduplication cache is bounded, so the oldest warning has been evicted.
    assert warn("u1", "x")


def test_silent_sidecar_creates_an_event(rig):
    pods = {uid: TrackedPod("shop", f"pod-{uid}") for uid in ("a", "b")}
    silent = {"a": MIN_SILENCE, "b": MIN_SILENCE - 1, "unknown": MIN_SILENCE}
    warn_silent_pods(silent, pods, rig.events)
    ((uid, reason, note),) = rig.events.notes
    assert (uid, reason) == ("a", "NoHeartbeat")
    assert "its sidecar's heartbeats are not reaching the registry" in note


def test_number_of_events_for_silent_sidecars_is_limited(rig):
    pods = {str(n): TrackedPod("shop", str(n)) for n in range(2 * MAX_SILENT_PODS)}
    warn_silent_pods(dict.fromkeys(pods, MIN_SILENCE), pods, rig.events)
    assert len(rig.events.notes) == MAX_SILENT_PODS


@pytest.mark.parametrize(
    "error",
    [
        KubeError(
            403, "Forbidden", "unable to create new content in namespace shop because it is being terminated"
        ),
        KubeError(404, "NotFound", 'namespaces "shop" not found'),
    ],
)
async def test_an_event_in_a_deleted_namespace_is_not_retried(error):
    kube = mock.Mock(request=mock.AsyncMock(side_effect=error))
    recorder = EventRecorder(kube, instance="operator")
    recorder.record_pod_warning(namespace="shop", name="a", uid="1", reason="NoHeartbeat", note="silent")
    posting = asyncio.create_task(recorder.post_queued_events())
    await wait_until_posted(recorder)
    posting.cancel()
    assert kube.request.await_count == 1


def test_the_notes_of_remembered_warnings_are_not_kept(monkeypatch):
    monkeypatch.setattr(event_recorder.log, "warning", lambda *_, **__: None)
    recorder = EventRecorder(mock.Mock(), instance="me")

    def warn(n):
        recorder.record_pod_warning(namespace="shop", name="a", uid="u", reason="Bad", note=f"{n:100000}")

    assert measure_retained_mib(warn, 50) < 1

"""Tests which pods without a sidecar are reported."""

import pytest

from rollbook_operator.pods.missing_sidecar import explain_missing_sidecar


@pytest.mark.parametrize(
    ("annotations", "changes", "expect_sidecars", "cause"),
    [
        ({}, {}, True, "the webhook did not inject a sidecar"),
        ({}, {}, False, ""),
        ({"inject": "true"}, {}, False, "the webhook did not inject a sidecar"),
        ({"inject": "false"}, {}, True, ""),
        ({"weight": "heavy"}, {}, True, ""),
        ({}, {"spec__hostNetwork": True}, True, ""),
        ({"xds": "true"}, {"spec__hostNetwork": True}, True, "sidecar not injected"),
        ({}, {"spec__initContainers": [{"name": "rollbook-sidecar"}]}, True, ""),
        ({}, {"status__phase": "Succeeded"}, True, ""),
    ],
)
def test_only_an_unexpectedly_missing_sidecar_is_reported(pod, annotations, changes, expect_sidecars, cause):
    made = pod("a-1", labels={"app": "orders"}, **changes)
    made["metadata"]["annotations"] |= {f"rollbook.io/{name}": value for name, value in annotations.items()}
    note = explain_missing_sidecar(made, expect_sidecars=expect_sidecars)
    assert note.startswith(cause) if cause else not note

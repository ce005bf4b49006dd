"""Tests for the endpoints of pods that are terminating."""

from __future__ import annotations

from rollbook_operator.endpoint_slices.core.transitions import keep_terminating


def test_a_terminating_pod_keeps_its_node_while_the_registry_still_lists_it():
    ready = {"addresses": ["10.1.0.1"], "conditions": {"ready": True, "serving": True}}
    published = [("shape", "10.1.0.1", ready | {"nodeName": "node-1"})]
    groups = {"shape": {"10.1.0.1": dict(ready)}}
    keep_terminating(groups, published, {"10.1.0.1"})
    assert groups == {"shape": {"10.1.0.1": ready | {"nodeName": "node-1"}}}

"""The operator's own knowledge of the pods behind a Service."""

from tests.support.registry.catalog import an_entry

from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES
from rollbook_operator.endpoint_slices.core.pod_index import PodIndex


def test_the_node_of_a_terminating_pod_is_known_until_the_pod_is_gone():
    pods, entry = PodIndex(NO_NAMESPACE_RULES), an_entry(owner="uid", kubernetes="shop/node-1")
    pods.apply_changes(put=[entry], drop=[], terminating=[], gone=[])
    pods.apply_changes(put=[], drop=[entry.ref], terminating=["uid"], gone=[])
    assert pods.find_nodes(entry.service_key) == {(entry.ip, entry.port): "node-1"}
    pods.apply_changes(put=[], drop=[], terminating=[], gone=["uid"])
    assert pods.find_nodes(entry.service_key) == {}

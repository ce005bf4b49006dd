"""Describes how a registry remembers which Kubernetes cluster it serves.

The claim is stored as the description of a reserved Rollbook namespace, and the operator's lease ID starts
with the ID of its cluster.
"""

from typing import Final

CLAIM_NAMESPACE: Final = "_kubernetes-cluster"

CLUSTER_HEADER: Final = "Rollbook-Kubernetes-Cluster"
"""Carries the ID of the operator's cluster. Without it, the list of namespaces omits the claim."""

_SEPARATOR: Final = "_op_"


def make_operator_lease_id(cluster_id: str, suffix: str) -> str:
    return f"{cluster_id}{_SEPARATOR}{suffix}"


def read_operator_cluster(lease_id: str) -> str:
    """Return the cluster ID in an operator's lease ID, or an empty string if it contains none."""
    return lease_id.rpartition(_SEPARATOR)[0]

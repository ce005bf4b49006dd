"""A common interface to test clusters, with one provider for each way of running Kubernetes.

`choose()` selects a provider based on `ROLLBOOK_CLUSTER`. `python -m clusters` does the same from a shell.
"""

from clusters.api import Cluster, ClusterError, Level, UnavailableError, UnsupportedError
from clusters.choose import choose
from clusters.tools import Helm, Kubectl, until

__all__ = [
    "Cluster",
    "ClusterError",
    "Helm",
    "Kubectl",
    "Level",
    "UnavailableError",
    "UnsupportedError",
    "choose",
    "until",
]

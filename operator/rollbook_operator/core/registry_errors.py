"""The registry's error codes that determine whether the operator retries a write."""

from typing import Final

from rollbook.errors import Problem

EPOCH_SUPERSEDED: Final = "epoch_superseded"  # Another operator has taken over.

TRANSIENT_CODES: Final = frozenset(
    {
        "registry_unreachable",
        "store_unavailable",
        "not_ready",
        "registry_full",
        "conflict",
        "internal",
        "token_expired",
        EPOCH_SUPERSEDED,
        "too_slow",
    }
)
"""Error codes that can clear up without a change to the resource, so the request is retried."""

OTHER_CLUSTER: Final = "OtherCluster"
"""The reason of the Events and conditions that report an ``OtherClusterError``."""


class OtherClusterError(Problem):
    """The registry serves another Kubernetes cluster, so this operator must not change it."""

    def __init__(self, detail: str) -> None:
        super().__init__("conflict", detail)

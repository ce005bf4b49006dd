"""Response types for ``GET /services/{service}/split-callers``."""

from collections.abc import Sequence
from typing import Final

import msgspec

from rollbook.model.identifiers import ServiceKey
from rollbook.model.traffic_split import SubsetShare
from rollbook.phrases import gettext_noop
from rollbook_common.api.caller_shares import CallerShare, ShareReason

FULL_SUPPORT: Final = "full"
ZERO_ONLY: Final = "zero_only"
IGNORES_WEIGHTS: Final = "ignores_weights"
MAY_IGNORE_WEIGHTS: Final = "may_ignore_weights"
NO_SUPPORT: Final = "none"
UNKNOWN_SUPPORT: Final = "unknown"

REASONS_BY_SUPPORT: Final = {
    IGNORES_WEIGHTS: ShareReason.NOT_ANNOTATED,
    MAY_IGNORE_WEIGHTS: ShareReason.GO_SDK,
    NO_SUPPORT: ShareReason.BRIDGE,
}
"""A Nacos client that ignores splits also ignores weight overrides, slow start, and zone preference."""

BALANCING_SCOPE: Final = gettext_noop(
    "The strategy applies only to the sidecar and the Python SDK. Zone preference and slow start also apply "
    "to annotated Spring callers, whose lists then contain repeated entries. If such a caller calls every "
    "instance, annotate it with rollbook.io/plain-lists. Annotated Dubbo callers and gRPC clients with xDS "
    "follow only the zone preference, and callers that use DNS or Kubernetes Services follow none of these "
    "settings."
)


class SplitCaller(msgspec.Struct, frozen=True, kw_only=True):
    """A subscriber that is not known to follow traffic splits.

    Attributes:
        name: The name of the client's pod, service account, user, or program. It can be empty.
        support: ``none`` if the client ignores splits, ``zero_only`` if it can only exclude subsets at 0%,
            ``ignores_weights`` if it is a Spring application whose default load balancer does the same,
            ``may_ignore_weights`` if it uses the Go SDK, whose frameworks differ, or
            ``unknown`` if it has not announced whether it follows splits.
    """

    name: str
    ip: str
    support: str


class DubboService(msgspec.Struct, frozen=True, kw_only=True):
    namespace: str
    group: str
    service: str

    @property
    def key(self) -> ServiceKey:
        return ServiceKey(self.namespace, self.group, self.service)


class DubboSplitReport(msgspec.Struct, frozen=True, kw_only=True):
    """The reasons why Dubbo consumers may divide their calls differently than the split specifies.

    Attributes:
        other_services: The Dubbo services that have some of the same providers but a different split or none.
        incomplete: Whether there are also such services that you cannot read.
        warming_up: The number of recently started providers whose weight Dubbo still reduces.
        warm_up_seconds: The time until the last of these providers reaches its full weight.
    """

    other_services: list[DubboService] = []
    incomplete: bool = False
    warming_up: int = 0
    warm_up_seconds: int = 0


class SplitCallers(msgspec.Struct, frozen=True, kw_only=True):
    """The subscribers of a service that are not known to follow traffic splits.

    Attributes:
        callers: Up to 50 of these subscribers for each replica.
        total: The number of these subscribers, including any that are not listed.
        missing_replicas: The replicas that did not respond.
        settled: Whether the registry has completed its initial sync. Until then, clients may still reconnect.
        shares: How Nacos callers follow the weight overrides, slow start, and zone preference.
        has_more_shares: Whether ``shares`` is incomplete, because each replica reports at most 50 callers.
    """

    callers: list[SplitCaller]
    total: int
    missing_replicas: list[int]
    settled: bool
    dubbo: DubboSplitReport | None = None
    shares: list[CallerShare] = []
    has_more_shares: bool = False


def estimate_shares(subsets: Sequence[SubsetShare], support: str) -> dict[str, float]:
    """Return the fraction of its calls that a caller sends to each subset other than the remainder.

    The result is empty if no instance is eligible.
    """
    if support in {ZERO_ONLY, IGNORES_WEIGHTS, MAY_IGNORE_WEIGHTS}:
        sizes = [float(len(subset.instances)) if subset.share else 0.0 for subset in subsets]
    else:
        sizes = [sum(instance.weight for instance in subset.instances) for subset in subsets]
    total = sum(sizes)
    return {subset.name: size / total for subset, size in zip(subsets[:-1], sizes, strict=False) if total}

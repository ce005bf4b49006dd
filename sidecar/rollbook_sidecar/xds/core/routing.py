"""Maps the subsets of a traffic split to xDS clusters, between which a target's route divides the calls.

A client chooses a cluster before it looks at its connections, so neither a failure nor the order in which
connections become ready can change a subset's share.

The default cluster is named after the target and is part of every route. It contains the fallback subset,
which is the whole service if there is no split. Every other subset that receives calls has its own cluster.

A client can use an outdated route for a while, even one from before the sidecar restarted. A cluster that has
left the route is therefore served with the endpoints of the default cluster. As a result, routes and
endpoints can be updated in any order without failing a call or sending one to a subset at 0%.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Final

from rollbook_sidecar.xds.core.endpoints import Locality, SubsetEndpoints
from rollbook_sidecar.xds.core.messages import encode_endpoints, encode_listener

# A valid target contains no slash. Selectors are hashed because they can be long.
_SUBSET_CLUSTER: Final = re.compile(r"(.*)/subset-[0-9a-f]{16}", re.DOTALL)


class Routing:
    """A target's route and endpoints at one point in time.

    Attributes:
        weights: The weight of each cluster in the route. It is empty if the default cluster serves all calls.
    """

    def __init__(self, target: str, subsets: Sequence[SubsetEndpoints]) -> None:
        """Name the clusters for the result of ``group_into_subsets``."""
        clusters = {name_cluster(target, each.name if n else ""): each for n, each in enumerate(subsets)}
        self.weights = {name: each.weight for name, each in clusters.items()} if len(clusters) > 1 else {}
        self._default = subsets[0].localities if subsets else []
        self._localities = {name: each.localities for name, each in clusters.items()}
        self._encoded = {name: encode_endpoints(name, each.localities) for name, each in clusters.items()}

    def get_localities(self, cluster: str) -> list[Locality]:
        return self._localities.get(cluster, self._default)

    def encode_endpoints(self, cluster: str) -> bytes:
        return self._encoded.get(cluster) or encode_endpoints(cluster, self._default)


class ClientRoute:
    """Introduces a target's clusters to one client before they receive calls.

    grpc-go starts to use a new route just before it creates the route's clusters, and fails the calls that
    choose a new cluster in between. A new cluster is therefore on standby until the client has loaded it, and
    the default cluster serves its share in the meantime.

    Attributes:
        is_in_use: Whether the client may already be making calls. Until then, no cluster needs to wait.
        standby: The clusters that the client is loading.
    """

    def __init__(self, target: str, *, is_in_use: bool) -> None:
        self.is_in_use = is_in_use
        self.standby: list[str] = []
        self._target = target
        self._loaded: set[str] = set()

    def advance_to(self, weights: Mapping[str, int]) -> bytes:
        """Return the encoded listener that comes as close to these weights as the client can follow."""
        default = name_cluster(self._target)
        active = dict(weights) or {default: 1}
        self.standby = sorted(active.keys() - self._loaded - {default}) if self.is_in_use else []
        for name in self.standby:
            active[default] += active.pop(name)
        self._loaded = set(active)
        return encode_listener(self._target, active, self.standby)

    def mark_standby_as_loaded(self) -> None:
        self._loaded.update(self.standby)
        self.standby = []


def name_cluster(target: str, selector: str = "") -> str:
    """Return the name of a subset's cluster, or of the default cluster if there is no selector."""
    # Also add a suffix to a malformed target that looks like a subset's cluster name. Otherwise, its calls
    # would go to that subset.
    if selector or _SUBSET_CLUSTER.fullmatch(target):
        return f"{target}/subset-{hashlib.sha256(selector.encode()).hexdigest()[:16]}"
    return target


def find_target(cluster: str) -> str:
    match = _SUBSET_CLUSTER.fullmatch(cluster)
    return match[1] if match else cluster

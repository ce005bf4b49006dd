"""Determines the sidecar's zone, which is the instance cluster of its application.

In Kubernetes, only the operator knows the node's zone, so the sidecar looks up its own pod in the registry.
"""

import contextlib

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_CLUSTER, ServiceKey
from rollbook_sidecar.discovery.cache import ServiceCache


class ZoneDetector:
    def __init__(self, service: ServiceKey | None, *, cluster: str, owner: str) -> None:
        self._owner = owner
        self._service = service
        self._zone: str | None = cluster
        if owner and cluster == DEFAULT_CLUSTER:
            self._zone = None if service is not None else ""

    def detect_zone(self, cache: ServiceCache) -> str | None:
        """Return the zone, an empty string if there is no zone, or ``None`` if it is not known yet."""
        if self._zone is None and self._service is not None:
            with contextlib.suppress(Problem):
                # If the cache is full, this fails and picks proceed without zone preference.
                cache.pin_services((self._service,))
            cached = cache.get_cached_service(self._service)
            if cached is not None:
                # Ignore the default cluster, which means that the operator has not reported this pod's zone
                # yet.
                clusters = (i.cluster for i in cached.current_snapshot.instances if i.owner == self._owner)
                self._zone = next((cluster for cluster in clusters if cluster != DEFAULT_CLUSTER), None)
        return self._zone
